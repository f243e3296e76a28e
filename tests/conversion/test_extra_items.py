"""A `TypedDict` with ``extra_items`` keeps the keys that it does not declare."""

import typing
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import make_dataclass
from decimal import Decimal
from typing import Any, Literal, Never, NotRequired, ReadOnly

import pytest
import typing_extensions
from pydantic import BaseModel, PositiveInt, model_validator

from barnacle_trio import Atom, EncodeError, from_term, to_term
from barnacle_trio._calls.remote.layouts import describe_records, find_replaced_field
from barnacle_trio._conversion.api import converter_for, from_command_line, within_limits
from barnacle_trio.etf import Limits, Map
from tests.conversion.values import (
    Point,
    annotation_error,
    assert_arrives,
    atom_map,
    dump_error,
    load_error,
    struct,
)
from tests.support.platforms import needs_python_3_15


@pytest.fixture(
    params=[
        pytest.param(typing, marks=needs_python_3_15("extra_items"), id="typing"),
        pytest.param(typing_extensions, id="typing_extensions"),
    ]
)
def base(request):
    return request.param.TypedDict


@pytest.fixture
def stock(base):
    class Stock(base, extra_items=int):
        shop: str
        city: NotRequired[str]

    return Stock


FIGS = {"shop": "a", "figs": 3}


def test_extra_keys_are_binaries(stock):
    assert to_term(FIGS, stock) == {Atom("shop"): b"a", b"figs": 3}
    assert_arrives([FIGS, {"shop": "a", "city": "b"}], list[stock])
    assert to_term(OrderedDict(FIGS), stock) == to_term(FIGS, stock)


@pytest.mark.parametrize(
    "term",
    [
        {b"shop": b"a", b"figs": 3},
        {"shop": "a", "figs": 3},
        atom_map(shop=b"a", figs=3),
        struct("Stock", shop=b"a", figs=3),
        Map(atom_map(shop=b"a", figs=3)),
    ],
    ids=["binaries", "strings", "atoms", "struct", "Map"],
)
def test_any_form_of_key_is_received(stock, term):
    assert from_term(term, stock) == FIGS


@pytest.mark.parametrize("key", ["City", "__struct__", "__unset__", "__python__", "nil", ""])
def test_extra_key_may_have_any_name(stock, key):
    assert_arrives({"shop": "a", key: 1}, stock)


def test_wrong_items_are_refused(stock):
    assert dump_error(FIGS | {"figs": "3"}, stock) == '["figs"]: expected int, got a string'
    assert dump_error(FIGS | {1: 1}, stock) == "<key>: expected str, got an integer"
    assert dump_error({"figs": 3}, stock) == "shop: this field of Stock is missing"
    assert dump_error([], stock) == "expected Stock, got a list of length 0"

    shop = atom_map(shop=b"a")
    assert load_error(shop | {b"figs": b"3"}, stock) == '["figs"]: expected int, got a string'
    assert load_error(shop | {1: 1}, stock) == "<key>: expected str, got an integer"
    assert "2 keys are equal" in load_error(shop | {b"figs": 1, Atom("figs"): 2}, stock)
    assert load_error([], stock) == "expected Stock, got a list of length 0"


def test_extra_items_count_towards_the_limits(stock):
    value = {"shop": "a"} | {str(number): number for number in range(10)}
    with pytest.raises(EncodeError, match="more than 20 elements"):
        within_limits(Limits(max_elements=20), converter_for(stock).dump, value)


def test_subclass_inherits_or_replaces_the_type(base):
    class Loose(base, extra_items=ReadOnly[Decimal | Point]):
        pass

    class Child(Loose):
        price: Decimal

    class Narrow(Child, extra_items=Decimal):
        pass

    class Closed(Child, closed=True):
        pass

    value = {"price": Decimal(1), "at": Point(1, 2)}
    assert_arrives(value, Loose)
    assert_arrives(value, Child)
    assert dump_error(value, Narrow).startswith('["at"]: expected Decimal')
    assert dump_error(value, Closed) == 'Closed has no key "at"'


@pytest.mark.parametrize("options", [{}, {"closed": True}, {"extra_items": Never}], ids=str)
def test_other_typed_dicts_have_only_their_keys(base, options):
    shop = base("Shop", {"shop": str}, **options)
    assert dump_error(FIGS, shop) == 'Shop has no key "figs"'
    assert from_term(atom_map(shop=b"a", figs=3), shop) == {"shop": "a"}


def test_type_arguments(base):
    class Table[T](base, extra_items=list[T]):
        name: str

    class Nested[U](Table[set[U]]):
        pass

    assert_arrives({"name": "a", "b": [Point(1, 2)]}, Table[Point])
    assert_arrives({"name": "a", "b": [{Point(1, 2)}]}, Nested[Point])


def test_recursive_type(base):
    class Folder(base, extra_items="Folder | int"):
        owner: NotRequired[str]

    assert_arrives({"owner": "a", "src": {"main": 1, "lib": {}}}, Folder)
    cycle = {}
    cycle["self"] = cycle
    assert "contains itself" in dump_error(cycle, Folder)


def test_union_of_typed_dicts(base):
    words = base("Words", {"kind": Literal["words"]}, extra_items=str)
    counts = base("Counts", {"kind": Literal["counts"]}, extra_items=int)
    assert_arrives([{"kind": "words", "a": "b"}, {"kind": "counts", "a": 1}], list[words | counts])


def test_constraints_and_validators_see_the_extra_items(base):
    class Shares(base, extra_items=PositiveInt):
        @model_validator(mode="after")
        def check_total(self):
            assert sum(self.values()) == 100, "not 100"
            return self

    class Company(BaseModel):
        shares: Shares

    assert_arrives(Company(shares={"a": 40, "b": 60}), Company)
    assert "not 100" in load_error({b"a": 40}, Shares)
    assert "greater than 0" in dump_error({"a": 0}, base("Counts", {}, extra_items=PositiveInt))


def test_unsupported_type_is_named(base):
    problem = annotation_error(base("Hooks", {}, extra_items=Callable))
    assert problem.startswith("the extra_items of Hooks: Callable is not a supported annotation")


def test_gleam_record_cannot_hold_them(stock):
    assert_arrives({"shop": "a", "city": "b"}, stock, "gleam")
    assert "a Gleam record cannot hold extra_items" in dump_error(FIGS, stock, "gleam")


@pytest.mark.parametrize("fields", [{}, {"tax": Any}], ids=["only extra", "both"])
def test_command_line(base, fields):
    prices = base("Prices", fields, extra_items=Decimal)
    assert from_command_line('{"tax": 1, "fig": 0.10}', prices) == {"tax": 1, "fig": Decimal("0.1")}


@pytest.mark.parametrize("fields", [{}, {"shop": str}], ids=["only extra", "both"])
def test_renamed_field_within_an_extra_item_is_found(base, fields):
    def describe(name):
        prices = base("Prices", fields, extra_items=make_dataclass("Price", [(name, int, 0)]))
        (records,), layouts = describe_records([prices], "elixir")
        return layouts, records

    assert find_replaced_field(*describe("cents"), *describe("euros")) == (
        "Price.cents",
        "Price.euros",
    )
