"""A map is refused if it has an omitted field under a misspelled key."""

from dataclasses import dataclass
from typing import TypedDict

import pytest

from barnacle_trio import Atom, ConversionError, from_term
from barnacle_trio._conversion.spelling import MAX_REMEMBERED_KEYS, KeyChecker
from barnacle_trio.etf import Map


@dataclass
class Bid:
    max_cents: int = 0
    user_ids: int = 0
    offset_x: int = 0
    shipping_line: int = 0
    subscribed: int = 0


class Filters(TypedDict, total=False):
    category_id: int


@pytest.mark.parametrize("key", ["maxCents", "MAX-CENTS", "max_cent", "max_centts", "max_cnets"])
@pytest.mark.parametrize("key_type", [Atom, str, str.encode])
def test_misspelled_key_is_refused(key, key_type):
    assert from_term({key_type(key): 5, "max_cents": 6}, Bid) == Bid(6)
    for term in ({key_type(key): 5}, Map([([], 1), (key_type(key), 5)])):
        with pytest.raises(ConversionError, match=f"Bid has no field '{key}': write max_cents"):
            from_term(term, Bid)


@pytest.mark.parametrize(
    "key", ["inserted_at", "user_id", "offset_y", "shipping_line2", "unsubscribed", 7, b"\xff"]
)
def test_wide_map_is_accepted(key):
    for _ in range(2):  # The second time, the key is remembered.
        assert from_term({key: 1, Atom("max_cents"): 5}, Bid) == Bid(5)


def test_struct_has_no_typos():
    struct = {Atom("__struct__"): Atom("Elixir.Bid")}
    assert from_term(struct | {Atom("max_cent"): 5}, Bid) == Bid()
    with pytest.raises(ConversionError, match="write max_cents"):
        from_term(struct | {Atom("maxCents"): 5}, Bid)


def test_typed_dict_may_gain_a_similar_key():
    assert from_term({Atom("category_ids"): [5]}, Filters) == {}
    with pytest.raises(ConversionError, match="write category_id"):
        from_term({Atom("categoryId"): 5}, Filters)


def test_remembered_keys_are_bounded():
    checker = KeyChecker("Bid", ["max_cents"], is_typed_dict=False)
    checker.check({"x" * 1000: 0} | {f"key{n}": 0 for n in range(2 * MAX_REMEMBERED_KEYS)}, ())
    assert len(checker._harmless_keys) == MAX_REMEMBERED_KEYS
    assert "x" * 1000 not in checker._harmless_keys
