"""Models with aliases whose ``__init__`` or wrap validator makes pydantic ignore field names."""

import sys
from types import SimpleNamespace
from typing import Annotated

import numpy as np
import pytest
from pydantic import AfterValidator, AliasChoices, AliasPath, BaseModel, Field, model_validator
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from barnacle_trio import from_term, to_term
from tests.conversion.values import (
    annotation_error,
    assert_arrives,
    atom_map,
    dump_error,
    load_error,
)

EXTRA = ["ignore", "forbid", "allow"]


class OwnInit(BaseModel, validate_by_name=True):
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


class Settings(BaseModel):
    """Stands in for the ``BaseSettings`` of pydantic-settings."""

    def __init__(self, **values):
        super().__init__(**{"pageSize": 20} | values if type(self) is Configured else values)


class Page(BaseModel):
    page_size: int = Field(10, alias="pageSize", le=100)


class Configured(Settings, Page):
    pass


@pytest.fixture(autouse=True)
def _settings_module(monkeypatch):
    module = SimpleNamespace(BaseSettings=Settings)
    monkeypatch.setitem(sys.modules, "pydantic_settings.main", module)


def assert_page_size_arrives(model):
    page = from_term(atom_map(page_size=50), model)
    assert page.model_dump() == {"page_size": 50}
    assert_arrives(page, model)
    assert_arrives(page, model, "gleam")


@pytest.mark.parametrize("base", [OwnInit, Wrapped, Settings])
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


def test_sent_value_wins_over_the_sources_of_settings():
    assert_page_size_arrives(Configured)


class TakesAlias(Page):
    def __init__(self, pageSize=20):
        super().__init__(pageSize=pageSize)


class TakesName(Page):
    def __init__(self, page_size=20, **data):
        super().__init__(pageSize=page_size, **data)


@pytest.mark.parametrize("base", [TakesAlias, TakesName])
@pytest.mark.parametrize("extra", EXTRA)
@pytest.mark.parametrize("by_name", [False, True])
def test_init_may_take_the_name_or_the_alias(base, extra, by_name):
    class Query(base, extra=extra, validate_by_name=by_name):
        pass

    assert_page_size_arrives(Query)
    assert "less than or equal to 100" in load_error(atom_map(page_size=101), Query)


@pytest.mark.parametrize("base", [Page, TakesAlias, TakesName])
@pytest.mark.parametrize("style", ["elixir", "gleam"])
def test_init_that_could_miss_a_field_is_refused(base, style):
    class Query(base):
        def __init__(self, **data):
            super().__init__(**data)

    message = annotation_error(list[Query], style)
    assert "Query.__init__ could miss the field page_size" in message
    assert "make one of them a parameter of __init__, or set validate_by_name=True" in message


def test_init_must_take_every_field_with_an_alias():
    class Query(TakesName):
        data: str = Field("", alias="Data")

    assert "could miss the field data" in annotation_error(Query)


def test_init_without_aliases_may_take_any_keywords():
    class Query(OwnInit, validate_by_name=False):
        page_size: Annotated[int, AfterValidator(abs)] = 10

    assert from_term(atom_map(page_size=-50), Query).page_size == 50


def test_check_in_an_init_that_uses_names_runs_once():
    calls = []

    class Query(Page, validate_by_name=True):
        def __init__(self, **data):
            calls.append(dict(data))
            if data["page_size"] > 60:
                raise ValueError("too large")
            super().__init__(**data)

    assert from_term(atom_map(page_size=50), Query).page_size == 50
    assert "too large" in load_error(atom_map(page_size=70), Query)
    assert calls == [{"page_size": 50}, {"page_size": 70}]


@pytest.mark.parametrize("base", [OwnInit, Wrapped, Settings])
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


class SetsDefault(Page, validate_by_name=True):
    def __init__(self, **data):
        data.setdefault("pageSize", 20)
        super().__init__(**data)


class LosesName(Page):
    def __init__(self, page_size=10):
        super().__init__(page_size=page_size)


class SkipsEmpty(Page):
    def __init__(self, page_size=0):
        super().__init__(**({"pageSize": page_size} if page_size else {}))


class AssignsAfterwards(TakesName):
    def model_post_init(self, _context):
        self.page_size = max(self.page_size, 1)


@pytest.mark.parametrize("model", [SetsDefault, LosesName, SkipsEmpty, AssignsAfterwards])
def test_changed_value_is_refused(model):
    assert "its constructor changed page_size" in load_error(atom_map(page_size=0), model)


def test_sender_refuses_a_value_that_would_change():
    class Doubled(Page):
        def __init__(self, page_size):
            super().__init__(pageSize=2 * page_size)

    assert "its constructor changed page_size" in dump_error(Doubled(1), Doubled)


def test_array_may_be_copied_but_not_lost():
    class Samples(BaseModel, arbitrary_types_allowed=True):
        all_values: np.ndarray = Field(np.zeros(2), alias="allValues")

    class Copies(Samples):
        def __init__(self, all_values):
            super().__init__(allValues=all_values.copy())

    class Loses(Samples):
        def __init__(self, all_values):
            super().__init__(all_values=all_values)

    term = to_term(Copies(np.ones(2)), Copies)
    assert list(from_term(term, Copies).all_values) == [1, 1]
    assert "changed all_values" in load_error(term, Loses)


def test_nested_record_that_loses_a_key_is_refused():
    class Options(TypedDict, total=False):
        page_size: int

    class Query(BaseModel, alias_generator=to_camel):
        page_options: Options

        def __init__(self, pageOptions):
            super().__init__(pageOptions=pageOptions)

    class ByName(Query, validate_by_name=True):
        pass

    term = atom_map(page_options=atom_map(page_size=50))
    assert "changed page_options" in load_error(term, Query)
    assert from_term(term, ByName).page_options == {"page_size": 50}


def test_revalidated_model_that_loses_a_field_is_refused():
    class Revalidated(Page, revalidate_instances="always"):
        pass

    class Query(OwnInit):
        first_page: Revalidated = Field(alias="firstPage")

    assert "changed first_page" in load_error(atom_map(first_page=atom_map(page_size=50)), Query)
