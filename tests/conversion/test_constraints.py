"""Constraints in annotations only check: a value that passes arrives as it was sent."""

import random
import sys
from collections.abc import Sequence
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
    PlainValidator,
    PositiveInt,
    SkipValidation,
    StringConstraints,
    WrapValidator,
)
from pydantic_core import core_schema

from barnacle_trio import ConfigurationError, RemoteError, from_term, remote, to_term
from barnacle_trio._conversion import constraints
from barnacle_trio.testing import open_client
from tests.calls.remote.shop import open_cluster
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
    if {type(item) for item in metadata} in ({Gt, type(Field())}, {MinLen, Len}):
        del metadata[0]  # Pydantic could drop it, which the library does not.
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
    except ValueError, KeyError:
        return False
    return True


@pytest.mark.slow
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
    assert not caplog.messages


Slug = Annotated[str, Field(pattern="^[a-z-]+$")]
ShopSlug = Annotated[Slug, Field(pattern="^shop-")]


@pytest.mark.parametrize(
    ("annotation", "good", "bad"),
    [
        (ShopSlug, "shop-a", "shop-../"),
        (ShopSlug, "shop-a", "bank"),
        (list[ShopSlug | None], ["shop-a"], ["shop-../"]),
        (TypedDict("Shop", {"name": ShopSlug}), {"name": "shop-a"}, {"name": "shop-../"}),
        (Annotated[str, Len(1, 2), Len(1, 50)], "ab", "long"),
        (
            Annotated[str, Len(1, 2), Len(1, 50), StringConstraints(strip_whitespace=True)],
            " ab ",
            "long",
        ),
        (Annotated[PositiveInt, Gt(-7)], 1, -1),
        (Annotated[int, MultipleOf(4), MultipleOf(6)], 12, 6),
    ],
)
def test_constraints_of_the_same_kind_all_apply(annotation, good, bad, caplog):
    assert_arrives(good, annotation)
    assert "invalid " in dump_error(bad, annotation)
    assert not caplog.messages


@pytest.mark.parametrize("constraint", [AfterValidator(known), Predicate(known), Not(known)])
def test_other_exception_warns_at_the_sender_and_refuses_at_the_receiver(constraint, caplog):
    annotation = list[Annotated[str, constraint]]
    term = to_term(["secret", "secret"], annotation)
    (message,) = caplog.messages
    assert "(known) on str is left to the worker, because it raised KeyError" in message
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


def plain_name(name):
    if ".." in name:
        raise ValueError("not a plain file name")
    return name


class PlainName:
    def __get_pydantic_core_schema__(self, source, handler):
        return core_schema.no_info_after_validator_function(plain_name, handler(source))


def in_dataclass(annotation):
    return make_dataclass("File", [("name", annotation)])


def in_model(annotation):
    return pydantic.create_model("Folder", name=annotation)


@pytest.mark.parametrize(
    "validator",
    [
        BeforeValidator(plain_name),
        PlainValidator(plain_name),
        WrapValidator(lambda name, handler: plain_name(handler(name))),
        PlainName(),
    ],
    ids=lambda validator: type(validator).__name__,
)
@pytest.mark.parametrize(
    ("nest", "term_for"),
    [
        (lambda name: name, lambda name: name),
        (lambda name: list[name | None], lambda name: [name] * 20),
        (lambda name: dict[name, int], lambda name: {name: 1}),
        (lambda name: list[in_dataclass(name)], lambda name: [atom_map(name=name)] * 20),
        (lambda name: in_model(in_dataclass(name)), lambda n: atom_map(name=atom_map(name=n))),
    ],
    ids=["alone", "union", "key", "dataclass", "model"],
)
def test_validator_for_raw_input_runs_at_any_depth(validator, nest, term_for, caplog):
    annotation = nest(Annotated[str, validator])
    assert to_term(from_term(term_for(b"a"), annotation), annotation) == term_for(b"a")
    assert "not a plain file name" in load_error(term_for(b"../a"), annotation)
    assert not caplog.messages


def test_value_that_a_validator_would_tidy_is_refused():
    name = Annotated[str, BeforeValidator(lambda name: Path(name).name), MinLen(2)]
    assert_arrives("ab", name)
    assert "would change this value" in dump_error("../ab", name)
    assert "would change this value" in load_error(b"../ab", name)
    assert "at least 2" in load_error(b"a", name)
    assert "would change" in dump_error([2, 1], Annotated[list[int], BeforeValidator(list.sort)])


def test_before_validator_sees_the_value_before_other_validators():
    name = Annotated[str, AfterValidator(lambda name: name[:1]), BeforeValidator(plain_name)]
    assert "not a plain file name" in load_error(b"a/../b", name)


