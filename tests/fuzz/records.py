"""Compare the compiled conversion of records, with its direct path, with the Python loops."""

import enum
import math
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import cache
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import pydantic
import pytest

from barnacle_trio._conversion import registry
from barnacle_trio._conversion.api import ConversionError, converter_for, within_limits
from barnacle_trio.etf import Atom, DecodeError, EncodeError, Limits, Map, encode
from barnacle_trio.etf._decode import decode_with_layout
from tests.conversion.values import use_python_loops

constructed = []  # The calls of user code, which both paths must make equally often.


class Status(enum.Enum):
    OPEN = 1
    PAID = 2
    TRUE = 3  # Its term is not an `Atom`.


@dataclass(frozen=True, slots=True)
class Tag:
    name: str
    weight: float | None = None


@dataclass
class Row:
    id: int
    name: str
    active: bool
    blob: bytes
    tags: tuple[Tag, ...]
    tag: Tag | None = None
    counts: dict[str, int] = field(default_factory=dict)
    dry_run = False


class Event(NamedTuple):
    id: UUID | None
    status: Status
    kind: Literal["a", 1, True]
    created: datetime
    due: date | None
    at: time
    lasts: timedelta
    price: Decimal


class Options(TypedDict, total=False):
    id: int
    names: list[str]


class Inner(pydantic.BaseModel):
    count: int = pydantic.Field(0, ge=1)  # The default is not a valid input.


class Model(pydantic.BaseModel, extra="allow"):
    id: Annotated[int, pydantic.Field(ge=0)]
    inner: Inner
    status: Status = Status.OPEN
    names: list[str] = []


@dataclass
class Logged:
    id: int
    name: str = field(default_factory=lambda: constructed.append("default") or "a")

    def __post_init__(self):
        constructed.append(self.id)
        if self.id == -1:
            raise ValueError("refused")


@dataclass
class Outer:
    logged: Logged
    id: int


@dataclass
class Page:
    rows: list[Row]
    anything: Any
    more: list[Tag | None] | None


@attrs.frozen
class Point:
    x: int
    y: int


# The compiled loops keep up to twelve fields on the stack.
Twelve = make_dataclass("Twelve", [(f"field_{index}_name", int) for index in range(12)])
Thirteen = make_dataclass("Thirteen", [("point", Point)], bases=(Twelve,))


_MOMENT = datetime(2027, 10, 31, 2, 30, 1, 999, UTC)
_TAG = Tag("é", 0.5)
_ROW = Row(300, "x" * 70, True, b"\xff", (_TAG, Tag("")), _TAG, {"a": 2**40, "b": -1})
_EVENT = Event(
    UUID(int=7**45), Status.PAID, "a", _MOMENT, date.max, time(1), timedelta(1), Decimal("-1.50")
)
_OTHER_EVENT = _EVENT._replace(id=None, kind=1, created=_MOMENT.replace(tzinfo=None), due=None)
_MODELS = [Model(id=1, inner=Inner()), Model(id=2, inner={"count": 1}, status=2, names=["a"])]

EXAMPLES = [
    (list[Row], [_ROW, Row(0, "", False, b"", ())] * 5),
    (tuple[Event, ...], (_EVENT, _OTHER_EVENT) * 5),
    (list[Options] | None, [{"id": 1, "names": ["a"]}] * 10),
    (list[Model], _MODELS * 5),
    (list[Logged], [Logged(number, "a") for number in range(10)]),
    (list[Outer], [Outer(Logged(number, "a"), 1) for number in range(10)]),
    (Page, Page([Row(0, "", False, b"", ())] * 9 + [_ROW], 1, [_TAG, None] * 5)),
    (list[Twelve], [Twelve(*range(250, 262))] * 10),
    (list[Thirteen], [Thirteen(*range(12), Point(1, 2))] * 10),
]
LIMITS = [
    Limits(),
    *(Limits(max_elements=count) for count in range(20, 900, 11)),
    *(Limits(max_bytes=size) for size in range(100, 7000, 190)),
    *(Limits(max_depth=depth) for depth in (1, 2, 3, 4, 5, 17, 18)),
    Limits(max_bignum_bytes=4),
]
ODD_ITEMS = [
    *(None, True, 0, -1, 1, 61, 2**70, 1.0, math.nan, "a", "\ud800", "x" * 5000),
    *(b"a", b"\xff", bytes(600), bytes(70_000), Atom("a"), Atom("paid"), Atom("nan")),
    *([], [1], (), (1, 6), (True, 6), {}, {1: 1}, {"a": None}, Map([([], 1)]), b"\1", b"\0\1\1\1"),
    *(Status.TRUE, _TAG, UUID(int=0), b"%032d----" % 0, str(_EVENT.id).upper()),
    *(b"0000000%b-0000-0000-0000-000000000000" % digit for digit in (b"_", b":", b"A", b"g")),
    *map(Decimal, ("NaN", "-0", "0.000", "1E+3", "1E-7", "0.000001", "9" * 18, "9" * 30)),
    *(date.min, time(1, fold=1), time(1, tzinfo=UTC)),
    *(_MOMENT.replace(tzinfo=None, fold=1), _MOMENT.replace(tzinfo=timezone(timedelta(hours=1)))),
    *(_MOMENT.replace(tzinfo=ZoneInfo(name), fold=1) for name in ("UTC", "Europe/Oslo")),
]
_REMOVE, _APPEND, _PREPEND, _REVERSE = range(len(ODD_ITEMS), len(ODD_ITEMS) + 4)
CHANGES = range(_REVERSE + 1)


