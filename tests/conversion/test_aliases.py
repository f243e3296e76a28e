"""Models with aliases whose ``__init__`` or wrap validator makes pydantic ignore field names."""

from typing import Annotated

import numpy as np
import pytest
from pydantic import AfterValidator, AliasChoices, AliasPath, BaseModel, Field, model_validator
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from barnacle_trio import from_term, to_term
from tests.conversion.values import assert_arrives, atom_map, load_error

EXTRA = ["ignore", "forbid", "allow"]


class OwnInit(BaseModel):
    def __init__(self, **data):
        super().__init__(**data)


class Wrapped(BaseModel):
    @model_validator(mode="wrap")
    @classmethod
    def around(cls, data, handler):
        return handler(data)

    @model_validator(mode="after")
    def after(self):
        return self


class Page(BaseModel):
    page_size: Annotated[int, AfterValidator(abs)] = Field(10, alias="pageSize", le=100)


def assert_page_size_arrives(model):
    page = from_term(atom_map(page_size=50), model)
    assert page.model_dump() == {"page_size": 50}
    assert_arrives(page, model)
    assert_arrives(page, model, "gleam")


@pytest.mark.parametrize("base", [OwnInit, Wrapped])
@pytest.mark.parametrize("extra", EXTRA)
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"alias": "page-size"},
        {"validation_alias": "size"},
        {"validation_alias": AliasChoices("size", "page_size")},
        {"validation_alias": AliasPath("page", "sizes", 0)},
    ],
    ids=["generator", "alias", "validation alias", "choices", "path"],
)
def test_field_with_alias_arrives(base, extra, options):
    class Query(base, extra=extra, alias_generator=to_camel):
        page_size: int = Field(10, **options)

    assert_page_size_arrives(Query)
    assert from_term({}, Query).page_size == 10


class TakesAlias(Page):
    def __init__(self, pageSize=20):
        super().__init__(pageSize=pageSize)


class TakesName(Page):
    def __init__(self, page_size=20, **data):
        super().__init__(pageSize=page_size, **data)


class SetsDefault(Page):
    def __init__(self, **data):
        data.setdefault("pageSize", 20)
        super().__init__(**data)


class PopsName(Page):
    def __init__(self, **data):
        super().__init__(pageSize=data.pop("page_size"), **data)


class ReadsName(Page):
    def __init__(self, **data):
        super().__init__(pageSize=data.get("page_size", 20))


@pytest.mark.parametrize("base", [TakesAlias, TakesName, SetsDefault, PopsName, ReadsName])
@pytest.mark.parametrize("extra", EXTRA)
def test_init_may_expect_the_name_or_the_alias(base, extra):
    class Query(base, extra=extra):
        def __init__(self, **data):
            super().__init__(**data)

    assert_page_size_arrives(Query)
    assert from_term(atom_map(page_size=-50), Query).page_size == 50
    assert "less than or equal to 100" in load_error(atom_map(page_size=101), Query)


def test_init_takes_one_field_by_name_and_another_by_alias():
    class Query(TakesName):
        data: str = Field("", alias="Data")

    assert_arrives(Query(50, Data="x"), Query)


@pytest.mark.parametrize("base", [OwnInit, Wrapped])
def test_nested_and_recursive_models(base):
    class Tree(base, alias_generator=to_camel):
        first_page: Page
        sub_trees: list["Tree"] = Field(default_factory=list)

    class Forest(BaseModel, alias_generator=to_camel):
        tallest_tree: Tree

    leaf = Tree(firstPage=Page(pageSize=1))
    assert_arrives(Forest(tallestTree=Tree(firstPage=Page(pageSize=2), subTrees=[leaf])), Forest)


def test_alias_that_is_the_name_of_another_field():
    class Row(OwnInit):
        id: int = Field(0, alias="_id")
        external_id: int = Field(0, alias="id")

    assert from_term(atom_map(id=1), Row) == Row(_id=1)
    assert_arrives(Row(_id=1, id=2), Row)


def test_model_that_accepts_names_gets_an_alias_only_as_a_parameter():
    class Query(TakesAlias, validate_by_name=True):
        pass

    class Capped(Page, validate_by_name=True):
        def __init__(self, **data):
            data["page_size"] = min(data["page_size"], 100)
            super().__init__(**data)

    assert_page_size_arrives(Query)
    assert from_term(atom_map(page_size=500), Capped).page_size == 100


