"""Python 3.15's `frozendict` travels as a map."""

import builtins
from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any, TypedDict

import pytest
from pydantic import BaseModel, Field

from barnacle_trio import EncodeError, etf, from_term, to_term
from barnacle_trio._conversion.api import from_command_line
from barnacle_trio.etf import Map, _speed
from tests.conversion.values import (
    Point,
    annotation_error,
    assert_arrives,
    atom_map,
    dump_error,
    load_error,
    round_trip,
)
from tests.support.platforms import needs_python_3_15

pytestmark = needs_python_3_15("frozendict")


class Placeholder(dict):
    """Lets Python 3.14 build the parameters of the tests that it skips."""

    __hash__ = object.__hash__


frozendict = getattr(builtins, "frozendict", Placeholder)
ONE = frozendict(a=1)


@pytest.mark.parametrize("style", ["elixir", "gleam"])
@pytest.mark.parametrize(
    ("value", "annotation"),
    [
        (frozendict(), frozendict),
        (ONE, frozendict[str, int]),
        (frozendict({Point(1, 2): [Decimal(3)]}), frozendict[Point, list[Decimal]]),
        ([ONE, None], list[frozendict[str, int] | None]),
        ([ONE, 2], list[frozendict[str, int] | int]),
        ({ONE: 2}, dict[frozendict[str, int], int]),
        ({ONE: 2}, dict[Mapping[str, int], int]),
        (frozenset({ONE}), frozenset[frozendict[str, int]]),
        ({frozendict(inner=ONE)}, set[frozendict[str, Any]]),
    ],
    ids=str,
)
def test_frozendict_arrives(value, annotation, style):
    assert_arrives(value, annotation, style)


class Counts(TypedDict):
    a: int


@pytest.mark.parametrize(
    "annotation",
    [dict[str, int], Mapping[str, int], dict[str, int] | int, Counts, Counts | int, Any],
    ids=str,
)
def test_frozendict_stands_for_a_dict(annotation):
    assert repr(round_trip(ONE, annotation)) == "{'a': 1}"


class Limits(frozendict):
    pass


@pytest.mark.parametrize(
    "value", [{"a": 1}, OrderedDict(a=1), Limits(a=1)], ids=["dict", "ordered", "subclass"]
)
def test_other_dicts_stand_for_a_frozendict(value):
    assert repr(round_trip(value, frozendict[str, int])) == repr(ONE)


def test_subclass_needs_an_annotation():
    assert dump_error(Limits()).endswith("annotate it as frozendict")


@pytest.mark.parametrize(
    "value", [{ONE: 2}, {ONE}, {(1, ONE): 2}, {frozendict({ONE: (ONE,), -1: 0, -2: 0}): 2}], ids=str
)
def test_untyped_key_stays_frozen(value):
    assert_arrives(value)


def test_key_that_cannot_be_frozen_is_refused():
    assert "every key must be hashable" in load_error(Map([({b"a": [1]}, 2)]))


def test_collisions_within_a_key_are_refused():
    colliding = {number * (2**61 - 1): 0 for number in range(3)}
    assert (
        load_error(Map([(colliding, 2)])) == "<key>: too many keys of this map have the same hash"
    )


def test_term_is_that_of_a_dict():
    assert to_term(ONE, frozendict[str, int]) == to_term(ONE) == {b"a": 1}
    assert repr(from_term(atom_map(a=1), frozendict[str, int])) == repr(ONE)
    assert "look alike as terms" in annotation_error(frozendict[str, int] | dict[str, int])


def test_errors_have_a_position():
    annotation = frozendict[str, int]
    assert dump_error(frozendict(a="1"), annotation) == '["a"]: expected int, got a string'
    assert dump_error([], annotation) == "expected frozendict, got a list of length 0"
    with pytest.raises(EncodeError, match=r"found in \.\.\.\['a'\]"):
        etf.encode(frozendict(a=object()))


def test_untyped_cycle_is_refused():
    value = frozendict(items=[])
    value["items"].append(value)
    assert "contains itself" in dump_error(value)


def test_constraint_is_checked():
    annotation = Annotated[frozendict[str, int], Field(max_length=1)] | None
    assert_arrives(ONE, annotation)
    assert "at most 1 item" in dump_error({"a": 1, "b": 2}, annotation)


def test_field_of_a_model():
    class Plan(BaseModel):
        limits: frozendict[str, int]

    assert_arrives(Plan(limits=ONE), Plan)


def test_error_hides_the_values():
    @dataclass
    class Login:
        secrets: frozendict[str, str]

        def __post_init__(self):
            raise ValueError(f"cannot use {self.secrets['password']}")

    assert load_error(atom_map(secrets={b"password": b"hunter2"}), Login).endswith("use <value>")


def test_command_line():
    parsed = from_command_line('{"1": "2.50"}', frozendict[int, Decimal])
    assert repr(parsed) == repr(frozendict({1: Decimal("2.50")}))


@pytest.mark.parametrize("codec", ["default", "pure"])
def test_codecs_encode_a_map(codec, monkeypatch):
    if codec == "pure":
        monkeypatch.setattr(_speed, "write_term", lambda *_: None)
    assert etf.encode([ONE, Limits(a=1)]) == etf.encode([{"a": 1}] * 2)
    assert etf.decode(etf.encode({ONE: 2})) == Map([({b"a": 1}, 2)])
    with pytest.raises(EncodeError, match="same term"):
        etf.encode(frozendict({etf.Atom("nil"): 1, None: 2}))
