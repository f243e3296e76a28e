"""Sample types and assertions for the tests of the conversion."""

import enum
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, NamedTuple

import pytest

from barnacle_trio import ConfigurationError, ConversionError, etf, from_term, to_term
from barnacle_trio.etf import _speed


class State(enum.Enum):
    OPEN = 1
    PAID_IN_FULL = 2


@dataclass(frozen=True)
class Point:
    x: int
    y: int


class Pair(NamedTuple):
    number: int
    text: str = "default"


@dataclass
class Line:
    item: str
    price: Decimal


@dataclass
class Order:
    id: int
    lines: list[Line] = field(default_factory=list)
    state: State = State.OPEN


class OutOfStock(Exception):
    def __init__(self, item: str, left: int = 0):
        super().__init__(f"{left} of {item} left")
        self.item = item
        self.left = left


def atom_map(**fields):
    return {etf.Atom(name): value for name, value in fields.items()}


def struct(name, **fields):
    return atom_map(__struct__=etf.Atom(f"Elixir.{name}"), **fields)


def round_trip(value, annotation=Any, style="elixir"):
    term = etf.decode(etf.encode(to_term(value, annotation, style=style)))
    return from_term(term, annotation, style=style)


def assert_arrives(value, annotation=Any, style="elixir"):
    # Unlike `==`, `repr` tells 1 from True and 0.0 from -0.0, and finds NaN equal to itself.
    received = round_trip(value, annotation, style)
    assert type(received) is type(value)
    assert repr(received) == repr(value)


def dump_error(value, annotation=Any, style="elixir"):
    with pytest.raises(ConversionError) as caught:
        to_term(value, annotation, style=style)
    return str(caught.value)


def load_error(term, annotation=Any, style="elixir"):
    with pytest.raises(ConversionError) as caught:
        from_term(term, annotation, style=style)
    return str(caught.value)


def annotation_error(annotation, style="elixir"):
    with pytest.raises(ConfigurationError) as caught:
        to_term(None, annotation, style=style)
    return str(caught.value)


def use_python_loops(monkeypatch):
    """Create conversions without the compiled loops. The registry's cache must be replaced too."""
    records = ("record_dumper", "record_loader", "named_record_converter")
    for name in (*records, "sequence_converter", "text_dict_converter"):
        monkeypatch.setattr(_speed, name, lambda convert, *_: convert)
