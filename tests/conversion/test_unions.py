"""Unions: which are supported, and how their members are told apart."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any, Literal, TypedDict
from uuid import UUID

import pytest

from barnacle_trio import Atom, from_term
from tests.conversion.values import (
    Line,
    Point,
    State,
    annotation_error,
    assert_arrives,
    atom_map,
    dump_error,
    load_error,
    round_trip,
    struct,
)


@dataclass
class Number:
    value: int
    kind: Literal["number"] = "number"


@dataclass
class Sum:
    terms: "Sequence[Number | Sum]"
    kind: Literal["sum", "total"] = "sum"


class Started(TypedDict):
    event: Literal["started"]


class Stopped(TypedDict):
    event: Literal["stopped"]
    code: int


MEMBERS = [
    *((1, int), (1.0, float), (math.inf, float), (True, bool), ("a", str), (None, None)),
    *((State.OPEN, State), ([1], list[int]), ((1, 2), tuple[int, int]), ({1}, set[int])),
    *((Point(1, 2), Point), (Decimal(1), Decimal)),
    *((date(2026, 1, 2), date), (datetime(2026, 1, 2, tzinfo=UTC), datetime)),
]


@pytest.mark.parametrize("value", [value for value, _ in MEMBERS], ids=repr)
def test_members_with_different_shapes_arrive(value):
    union = int
    for _, member in MEMBERS:
        union |= member
    assert_arrives(value, union)


@pytest.mark.parametrize(
    "union",
    [
        *(str | bytes, str | UUID, list[int] | list[str], list[int] | tuple[int, ...]),
        *(Point | Line, Point | dict[str, int], Number | Point, Number | Sum | dict[str, int]),
        *(State | Atom, float | Atom, set[int] | frozenset[int], Literal["a"] | bytes),
    ],
    ids=str,
)
def test_members_that_look_alike_are_refused(union):
    assert "look alike" in annotation_error(union)


def test_literal_field_tells_records_apart():
    assert_arrives(Sum([Number(1), Sum([Number(2)], "total")]), Number | Sum)
    assert_arrives([{"event": "started"}, {"event": "stopped", "code": 1}], list[Started | Stopped])
    assert from_term({b"kind": b"number", b"value": 1}, Number | Sum) == Number(1)
    assert from_term(struct("Number", kind=Atom("number"), value=1), Number | Sum) == Number(1)


def test_errors_name_the_literal_field():
    assert load_error(atom_map(value=1), Number | Sum).startswith("kind: this field of")
    assert load_error(atom_map(kind=b"x"), Number | Sum) == (
        'kind: expected one of "number", "sum", "total", got a string'
    )


def test_errors_within_a_member_keep_their_position():
    assert dump_error(Point(1, "a"), Point | int | None) == "y: expected int, got a string"
    assert load_error([1, b"a"], list[int] | int) == "[1]: expected int, got a string"
    assert dump_error({"event": "stopped", "code": ""}, Started | Stopped).startswith("code: ")
    assert load_error(2.5, int | str) == "expected int | str, got a float"


def test_members_accept_what_they_accept_alone():
    assert repr(round_trip(1, float | str)) == repr(from_term(1, float | str)) == "1.0"
    assert from_term(Atom("a"), int | str) == "a"
    assert round_trip((1,), Sequence[int] | str) == [1]
    assert_arrives("auto", int | Literal["auto"])
    assert_arrives([b"a"], Any | None)


def test_value_that_would_arrive_as_another_member_is_refused():
    assert "would arrive as None" in dump_error(Atom("nil"), Atom | None)
    assert "would arrive as bool" in dump_error(Atom("true"), Atom | bool)


def test_error_deep_in_a_recursive_union_needs_no_backtracking():
    value, term = Number("a"), atom_map(kind=b"number", value=b"a")
    for _ in range(60):
        value, term = Sum((value,)), atom_map(kind=b"sum", terms=[term])
    assert dump_error(value, Number | Sum).endswith("value: expected int, got a string")
    assert load_error(term, Number | Sum).endswith("value: expected int, got a string")


def test_literal_is_preferred_to_a_member_that_would_convert_it():
    assert_arrives(-1, float | Literal[-1])


def test_literal_beside_its_own_type_is_accepted():
    assert_arrives(["auto", "other", None], list[Literal["auto"] | str | None])


def test_typed_dict_with_unknown_tag_is_refused_without_trying_each_member():
    assert dump_error({"event": "paused"}, Started | Stopped) == (
        'event: expected one of "started", "stopped", got a string'
    )
    assert dump_error({}, Started | Stopped).startswith("event: this field of")
