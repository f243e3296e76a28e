"""Constraints in annotations only check: a value that passes arrives as it was sent."""

import sys
from dataclasses import dataclass, make_dataclass
from datetime import date, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, NewType
from uuid import UUID

import numpy as np
import pydantic
import pytest
from annotated_types import Gt, Len, Predicate
from pydantic import AfterValidator, BeforeValidator, Field, NegativeInt, PositiveInt

from barnacle_trio import to_term
from barnacle_trio._conversion import constraints
from barnacle_trio._conversion.constraints import _warn_once
from tests.conversion.values import (
    Point,
    assert_arrives,
    atom_map,
    dump_error,
    load_error,
    round_trip,
)

NAIVE = datetime.combine(date(2026, 1, 2), time())


@pytest.fixture(autouse=True)
def _forget_warnings():
    constraints._warn_once.cache_clear()


def even(number):
    if number % 2:
        raise ValueError("must be even")
    return number // 2


@pytest.mark.parametrize(
    ("annotation", "plain", "good", "bad"),
    [
        (PositiveInt, int, 1, -5),
        (Annotated[int, Field(gt=0, le=100)], int, 100, 101),
        (Annotated[str, Field(pattern="^a")], str, "ab", "b"),
        (pydantic.constr(strip_whitespace=True, min_length=1), str, " a ", " "),
        (pydantic.condecimal(max_digits=2), Decimal, Decimal("1.5"), Decimal("1.55")),
        (pydantic.UUID4, UUID, UUID(int=1, version=4), UUID(int=1)),
        (pydantic.NaiveDatetime, datetime, NAIVE, NAIVE.astimezone()),
        (Annotated[list[Point], Len(1, 2)], list[Point], [Point(1, 2)], []),
        (Annotated[str, Predicate(str.islower)], str, "a", "A"),
        (Annotated[int, AfterValidator(even)], int, 4, 3),
        (Annotated[Any, Gt(0)], Any, 1, 0),
        (NewType("Cents", PositiveInt), int, 1, 0),
        (list[PositiveInt], list[int], [1], [1, 0]),
        (dict[PositiveInt, str], dict[int, str], {1: "a"}, {0: "a"}),
        (PositiveInt | None, int | None, None, 0),
        (Annotated[int | None, Gt(0)], int | None, None, 0),
        (PositiveInt | str, int | str, "a", 0),
        (PositiveInt | NegativeInt, int, -1, 0),
        (PositiveInt | Literal[-1], int, -1, -2),
    ],
    ids=lambda item: str(item)[:30],
)
@pytest.mark.parametrize("style", ["elixir", "gleam"])
def test_both_sides_check(annotation, plain, good, bad, style, caplog):
    assert_arrives(good, annotation, style)
    assert to_term(good, annotation, style=style) == to_term(good, plain, style=style)
    assert "invalid " in dump_error(bad, annotation, style)
    assert "invalid " in load_error(to_term(bad, plain, style=style), annotation, style)
    assert not caplog.messages


def test_validator_cannot_change_the_value_in_place():
    numbers = [2, 1]
    assert round_trip(numbers, Annotated[list[int], AfterValidator(list.sort)]) == [2, 1]
    assert numbers == [2, 1]


def test_finite_float():
    assert_arrives(1.0, pydantic.FiniteFloat)
    assert "finite number" in dump_error(float("inf"), pydantic.FiniteFloat)


def test_email_address_is_checked_but_not_normalized():
    pytest.importorskip("email_validator")
    assert_arrives("Ann@EXAMPLE.com", pydantic.EmailStr)
    assert "not a valid email address" in dump_error("nonsense", pydantic.EmailStr)


def test_values_that_are_converted_are_checked_too():
    assert round_trip(np.int64(1), PositiveInt) == 1
    assert round_trip(1, Annotated[float, pydantic.Strict(), Gt(0)]) == 1.0
    assert "greater than 0" in dump_error(0, pydantic.PositiveFloat)


def test_field_of_a_dataclass_is_checked_also_within_a_model():
    @dataclass
    class Payment:
        cents: PositiveInt

    model = pydantic.create_model("Batch", first=Payment)
    assert load_error(atom_map(first=atom_map(cents=0)), model) == (
        "first.cents: invalid int: Input should be greater than 0"
    )


def test_model_checks_its_own_fields(caplog):
    seen = []
    item = Annotated[int, BeforeValidator(int), AfterValidator(lambda n: seen.append(n) or n)]
    model = pydantic.create_model("Numbers", items=list[item])
    assert load_error(atom_map(items=[1, b"a"]), model).startswith("items[1]: expected int")
    assert not seen
    assert not caplog.messages


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Annotated[str, Gt(0)], "a"),
        (Annotated[str, Field(pattern="(")], "a"),
        (Annotated[list[str], BeforeValidator(str.split)], ["a"]),
        (pydantic.FilePath, Path("on the worker")),
    ],
    ids=["wrong type", "invalid pattern", "parser", "file"],
)
def test_constraint_that_cannot_be_checked_is_skipped_with_one_warning(annotation, value, caplog):
    _warn_once.cache_clear()  # Another test may have skipped the same constraint.
    assert_arrives(value, annotation)
    assert_arrives([value, value], list[annotation])
    (message,) = caplog.messages
    assert "is skipped" in message


def test_other_constraints_are_checked_beside_a_skipped_one():
    assert "at least 2" in dump_error("a", Annotated[str, Gt(0), Len(2)])


def test_constraints_are_skipped_without_pydantic(monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, "pydantic", None)
    cls = make_dataclass("Payment", [("cents", Annotated[int, Gt(0)])])
    assert_arrives(cls(0), cls)
    (message,) = caplog.messages
    assert "Gt on int is skipped, because a package is missing" in message


def test_other_metadata_is_ignored(caplog):
    assert_arrives(b"\xff", Annotated[pydantic.Base64Bytes, "text", Field(description="a")])
    assert not caplog.messages
