"""A value whose term would be too large is refused before that term is built."""

import itertools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import date
from pathlib import PurePath
from typing import Any

import numpy as np
import pytest

from barnacle_trio import etf, to_term
from barnacle_trio._conversion.api import converter_for, within_limits
from tests.conversion.values import Point, assert_arrives

LIMITS = etf.Limits(max_bytes=100_000, max_elements=10_000)


@dataclass
class Fork:
    left: "Fork | None"
    right: "Fork | None"


@dataclass
class Checked:
    texts: list[str]

    def __post_init__(self):
        pass


def doubled(levels, pair):
    value = None
    for _ in range(levels):
        value = pair(value, value)
    return value


def dump(value, annotation, limits=LIMITS, style="elixir"):
    return within_limits(limits, converter_for(annotation, style).dump, value)


TOO_LARGE = {
    "strings": (["x" * 1000] * 101, Any),
    "paths": ([PurePath("x" * 1000)] * 101, list[PurePath]),
    "lists": ([[[0] * 100] * 100] * 100, list[list[list[int]]]),
    "tuples": ([(1, 2, 3)] * 5000, list[tuple[int, int, int]]),
    "sets": ([{1, 2, 3}] * 5000, list[set[int]]),
    "dicts": ([{1: 2}] * 5000, list[dict[int, int]]),
    "records": ([Point(1, 2)] * 5000, list[Point]),
    "dates": ([date.min] * 5000, list[date]),
    "range": (range(10**15), Sequence[int]),
    "endless": (itertools.count(), Iterable[int]),
    "broadcast": (np.broadcast_to(1, (10**7, 10**7)), np.ndarray),
}


@pytest.mark.parametrize("name", TOO_LARGE)
@pytest.mark.parametrize("style", ["elixir", "gleam"])
def test_conversion_stops_at_the_limits(name, style):
    with pytest.raises(etf.EncodeError, match="term has more than"):
        dump(*TOO_LARGE[name], style=style)


@pytest.mark.parametrize(
    ("pair", "annotation"),
    [
        (lambda left, right: [left, right], Any),
        (lambda left, right: (left, right), Any),
        (lambda left, right: {1: left, 2: right}, Any),
        (Fork, Fork),
    ],
    ids=["list", "tuple", "dict", "record"],
)
def test_shared_parts_are_counted_without_converting_them_again(pair, annotation):
    with pytest.raises(etf.EncodeError, match="elements"):
        dump(doubled(60, pair), annotation, etf.Limits(max_elements=2**50))
    assert_arrives(doubled(11, pair), annotation)


@pytest.mark.parametrize(
    ("value", "annotation"),
    [
        ([{"a": (1, {2}, date.min)}, doubled(11, lambda *pair: list(pair))], Any),
        ([Checked(["x" * 1000] * 3)], list[Checked]),
    ],
    ids=["shared", "converted twice"],
)
def test_what_the_encoder_accepts_is_not_refused(value, annotation):
    def count(term):
        parts = [*term, *term.values()] if type(term) is dict else term
        return len(parts) + sum(map(count, parts)) if type(term) in (list, tuple, dict) else 0

    term = to_term(value, annotation)
    limits = etf.Limits(max_bytes=len(etf.encode(term)), max_elements=count(term))
    assert etf.encode(dump(value, annotation, limits), limits=limits) == etf.encode(term)


def test_to_term_has_no_limits_of_its_own():
    assert len(within_limits(LIMITS, to_term, ["x" * 1000] * 101)) == 101
