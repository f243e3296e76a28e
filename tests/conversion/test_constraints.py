"""Constraints in annotations only check: a value that passes arrives as it was sent."""

import random
import sys
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, NewType, TypedDict
from uuid import UUID

import attrs
import numpy as np
import pydantic
import pytest
from annotated_types import (
    BaseMetadata,
    Gt,
    Interval,
    Le,
    Len,
    MinLen,
    MultipleOf,
    Not,
    Predicate,
    Timezone,
)
from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    NegativeInt,
    PositiveInt,
    SkipValidation,
    StringConstraints,
)

from barnacle_trio import from_term, remote, to_term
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
from tests.remote.shop import open_cluster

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
        (Annotated[str, Not(str.isdigit)], str, "a", "1"),
        (Annotated[datetime, pydantic.NaiveDatetime()], datetime, NAIVE, NAIVE.astimezone()),
        (date | pydantic.NaiveDatetime, date | datetime, NAIVE, NAIVE.astimezone()),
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


def known(value):
    """Like a lookup in a database, this raises an exception that is not a `ValueError`."""
    return {2: 2, 4: 4, "ab": "ab", "abc": "abc"}[value]


def required(value):
    if value is None:
        raise ValueError("is required")
    return value


NUMBERS = [Gt(0), Le(4), Interval(ge=-1, lt=6), MultipleOf(2), Field(gt=2), Field(description="")]
STRINGS = [
    MinLen(2),
    Len(1, 2),
    Field(pattern="^[a-z]+$"),
    Not(str.isdigit),
    Predicate(str.islower),
]
STRINGS += [StringConstraints(strip_whitespace=True), StringConstraints(to_lower=True)]
TIMES = [pydantic.AwareDatetime(), pydantic.NaiveDatetime(), pydantic.FutureDatetime()]
# Each type has its values, its constraints, and the validators that may follow those.
SAMPLES = {
    int: (range(-2, 8), NUMBERS, [AfterValidator(even), AfterValidator(known), Not(bool)]),
    float: (
        [-1.5, 0.0, 2.0, 4.5, float("inf")],
        [*NUMBERS, pydantic.AllowInfNan(False)],
        [Predicate(float.is_integer)],
    ),
    Decimal: (
        list(map(Decimal, ["-1", "2.00", "2.55", "400"])),
        [*NUMBERS, Field(max_digits=2), Field(decimal_places=1)],
        [Predicate(bool)],
    ),
    str: (
        ["", " a", "ab", "AB", " ab ", "abc", "12"],
        STRINGS,
        [AfterValidator(str.strip), AfterValidator(known), MinLen(2)],
    ),
    date: (
        [date(2000, 1, 1), date(2999, 1, 1)],
        [pydantic.PastDate(), Gt(date(2500, 1, 1))],
        [Predicate(date.weekday)],
    ),
    datetime: (
        [NAIVE, NAIVE.replace(year=2999), NAIVE.replace(tzinfo=UTC)],
        TIMES,
        [Predicate(datetime.weekday)],
    ),
}


def random_case(rng):
    """Return an annotation with constraints, the same without them, and values of that type."""
    plain = rng.choice(list(SAMPLES))
    values, constraints, validators = SAMPLES[plain]
    metadata = rng.sample(constraints, rng.randint(1, 2))
    metadata += rng.choices(validators, k=rng.randint(0, 2))
    annotation = Annotated[plain, *metadata]
    match rng.randrange(7):
        case 0:
            lists = [rng.choices(values, k=count) for count in range(4)]
            return Annotated[list[annotation], Len(1, 2)], list[plain], lists
        case 1 if plain not in (date, datetime):  # Pydantic refuses their markers on a union.
            return Annotated[plain | None, *metadata[:1]], plain | None, [*values, None]
        case 2 if Not not in map(type, metadata):  # It is not hashable, as a union requires.
            return (
                Annotated[annotation | None, AfterValidator(required)],
                plain | None,
                [*values, None],
            )
        case 3:
            return (
                SkipValidation[dict[str, annotation]],
                dict[str, plain],
                [{"a": v} for v in values],
            )
    return annotation, plain, values


def is_accepted(function, *args):
    try:
        function(*args)
    except (ValueError, KeyError):
        return False
    return True


def test_verdict_is_that_of_validate_call(caplog):
    rng = random.Random(1)
    verdicts = []
    for _ in range(300):
        annotation, plain, values = random_case(rng)

        def function(value: annotation): ...

        validate = pydantic.validate_call(function)
        for value in values:
            verdicts.append(is_accepted(from_term, to_term(value, plain), annotation))
            assert verdicts[-1] == is_accepted(validate, value), (annotation, value)
    assert 0.25 < sum(verdicts) / len(verdicts) < 0.75
    assert all("replaces it" in message for message in caplog.messages)


Slug = Annotated[str, Field(pattern="^[a-z-]+$")]
ShopSlug = Annotated[Slug, Field(pattern="^shop-")]


