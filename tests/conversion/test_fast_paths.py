"""Columns of scalars, and the compiled loops, behave like the plain Python loops."""

import enum
import math
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated, TypedDict

import attrs
import pydantic
import pytest
from annotated_types import Gt, MinLen

from barnacle_trio import Atom, ConversionError, from_term, to_term
from barnacle_trio._conversion import columns, registry
from barnacle_trio._conversion.api import converter_for, within_limits
from barnacle_trio.etf import EncodeError, Limits
from tests.conversion.values import (
    Order,
    Pair,
    Point,
    atom_map,
    dump_error,
    load_error,
    use_python_loops,
)

LENGTH = columns.MIN_COLUMN_LENGTH


@dataclass
class Row:
    id: int
    name: str
    price: float
    active: bool = True


@dataclass
class SpecialRow(Row):
    pass


@dataclass
class Reordered:
    first: int = field(kw_only=True)
    second: int
    derived: int = field(init=False, default=0)


@dataclass
class Normalized:
    name: str

    def __post_init__(self):
        self.name += "!"


@dataclass
class KeywordsOnly:
    number: int

    def __new__(cls, **_fields):
        return super().__new__(cls)


@dataclass
class Positive:
    number: int
    secret: str = "hunter2"

    def __post_init__(self):
        if self.number < 0:
            raise ValueError(f"{self.number} is negative, and the secret is {self.secret}")


@dataclass
class Nullable:
    name: str = None
    price: float | None = None


@attrs.define
class Checked:
    number: int = attrs.field(validator=attrs.validators.gt(0))


class Model(pydantic.BaseModel, extra="allow"):
    id: int = pydantic.Field(gt=0)
    name: str = "default"


class Color(enum.Enum):
    RED = 1
    NIL = 2


@dataclass
class Nested:
    rows: list[Row]
    counts: dict[str, float]
    note: str | None = None
    row: Row | None = None


class Options(TypedDict, total=False):
    id: int
    name: str


ROW = Row(1, "é", 0.5)
ODD_SCALARS = [0, -1, True, 2**60 + 1, -0.0, math.nan, -math.inf, "x" * 99, "\ud800", b"\xff", None]
ODD_TERMS = [*ODD_SCALARS, Atom("nan"), b"text", [], {}]

# An annotation, a usual value, and values of which one is put among the usual ones.
CASES = [
    (int, 1, ODD_SCALARS),
    (float, 0.5, ODD_SCALARS),
    (str, "é", ODD_SCALARS),
    (int | None, 1, ODD_SCALARS),
    (Annotated[int, Gt(0)], 1, ODD_SCALARS),
    (Annotated[float, Gt(0)], 0.5, ODD_SCALARS),
    (Row, ROW, [None, SpecialRow(1, "a", 0.5), Row.__new__(Row)]),
    *((Row, ROW, [Row(**vars(ROW) | {name: odd}) for odd in ODD_SCALARS]) for name in vars(ROW)),
    (Reordered, Reordered(2, first=1), []),
    (KeywordsOnly, KeywordsOnly(number=1), []),
    (Positive, Positive(1), []),
    (Nullable, Nullable(), [Nullable(odd, odd) for odd in ODD_SCALARS]),
    (Checked, Checked(1), []),
    (Point, Point(1, 2), []),
    (Pair, Pair(1), [(1, "a")]),
    (Order, Order(1), [Order(1, [None])]),
    (Model, Model(id=1), [Model(id=1, other=2)]),
    (str | None, "é", ODD_SCALARS),
    (float | None, 0.5, ODD_SCALARS),
    (Atom | None, Atom("a"), [None, Atom("nil")]),
    (Annotated[str | None, MinLen(1)], "é", [None, ""]),
    (Color, Color.RED, [Color.NIL, 1]),
    (list[str], ["é"], [[], ("a",), "a", *(["a", odd] for odd in ODD_SCALARS)]),
    (tuple[str, ...], ("é",), [(), ["a"], *(("a", odd) for odd in ODD_SCALARS)]),
    (Sequence[int], [1], [(1,), range(2), b"a"]),
    (dict[str, float], {"é": 0.5}, [{}, *({"a": 0.5, odd: 0.5} for odd in ODD_SCALARS)]),
    (dict[str, float], {"é": 0.5}, [{"a": 0.5, "b": odd} for odd in ODD_SCALARS]),
    (dict[Annotated[str, MinLen(1)], int], {"a": 1}, [{"": 1}]),
    (Nested, Nested([ROW], {"a": 0.5}, "a", ROW), [Nested([ROW, Row(1, 2, 3)], {})]),
    (Options, {"id": 1, "name": "a"}, [{}, {"id": 1, "name": "a", "other": 2}]),
]


def outcome(convert, items, annotation):
    try:
        return repr(convert(items, list[annotation]))
    except ConversionError as error:
        return str(error)


PYTHON_CONVERSIONS = {}


def assert_same_as_one_by_one(monkeypatch, convert, usual, odd, annotation):
    items = [*[usual] * LENGTH, odd, usual]
    fast = outcome(convert, items, annotation)
    with monkeypatch.context() as patch:
        patch.setattr(columns, "MIN_COLUMN_LENGTH", math.inf)
        patch.setattr(registry, "_cache", PYTHON_CONVERSIONS)
        use_python_loops(patch)
        assert fast == outcome(convert, items, annotation)


@pytest.mark.parametrize(("annotation", "usual", "odd_values"), CASES)
def test_values(monkeypatch, annotation, usual, odd_values):
    for odd in (usual, *odd_values):
        assert_same_as_one_by_one(monkeypatch, to_term, usual, odd, annotation)


