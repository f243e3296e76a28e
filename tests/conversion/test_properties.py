"""Random values of random nested types."""

import dataclasses
import enum
import itertools
import math
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Any, Literal, NamedTuple, TypedDict, Union
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import numpy as np
import pydantic
import pytest
from hypothesis import HealthCheck, given, reject, seed, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as numpy_st

from barnacle_trio import Atom, ConfigurationError, ConversionError, etf, from_term, to_term
from tests.conversion.values import Point, State, round_trip

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("style", ["elixir", "gleam"])]
property_settings = settings(
    max_examples=200, deadline=None, database=None, suppress_health_check=list(HealthCheck)
)


class Kind(NamedTuple):
    """An annotation, and a strategy for its values."""

    annotation: Any
    values: st.SearchStrategy


OFFSETS = st.integers(-86399, 86399).map(lambda seconds: timezone(timedelta(seconds=seconds)))
FLOATS = st.floats(allow_nan=False, allow_infinity=False)
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | FLOATS | st.text() | st.binary(),
    lambda inner: st.lists(inner) | st.tuples(inner, inner) | st.dictionaries(st.text(), inner),
    max_leaves=5,
)
HASHABLE_KINDS = [
    Kind(bool, st.booleans()),
    Kind(int, st.integers()),
    Kind(float, FLOATS),
    Kind(str, st.text()),
    Kind(bytes, st.binary()),
    Kind(UUID, st.uuids()),
    Kind(PurePosixPath, st.text("ab./ ").map(PurePosixPath)),
    Kind(Decimal, st.decimals(allow_nan=False)),
    Kind(date, st.dates()),
    Kind(time, st.times()),
    Kind(
        datetime, st.datetimes() | st.datetimes(timezones=OFFSETS).map(lambda v: v.replace(fold=0))
    ),
    Kind(timedelta, st.timedeltas()),
    Kind(State, st.sampled_from(State)),
    Kind(Literal["a", 1], st.sampled_from(["a", 1])),
    Kind(Point, st.builds(Point)),
    Kind(int | str | Point, st.integers() | st.text() | st.builds(Point)),
]


@st.composite
def kinds(draw, depth=3):
    key = draw(st.sampled_from(HASHABLE_KINDS))
    if depth == 0:
        return draw(st.sampled_from([key, key, key, Kind(Any, JSON)]))

    one, two = draw(kinds(depth - 1)), draw(kinds(0))
    fields = {"one": one.annotation, "two": two.annotation}
    lists = st.lists(one.values, max_size=3)

    def record(cls):
        return Kind(cls, st.builds(cls, one=one.values, two=two.values))

    choices = [
        lambda: one,
        lambda: Kind(list[one.annotation], lists),
        lambda: Kind(tuple[one.annotation, ...], lists.map(tuple)),
        lambda: Kind(tuple[one.annotation, two.annotation], st.tuples(one.values, two.values)),
        lambda: Kind(set[key.annotation], st.sets(key.values, max_size=3)),
        lambda: Kind(frozenset[key.annotation], st.frozensets(key.values, max_size=3)),
        lambda: Kind(
            dict[key.annotation, one.annotation],
            st.dictionaries(key.values, one.values, max_size=3),
        ),
        lambda: Kind(one.annotation | None, st.none() | one.values),
        lambda: Kind(list[one.annotation] | key.annotation, lists | key.values),
        lambda: record(dataclasses.make_dataclass("Data", fields.items())),
        lambda: record(NamedTuple("Named", fields.items())),
        lambda: record(TypedDict("Typed", fields)),
        lambda: record(attrs.make_class("Attrs", {n: attrs.field(type=fields[n]) for n in fields})),
    ]
    return draw(st.sampled_from(choices))()


