"""The outermost kinds of term, which callers and workers compare."""

import math
from contextlib import suppress
from datetime import date
from decimal import Decimal
from itertools import product
from typing import Any, Literal
from uuid import UUID

import pydantic
import pytest

from barnacle_trio import Atom, ConversionError, Pid, from_term, to_term
from barnacle_trio._conversion.api import term_kinds
from tests.conversion.values import Point, State

SAMPLES = [
    *((None, None), (bool, True), (int, 1), (float, 1.0), (float, math.nan), (str, "a")),
    *((bytes, b"a"), (Atom, Atom("a")), (Atom, Atom("true")), (UUID, UUID(int=1))),
    *((State, State.OPEN), (Literal["a"], "a"), (Literal[1, None], 1), (int | None, None)),
    *((list[int], []), (tuple[int, ...], (1,)), (tuple[int], (1,)), (set[int], {1})),
    *((dict[str, int], {}), (Point, Point(1, 2)), (date, date.min), (Decimal, Decimal(1))),
    *((Pid, Pid(Atom("a@b"), 1, 2, 3)), (str | list[int], "a")),
]


@pytest.mark.parametrize(
    ("annotation", "sent", "accepted"),
    [
        (int, {"integer"}, {"integer"}),
        (str, {"binary"}, {"binary", "atom"}),
        (Point | None, {"map", "atom"}, {"map", "atom"}),
        (dict[str, Any] | int, {"map", "integer"}, {"map", "list", "integer"}),
        (Any, None, None),
        (Any | None, None, None),
        (pydantic.RootModel[Any], None, None),
    ],
)
def test_kinds(annotation, sent, accepted):
    assert term_kinds(annotation) == (sent, accepted)


def test_disjoint_kinds_never_convert():
    sides = list(product(SAMPLES, ["elixir", "gleam"]))
    for ((sender, value), style), ((receiver, _), receiver_style) in product(sides, sides):
        with suppress(ConversionError):
            from_term(to_term(value, sender, style=style), receiver, style=receiver_style)
            assert term_kinds(sender, style)[0] & term_kinds(receiver, receiver_style)[1]