def test_init_that_knows_only_names():
    aliases = {"page_size": "pageSize"}

    class Query(Page):
        def __init__(self, **data):
            super().__init__(**{aliases[name]: value for name, value in data.items()})

    class Samples(BaseModel, arbitrary_types_allowed=True):
        page_size: np.ndarray = Field(alias="pageSize")

        def __init__(self, **data):
            super().__init__(**{aliases[name]: value.copy() for name, value in data.items()})

    assert_page_size_arrives(Query)
    assert from_term(atom_map(page_size=-50), Query).page_size == 50
    term = to_term(Samples(page_size=np.ones(2)), Samples)
    assert list(from_term(term, Samples).page_size) == [1, 1]


@pytest.mark.parametrize("size", [50, -50])
def test_init_that_translates_names_stores_no_alias(size):
    class Query(Page):
        def __init__(self, **data):
            super().__init__(pageSize=data.pop("page_size"))
            self._options = data

    assert from_term(atom_map(page_size=size), Query)._options == {}


def test_init_that_translates_names_runs_once():
    calls = []

    class Query(PopsName):
        def __init__(self, **data):
            calls.append(data)
            super().__init__(**data)

    from_term(atom_map(page_size=50), Query)
    assert calls == [{"page_size": 50}]


def test_init_that_translates_only_some_names():
    class Query(Page, extra="forbid"):
        sort_key: str = Field("", alias="sortKey")

        def __init__(self, **data):
            data["pageSize"] = data.pop("page_size", 20)
            super().__init__(**data)

    assert_arrives(Query(page_size=50, sortKey="id"), Query)


def test_init_that_modifies_an_argument():
    class Query(Page, extra="forbid"):
        options: dict[str, int]

        def __init__(self, **data):
            timeout = data["options"].pop("timeout", None)
            super().__init__(**data)
            self._timeout = timeout

    assert from_term(atom_map(page_size=50, options={b"timeout": 5}), Query)._timeout == 5


def test_init_that_assigns_a_field_afterwards():
    class User(BaseModel):
        user_name: str = Field("", alias="userName", min_length=2)

        def __init__(self, **data):
            super().__init__(**data)
            self.user_name = self.user_name.lower()

    assert from_term(atom_map(user_name=b"Ann"), User).user_name == "ann"
    assert "at least 2 characters" in load_error(atom_map(user_name=b"A"), User)


@pytest.mark.parametrize("base", [Page, SetsDefault])
@pytest.mark.parametrize("size", [0, 5])
def test_type_error_in_init_does_not_give_the_default(base, size):
    class Query(base):
        def __init__(self, **data):
            super().__init__(**data)
            if self.page_size < 10:
                raise TypeError("too small")

    assert "too small" in load_error(atom_map(page_size=size), Query)


def test_nested_record_that_loses_a_key_is_an_error():
    class Options(TypedDict, total=False):
        page_size: int

    class Query(OwnInit, alias_generator=to_camel):
        page_options: Options

    class ByName(Query, validate_by_name=True):
        pass

    term = atom_map(page_options=atom_map(page_size=50))
    assert "set validate_by_name=True" in load_error(term, Query)
    assert from_term(term, ByName).page_options == {"page_size": 50}


def test_revalidated_model_that_loses_a_field_is_an_error():
    class Revalidated(Page, revalidate_instances="always"):
        pass

    class Query(OwnInit):
        first_page: Revalidated = Field(alias="firstPage")

    assert "first_page changed" in load_error(atom_map(first_page=atom_map(page_size=50)), Query)


@pytest.mark.parametrize("extra", ["ignore", "allow"])
def test_init_that_loses_a_parameter_is_an_error(extra):
    class Query(Page, extra=extra):
        def __init__(self, page_size=10):
            super().__init__(page_size=page_size)

    assert "constructor did not set page_size" in load_error(atom_map(page_size=50), Query)
    assert from_term(atom_map(page_size=10), Query).page_size == 10


def test_init_that_loses_a_field_with_a_default_factory_is_an_error():
    class Tags(BaseModel):
        tag_ids: list[int] = Field(default_factory=list, alias="tagIds")

        def __init__(self, tag_ids=()):
            super().__init__(tag_ids=tag_ids)

    assert "constructor did not set tag_ids" in load_error(atom_map(tag_ids=[1]), Tags)


def test_init_may_skip_an_empty_parameter():
    class Query(Page):
        def __init__(self, page_size=0):
            super().__init__(**({"pageSize": page_size} if page_size else {}))

    assert from_term(atom_map(page_size=0), Query).page_size == 10


def test_init_of_frozen_model_may_set_a_field_itself():
    class Query(Page, frozen=True):
        def __init__(self, page_size=10):
            super().__init__()
            object.__setattr__(self, "page_size", min(page_size, 100))

    assert from_term(atom_map(page_size=500), Query).page_size == 100