@pytest.mark.parametrize(
    ("annotation", "value", "dropped"),
    [
        (ShopSlug, "shop-../", "pattern='^[a-z-]+$'"),
        (list[ShopSlug | None], ["shop-../"], "pattern='^[a-z-]+$'"),
        (TypedDict("Shop", {"name": ShopSlug}), {"name": "shop-../"}, "pattern='^[a-z-]+$'"),
        (Annotated[str, Len(1, 2), Len(1, 50)], "long", "max_length=2"),
        (Annotated[PositiveInt, Gt(-7)], -1, "gt=0"),
        (Annotated[int, MultipleOf(4), MultipleOf(6)], 6, "multiple_of=4"),
    ],
)
async def test_replaced_constraint_gets_one_warning(annotation, value, dropped, caplog):
    @remote
    async def check(item: annotation) -> None:
        pass

    async with open_cluster(check) as (caller, _):
        await caller.run(check, value)
    (message,) = caplog.messages
    assert f"{dropped} of check(): item is skipped" in message


@pytest.mark.parametrize(
    ("annotation", "refused"),
    [
        (Annotated[Slug, Field(pattern="^[a-z-]+$")], "../"),
        (Annotated[Slug, AfterValidator(str.strip), Field(pattern="^shop-")], "shop-../"),
        (Annotated[str, Len(1, 50), Len(2, 3)], "long"),
        (Annotated[PositiveInt, Gt(7)], -1),
        (Annotated[int, MultipleOf(3), MultipleOf(6)], 2),
    ],
)
def test_repeated_constraint_that_loses_nothing_gets_no_warning(annotation, refused, caplog):
    assert not is_accepted(to_term, refused, annotation)
    assert not caplog.messages


@pytest.mark.parametrize("constraint", [AfterValidator(known), Predicate(known), Not(known)])
def test_other_exception_warns_at_the_sender_and_refuses_at_the_receiver(constraint, caplog):
    annotation = list[Annotated[str, constraint]]
    term = to_term(["secret", "secret"], annotation)
    (message,) = caplog.messages
    assert "(known) on str is skipped, because it raised KeyError" in message
    assert load_error(term, annotation) == "[0]: invalid str: KeyError: '<value>'"


def test_constraint_applies_to_its_own_typed_dict_in_a_union():
    class Circle(TypedDict):
        kind: Literal["circle"]

    class Square(TypedDict):
        kind: Literal["square"]

    annotation = Annotated[Circle, MinLen(2)] | Square
    assert_arrives({"kind": "square"}, annotation)
    assert "at least 2" in dump_error({"kind": "circle"}, annotation)


def test_skip_validation_covers_what_it_wraps():
    payment = make_dataclass("Payment", [("cents", PositiveInt)])
    assert_arrives(-1, SkipValidation[PositiveInt])
    assert_arrives([payment(0)], SkipValidation[list[payment]] | None)
    assert_arrives(-1, Annotated[PositiveInt, SkipValidation, Le(5)])
    assert "less than" in dump_error(6, Annotated[PositiveInt, SkipValidation, Le(5)])
    assert "greater than" in dump_error([payment(0)], list[payment])
    assert "expected int" in dump_error("a", SkipValidation[PositiveInt])


Size = tuple[PositiveInt, PositiveInt]


@dataclass
class Image:
    quality: pydantic.PositiveFloat = 0
    size: Size = field(default_factory=lambda: (0, 0))


@attrs.define
class AttrsImage:
    quality: pydantic.PositiveFloat = 0
    size: Size = attrs.Factory(lambda: (0, 0))


class TupleImage(NamedTuple):
    quality: pydantic.PositiveFloat = 0
    size: Size = (0, 0)


@pytest.mark.parametrize("cls", [Image, AttrsImage, TupleImage])
def test_default_of_a_field_may_break_its_constraint(cls):
    assert round_trip(cls(), cls) == cls()
    assert dump_error(cls(quality=-1), cls).startswith("quality: invalid")
    assert load_error(atom_map(size=(0, 1)), cls).startswith("size[0]: invalid")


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


class OwnSchema:
    def __get_pydantic_core_schema__(self, source, handler):
        return handler(source)


class OwnMetadata(BaseMetadata):
    pass


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Annotated[str, Gt(0)], "a"),
        (Annotated[str, Field(pattern="(")], "a"),
        (Annotated[list[str], BeforeValidator(str.split)], ["a"]),
        (pydantic.FilePath, Path("on the worker")),
        (Annotated[datetime, Timezone(...)], NAIVE),
        (Annotated[int, OwnSchema()], 1),
        (Annotated[int, OwnMetadata()], 1),
        (Annotated[int, AfterValidator(lambda _value, info: info.data["other"])], 1),
        (Annotated[str | None, AfterValidator(str.strip)], None),
    ],
    ids=[
        "wrong type",
        "invalid pattern",
        "parser",
        "file",
        "zone",
        "schema",
        "own",
        "info",
        "None",
    ],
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
    assert_arrives("a", Annotated[str, StringConstraints, type(Field())])
    assert not caplog.messages
