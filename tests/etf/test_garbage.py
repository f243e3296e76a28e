"""The compiled codec hides maps of atoms and scalars from the garbage collector."""

import gc
import sys
import weakref
from dataclasses import dataclass
from typing import Any

import pytest

from barnacle_trio import Atom, to_term
from barnacle_trio.etf import decode, encode
from barnacle_trio.etf._speed import COMPILED

KEY = Atom("item")


@dataclass
class Box:
    item: Any


MAKE_MAPS = pytest.mark.parametrize(
    "make_map",
    [lambda item: decode(encode({KEY: item})), lambda item: to_term(Box(item), Box)],
    ids=["decoded", "record"],
)


@MAKE_MAPS
def test_map_of_scalars_is_untracked_where_python_allows_it(make_map):
    is_untracked = COMPILED and not gc.is_tracked(make_map(1))
    assert is_untracked == (COMPILED and sys.version_info < (3, 14))


@MAKE_MAPS
@pytest.mark.parametrize(
    ("item", "add"),
    [
        (1, lambda term, box: term.__setitem__(KEY, box)),
        (1, lambda term, box: term.update(other=box)),
        ([1], lambda term, box: term[KEY].append(box)),
        ({1: 1}, lambda term, box: term[KEY].update(other=box)),
    ],
    ids=["replaced", "added", "inner list", "inner map"],
)
def test_cycle_through_a_map_is_collected(make_map, item, add):
    box = Box(make_map(item))
    add(box.item, box)
    reference = weakref.ref(box)
    del box
    gc.collect()
    assert reference() is None