@pytest.mark.parametrize(("annotation", "value"), [case[:2] for case in CASES])
def test_terms(monkeypatch, annotation, value):
    usual = to_term(value, annotation)
    odd_terms = [usual, *ODD_TERMS]
    if type(usual) is dict:
        odd_terms.append(usual | atom_map(unknown=1))
        odd_terms.append(dict(reversed(usual.items())))
        odd_terms.append({str(key).encode(): item for key, item in usual.items()})
        odd_terms += [usual | {odd: 0.5} for odd in (b"\xff", "é", "é".encode(), 1)]
        odd_terms += [{k: v for k, v in usual.items() if k is not key} for key in usual]
        odd_terms += [usual | {key: odd} for key in usual for odd in ODD_TERMS]

    for odd in odd_terms:
        assert_same_as_one_by_one(monkeypatch, from_term, usual, odd, annotation)


def test_own_model_validate_is_called():
    class Strict(Model):
        @classmethod
        def model_validate(cls, *_args, **_kwargs):
            raise ValueError("refused")

    assert "refused" in load_error([atom_map(id=1, name=b"a")] * LENGTH, list[Strict])


def test_term_is_a_new_list():
    values = [1] * LENGTH
    assert to_term(values, list[int]) is not values


def test_checks_around_a_record_still_apply():
    assert "would change" in dump_error([Normalized("a")] * LENGTH, list[Normalized])

    def refuse(_point):
        raise ValueError("refused")

    annotation = list[Annotated[Point, pydantic.AfterValidator(refuse)]]
    assert "refused" in load_error([atom_map(x=1, y=2)] * LENGTH, annotation)


@pytest.mark.parametrize("limits", [Limits(max_elements=500), Limits(max_bytes=5000)])
def test_limits_stop_the_conversion(limits):
    with pytest.raises(EncodeError):
        within_limits(limits, converter_for(list[Row]).dump, [Row(1, "x" * 99, 0.5)] * 100)


@pytest.mark.parametrize("count", [LENGTH, 700])
def test_list_of_records_spends_exactly_its_elements(count):
    dump = converter_for(list[Options]).dump
    values = [{"id": 1, "name": "a"}, {"id": 1}] * count
    elements = count * (2 + 4 + 2)

    assert len(within_limits(Limits(max_elements=elements), dump, values)) == len(values)
    with pytest.raises(EncodeError):
        within_limits(Limits(max_elements=elements - 1), dump, values)


def test_nested_containers_spend_exactly_their_elements():
    dump = converter_for(dict[str, list[Nested]]).dump
    value = {"a": [Nested([ROW] * 3, {"a": 0.5}, row=ROW)] * 100}
    elements = 2 + 100 * (1 + 8 + 3 * (1 + 8) + 2 + 8)

    assert within_limits(Limits(max_elements=elements), dump, value)
    with pytest.raises(EncodeError):
        within_limits(Limits(max_elements=elements - 1), dump, value)


def test_shared_lists_stop_at_the_limit():
    class Unreached(list):
        def __iter__(self):
            pytest.fail("the conversion went on after the limit")

    value = [*[[0] * 1000] * 1000, Unreached()]
    dump = converter_for(list[Sequence[int]]).dump
    with pytest.raises(EncodeError):
        within_limits(Limits(max_elements=100_000), dump, value)


def test_limit_is_reported_before_a_later_invalid_item():
    with pytest.raises(EncodeError):
        within_limits(Limits(max_elements=5), converter_for(list[Row]).dump, [ROW, None])


def test_loading_a_long_list_lets_other_threads_run():
    """A thread can release the GIL only in Python code, which a `TypedDict` does not need."""
    load = converter_for(list[list[Options]]).load
    terms = [[atom_map(id=1, name=b"a")]] * 10_000
    events = []
    previous = sys.getprofile()
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        load(terms)
    finally:
        sys.setprofile(previous)
    assert events.count("call") > 20


def test_field_that_a_model_computes_on_demand_is_sent():
    class Lazy(pydantic.BaseModel):
        id: int = 0

        def __getattr__(self, name):
            return 7 if name == "id" else super().__getattr__(name)

    lazy = Lazy()
    del lazy.id
    assert to_term(lazy, Lazy) == atom_map(id=7)


DEEP_RECORDS = """
import os, sys, threading
from dataclasses import dataclass
from barnacle_trio import from_term, to_term

@dataclass
class Link:
    next: "{annotation}"

def convert():
    link = Link({empty})
    for _ in range(2000):
        link = Link({wrapped})
    term = to_term(link, Link)
    copy = from_term(term, Link)
    print(type(copy).__name__, flush=True)
    os._exit(0)  # Python 3.13 itself needs a larger stack to free these values.

to_term(Link({empty}), Link)
sys.setrecursionlimit(100_000)
threading.stack_size(256 * 1024)
threading.Thread(target=convert).start()
"""


@pytest.mark.parametrize(
    ("annotation", "empty", "wrapped"),
    [
        ("Link | None", "None", "link"),
        ("list[Link]", "[]", "[link]"),
        ("dict[str, Link]", "{}", "{'a': link}"),
    ],
)
def test_deeply_nested_records_fit_into_a_small_stack(annotation, empty, wrapped):
    program = DEEP_RECORDS.format(annotation=annotation, empty=empty, wrapped=wrapped)
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (result.returncode, result.stdout) == (0, "Link\n"), result.stderr