# These collide with the terms of other types, so the sender may refuse them.
NAMES = ["nil", "true", "nan", "infinity", "ok", "none", "some", "set", "map", "a", "__struct__"]
ATOMS = st.sampled_from([*NAMES, "$bytes", "Elixir.Date", "Elixir.MapSet"]).map(Atom)
TEXTS = st.text(max_size=3) | st.sampled_from(NAMES)
ALL_FLOATS = st.floats() | st.sampled_from([math.nan, math.inf, -math.inf])
ZONES = st.timezone_keys(allow_prefix=False).filter(lambda key: "Etc/" not in key).map(ZoneInfo)
Odd = enum.Enum("Odd", "NIL TRUE NAN OK NONE SOME SET A")
Numbered = enum.IntEnum("Numbered", "X Y")

SIMPLE = st.one_of(
    *(st.none(), st.booleans(), st.integers(), ALL_FLOATS, TEXTS, st.binary(max_size=2), ATOMS),
    *(st.dates(), st.decimals(allow_nan=False)),
)
KEYS = SIMPLE | st.tuples(SIMPLE, SIMPLE)
ANYTHING = st.recursive(
    SIMPLE | st.sets(KEYS, max_size=3),
    lambda inner: st.one_of(
        st.lists(inner, max_size=2),
        st.tuples(inner, inner),
        st.dictionaries(KEYS, inner, max_size=2),
    ),
    max_leaves=5,
)
ARRAYS = numpy_st.arrays(
    st.sampled_from(["?", "<i1", "<i8", "<u2", "<f2", "<f8"]),
    numpy_st.array_shapes(min_dims=0, min_side=0, max_side=2),
).map(np.transpose)
TRICKY_KEYS = [
    *HASHABLE_KINDS,
    *(Kind(type(None), st.none()), Kind(Atom, ATOMS), Kind(str, TEXTS), Kind(float, ALL_FLOATS)),
    *(Kind(cls, st.sampled_from(cls)) for cls in (Odd, Numbered)),
    *(Kind(Literal[one], st.sampled_from(one)) for one in [("a", 1, None), (True, 0), ("nan",)]),
    Kind(datetime, st.datetimes(timezones=ZONES | st.just(ZoneInfo("UTC")))),
]
RECORD_FACTORIES = [
    TypedDict,
    lambda name, fields: NamedTuple(name, fields.items()),
    lambda name, fields: dataclasses.make_dataclass(name, fields.items()),
    lambda name, fields: dataclasses.make_dataclass(
        name, fields.items(), namespace={"__post_init__": lambda self: None}
    ),
    lambda name, fields: attrs.make_class(name, {n: attrs.field(type=fields[n]) for n in fields}),
    lambda name, fields: pydantic.create_model(
        name, __config__={"arbitrary_types_allowed": True}, **fields
    ),
]
record_numbers = itertools.count()


def union_of(members):
    annotations, values = zip(*members, strict=True)
    return Kind(Union[annotations], st.one_of(values))  # noqa: UP007


def tuple_of(members):
    annotations, values = zip(*members, strict=True)
    return Kind(tuple[annotations], st.tuples(*values))


def collection_of(cls, item):
    annotation = tuple[item.annotation, ...] if cls is tuple else cls[item.annotation]
    return Kind(annotation, st.lists(item.values, max_size=3).map(cls))


def dict_of(key, item):
    values = st.dictionaries(key.values, item.values, max_size=3)
    return Kind(dict[key.annotation, item.annotation], values)


def record_of(factory, members, is_tagged):
    name = f"Record{next(record_numbers)}"
    fields = dict(zip(["nil", "map", "type"], members, strict=False))
    if is_tagged:
        fields["kind"] = Kind(Literal[name], st.just(name))
    cls = factory(name, {field: kind.annotation for field, kind in fields.items()})

    def create(values):
        try:
            return cls(**{field: values[field] for field in fields})
        except pydantic.ValidationError:
            reject()

    values = st.fixed_dictionaries({field: kind.values for field, kind in fields.items()})
    return Kind(cls, values.map(create))


def frozen_dataclass(name, fields):
    return dataclasses.make_dataclass(name, fields.items(), frozen=True)


