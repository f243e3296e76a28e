"""An instance of a subclass of a built-in type is sent as that type, if the two are equal."""

import enum
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Sequence
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from http import HTTPStatus
from typing import Literal, TypedDict
from uuid import UUID

import pytest

from barnacle_trio import register_conversion, to_term
from tests.conversion.values import Pair, annotation_error, dump_error, round_trip

Colour = enum.Enum("Colour", {"RED": "rot"}, type=str)  # Its `str()` is "Colour.RED".


def subclass(base, **attributes):
    return type(f"My{base.__name__}", (base,), attributes)


@pytest.mark.parametrize(
    ("base", "arguments"),
    [
        *((str, ["a"]), (bytes, [b"a"]), (int, [7]), (float, [0.5]), (Decimal, ["1.10"])),
        *((list, ["a"]), (tuple, ["a"]), (set, ["a"]), (frozenset, ["a"]), (dict, [{"a": 1}])),
        *((date, [2026, 1, 2]), (time, [1, 2, 3, 4]), (timedelta, [1, 2, 3]), (UUID, ["7" * 32])),
        (datetime, [2026, 1, 2, 3, 4, 5, 6, UTC]),
    ],
)
def test_instance_of_subclass_arrives_as_the_annotated_type(base, arguments):
    value = subclass(base)(*arguments)
    for annotation in (base, base | bool):
        assert repr(round_trip(value, annotation)) == repr(base(*arguments))

    unequal = subclass(base, __eq__=lambda self, other: False)(*arguments)
    assert f"it would arrive as {base.__name__}" in dump_error(unequal, base)
    assert f"use {base.__name__}, which accepts its subclasses" in annotation_error(type(value))


@pytest.mark.parametrize(
    ("value", "annotation", "expected"),
    [
        (Colour.RED, str, "rot"),
        (Colour.RED, Literal["rot"], "rot"),
        (HTTPStatus.OK, int, 200),
        (HTTPStatus.OK, float | int, 200),
        (Counter("aa"), dict[str, int], {"a": 2}),
        (defaultdict(list, a=[1]), dict[str, list[int]], {"a": [1]}),
        (OrderedDict(a=1), TypedDict("Options", {"a": int}), {"a": 1}),
        (Pair(1, "a"), tuple[int, str], (1, "a")),
    ],
    ids=lambda item: str(item)[:20],
)
@pytest.mark.parametrize("style", ["elixir", "gleam"])
def test_classes_of_the_standard_library(value, annotation, expected, style):
    assert repr(round_trip(value, annotation, style)) == repr(expected)


def test_union_prefers_a_member_that_is_meant_for_the_value():
    cents = subclass(int)
    register_conversion(cents, str, dump=str, load=cents)
    assert to_term(subclass(cents)(5), int | cents) == b"5"
    assert to_term(Pair(1, "a"), tuple[int, str] | Sequence[int | str]) == [1, b"a"]