@cache
def converters(index, names_classes):
    """Return the converter of an example as a node has it, and the one without compiled code."""
    options = {"for_python": True, "names_classes": names_classes}
    annotation = EXAMPLES[index][0]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(registry, "_cache", {})
        use_python_loops(patch)
        reference = converter_for(annotation, **options)
    return converter_for(annotation, packs=True, **options), reference


def one_input(data):
    """Convert an example with one change, and then load the bytes after the first six.

    Those select the example, its form and the limits, and the position and the kind of the change.
    """
    if len(data) < 6:
        return
    pair = converters(data[0] % len(EXAMPLES), data[1] % 4 == 1)
    limits = LIMITS[data[2] if data[2] < len(LIMITS) and data[1] & 4 else 0]
    value = EXAMPLES[data[0] % len(EXAMPLES)][1]
    change = int.from_bytes(data[3:5]), data[5] % len(CHANGES)

    compare_dumps(pair, changed(value, *change), limits)
    try:
        wire = encode(changed(pair[1].dump(value), *change))
    except EncodeError:
        pass
    else:
        compare_loads(pair, wire, limits)
    compare_loads(pair, data[6:], limits)


def seeds():
    return [
        bytes([index, form, 50, 0, 99, 1]) + encode(converters(index, form == 1)[1].dump(value))
        for index, (_annotation, value) in enumerate(EXAMPLES)
        for form in (0, 1, 4)
    ]


def compare_dumps(pair, value, limits):
    def send(converter):
        return encode(within_limits(limits, converter.dump, value), limits=limits)

    fast, slow = (_outcome(send, converter) for converter in pair)
    assert fast == slow, (fast, slow)


def compare_loads(pair, wire, limits):
    def receive(converter):
        value = converter.load(decode_with_layout(wire, limits, converter.layout))
        return repr(value), [
            item.model_fields_set for _, _, item in _positions(value) if _is_model(item)
        ]

    fast, slow = (_outcome(receive, converter) for converter in pair)
    assert fast == slow, (fast, slow)


def _outcome(function, converter):
    constructed.clear()
    try:
        result = function(converter)
    except EncodeError as error:  # The compiled loops may notice the limit some records later.
        return str(error)
    except (ConversionError, DecodeError) as error:
        result = type(error), str(error)
    return result, constructed.copy()


def _is_model(value):
    return isinstance(value, pydantic.BaseModel)


def _entries(value):
    """Return the keys and items of a container or a record."""
    if isinstance(value, list | tuple):
        return list(enumerate(value))
    if type(value) is dict:
        return list(value.items())
    names = getattr(type(value), "__dataclass_fields__", vars(value) if _is_model(value) else ())
    return [(name, getattr(value, name)) for name in names]


def _positions(value, path=()):
    """Yield the path of each container within a value, with each of its keys and items."""
    for key, item in _entries(value):
        yield path, key, item
        yield from _positions(item, (*path, key))


def count_positions(value):
    return len(list(_positions(value)))


def changed(value, position, change):
    """Return a copy of a value or a term, with one of the `CHANGES` at one position."""
    positions = list(_positions(value))
    path, key, _item = positions[position % len(positions)]
    return _changed_at(value, (*path, key), change)


def _changed_at(value, path, change):
    entries = dict(_entries(value))
    if len(path) > 1:
        entries[path[0]] = _changed_at(entries[path[0]], path[1:], change)
    elif change == _REMOVE:
        del entries[path[0]]
    elif change in (_APPEND, _PREPEND):
        other = {Atom("other") if type(value) is dict else "dry_run": 1}
        entries = entries | other if change == _APPEND else other | entries
    elif change == _REVERSE:
        entries = dict(reversed(entries.items()))
    else:
        entries[path[0]] = ODD_ITEMS[change]

    if type(value) is dict:
        return entries
    if isinstance(value, list | tuple):
        items = list(entries.values())
        if hasattr(value, "_make") and len(items) == len(value):
            return value._make(items)
        return items if type(value) is list else tuple(items)
    if _is_model(value):
        return value.model_copy(
            update={key: entries[key] for key in (path[0], "dry_run") if key in entries}
        )
    record = object.__new__(type(value))
    for name, item in entries.items():
        if hasattr(type(value), name) or hasattr(value, name):
            object.__setattr__(record, name, item)
    return record
