"""Models with aliases whose ``__init__`` or wrap validator makes pydantic ignore field names."""

from typing import Annotated

import pytest
from pydantic import AfterValidator, AliasChoices, AliasPath, BaseModel, Field, model_validator
from pydantic.alias_generators import to_camel

from barnacle_trio import from_term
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

    assert_page_size_arrives(Query)


def test_type_error_in_init_does_not_give_the_default():
    class Query(Page):
        def __init__(self, **data):
            super().__init__(**data)
            if self.page_size % 2:
                raise TypeError("the size is odd")

    assert "the size is odd" in load_error(atom_map(page_size=51), Query)


def test_init_runs_once_for_a_valid_value():
    sizes = []

    class Query(Page):
        def __init__(self, **data):
            super().__init__(**data)
            sizes.append(self.page_size)

    from_term(atom_map(page_size=50), Query)
    assert sizes == [50]


@pytest.mark.parametrize("extra", ["ignore", "allow"])
def test_init_that_loses_a_parameter_is_an_error(extra):
    class Query(Page, extra=extra):
        def __init__(self, page_size=10):
            super().__init__(page_size=page_size)

    assert "__init__ did not set page_size" in load_error(atom_map(page_size=50), Query)
    assert from_term(atom_map(page_size=10), Query).page_size == 10


def test_init_may_skip_an_empty_parameter():
    class Query(Page):
        def __init__(self, page_size=0):
            super().__init__(**({"pageSize": page_size} if page_size else {}))

    assert from_term(atom_map(page_size=0), Query).page_size == 10