TRICKY_HASHABLES = st.recursive(
    st.sampled_from(TRICKY_KEYS),
    lambda inner: st.one_of(
        st.lists(inner, min_size=2, max_size=3).map(union_of),
        st.builds(collection_of, st.sampled_from([tuple, frozenset]), inner),
        st.builds(
            record_of, st.just(frozen_dataclass), st.lists(inner, max_size=2), st.just(False)
        ),
    ),
    max_leaves=3,
)
TRICKY_KINDS = st.recursive(
    TRICKY_HASHABLES | st.sampled_from([Kind(Any, ANYTHING), Kind(np.ndarray, ARRAYS)]),
    lambda inner: st.one_of(
        st.builds(collection_of, st.just(list), inner),
        st.builds(collection_of, st.just(set), TRICKY_HASHABLES),
        st.builds(dict_of, TRICKY_HASHABLES, inner),
        st.lists(inner, min_size=2, max_size=3).map(union_of),
        st.lists(inner, min_size=1, max_size=2).map(tuple_of),
        st.builds(
            record_of, st.sampled_from(RECORD_FACTORIES), st.lists(inner, max_size=3), st.booleans()
        ),
    ),
    max_leaves=6,
)


def exact(value):
    """Return a value that is equal only if the types, offsets and signs are equal too."""
    if isinstance(value, set | frozenset):
        return type(value), sorted(repr(exact(item)) for item in value)
    if isinstance(value, list | tuple):
        return type(value), [exact(item) for item in value]
    if isinstance(value, dict):
        return type(value), exact(list(value.items()))
    if isinstance(value, np.ndarray):
        return type(value), value.dtype.str, value.shape, value.tobytes()
    if isinstance(value, datetime):  # With a zone, `fold` matters only through the offset.
        zone = getattr(value.tzinfo, "key", None) if value.tzinfo else value.fold
        return type(value), value.isoformat(), zone
    if attrs.has(type(value)):
        return type(value), exact(attrs.astuple(value, recurse=False))
    if dataclasses.is_dataclass(value) or isinstance(value, pydantic.BaseModel):
        return type(value), exact(vars(value))
    return type(value), repr(value)


def corrupt(term, draw):
    """Replace one part of a term."""
    if type(term) in (list, tuple, dict) and term and draw(st.integers(0, 4)):
        parts = dict(term) if type(term) is dict else dict(enumerate(term))
        key = draw(st.sampled_from(list(parts)))
        parts[key] = corrupt(parts[key], draw)
        return parts if type(term) is dict else type(term)(parts.values())
    return draw(st.sampled_from([None, True, -1, 2**70, 0.5, b"\xff", Atom("x"), [], [[]], (), {}]))


@seed(1)
@property_settings
@given(st.data(), kinds())
def test_value_arrives_unchanged(style, data, kind):
    value = data.draw(kind.values)
    assert exact(round_trip(value, kind.annotation, style)) == exact(value)


def assert_arrives_or_is_not_sent(value, annotation, style):
    try:
        term = to_term(value, annotation, style=style)
    except ConfigurationError, ConversionError:
        reject()  # It does not count as an example.
    assert exact(from_term(etf.decode(etf.encode(term)), annotation, style=style)) == exact(value)


@seed(3)
@property_settings
@given(st.data(), TRICKY_KINDS)
def test_tricky_value_arrives_unchanged_or_is_refused_by_the_sender(style, data, kind):
    assert_arrives_or_is_not_sent(data.draw(kind.values), kind.annotation, style)


@seed(4)
@property_settings
@given(ANYTHING | st.dictionaries(KEYS, SIMPLE, max_size=2))
def test_value_under_any_arrives_unchanged_or_is_refused_by_the_sender(style, value):
    assert_arrives_or_is_not_sent(value, Any, style)


@seed(2)
@property_settings
@given(st.data(), kinds())
def test_corrupt_term_raises_only_conversion_error(style, data, kind):
    term = to_term(data.draw(kind.values), kind.annotation, style=style)
    with suppress(ConversionError):
        from_term(corrupt(term, data.draw), kind.annotation, style=style)