def test_change_is_recognized_where_equality_is_of_no_use():
    clipped = Annotated[np.ndarray, BeforeValidator(lambda array: array.clip(0, 1))]
    assert round_trip(np.ones(2), clipped).tolist() == [1, 1]
    assert "would change" in dump_error(np.array([1.0, 2.0]), clipped)
    assert np.isnan(round_trip(np.nan, Annotated[float, BeforeValidator(lambda x: x + 0)]))

    handle = make_dataclass("Handle", [("number", int)], eq=False)
    assert round_trip(handle(1), Annotated[handle, BeforeValidator(lambda h: h)]).number == 1


async def test_file_need_exist_only_at_the_worker(tmp_path):
    @remote
    async def read(path: pydantic.FilePath) -> str:
        return "read"

    path = tmp_path / "a.txt"
    async with open_cluster(read) as (caller, _):
        with pytest.raises(RemoteError, match="does not point to a file"):
            await caller.run(read, path)
        path.touch()
        assert await caller.run(read, path) == "read"


class OwnMetadata(BaseMetadata):
    pass


class OwnLimit:
    def __get_pydantic_core_schema__(self, source, handler):
        return handler(source) | {"max_length": 1}


@pytest.mark.parametrize(
    "annotation",
    [
        Annotated[str, Field(pattern="(")],
        Annotated[datetime, Timezone(...), Gt(NAIVE)],
        list[in_dataclass(Annotated[int, OwnMetadata()])],
        Annotated[list[int], OwnLimit()],
    ],
    ids=["invalid pattern", "zone", "nested", "own schema"],
)
def test_function_with_an_uncheckable_constraint_is_not_served(annotation):
    @remote
    def take(value: annotation) -> None:
        pass

    refusal = r"take\(\): value: .*cannot be checked.*AfterValidator that makes the same check"
    with pytest.raises(ConfigurationError, match=refusal), open_client(take):
        pass


@pytest.mark.parametrize(
    ("annotation", "term", "advice"),
    [
        (Annotated[int | str, Gt(0)], b"a", "a type that it fits"),
        (Annotated[Any, Gt(0)], b"a", "a type that it fits"),
        (Annotated[list[str], BeforeValidator(str.split)], [b"a"], "already has this type"),
        (Annotated[int, AfterValidator(lambda _, info: info.data["a"])], 1, "field of a model"),
    ],
    ids=["union", "untyped", "parser", "info"],
)
def test_value_is_refused_if_its_check_cannot_run(annotation, term, advice):
    assert advice in load_error(term, annotation)


def test_validator_need_not_handle_none(caplog):
    assert_arrives(None, Annotated[str | None, AfterValidator(str.strip)])
    assert_arrives(None, Annotated[str | None, BeforeValidator(str.strip)])
    assert "is required" in dump_error(None, Annotated[str | None, BeforeValidator(required)])
    assert not caplog.messages


def test_value_that_cannot_be_copied_is_checked():
    @dataclass
    class Unique:
        def __deepcopy__(self, memo):
            raise TypeError

    assert "invalid" in dump_error(Unique(), Annotated[Unique, AfterValidator(lambda _: even(1))])


def test_value_that_becomes_a_member_of_a_union_is_checked():
    assert "greater than 0" in dump_error(0, pydantic.PositiveFloat | None)
    assert "at least 2" in dump_error((1,), Annotated[Sequence[int], MinLen(2)] | None)


def test_untyped_key_is_checked():
    annotation = dict[Annotated[Any, Gt(0)], int]
    assert "greater than 0" in dump_error({0: 1}, annotation)
    assert "greater than 0" in load_error({0: 1}, annotation)


def test_constraint_needs_pydantic(monkeypatch):
    monkeypatch.setitem(sys.modules, "pydantic", None)
    cls = make_dataclass("Payment", [("cents", Annotated[int, Gt(0)])])
    with pytest.raises(ConfigurationError, match=r"Gt on int cannot be checked.*install"):
        to_term(cls(1), cls)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (pydantic.condecimal(gt=0), Decimal(1)),
        (Annotated[int | str, Field(union_mode="left_to_right")], 1),
        (Annotated[int | str, Field(coerce_numbers_to_str=True)], 1),
        (list[pydantic.OnErrorOmit[int]], [1]),
    ],
    ids=["condecimal", "union_mode", "coerce", "omit"],
)
def test_setting_that_limits_nothing_is_accepted(annotation, value):
    assert_arrives(value, annotation)


def test_other_metadata_is_ignored(caplog):
    assert_arrives(b"\xff", Annotated[pydantic.Base64Bytes, "text", Field(description="a")])
    assert_arrives("a", Annotated[str, StringConstraints, type(Field())])
    assert not caplog.messages
