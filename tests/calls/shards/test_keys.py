"""The declaration of shards, the types of keys, and the shard and the worker of each key."""

import pickle  # noqa: TID251 - this test makes its own data
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from enum import Enum
from itertools import count
from typing import Annotated, Any, Literal, NewType
from uuid import UUID

import pytest

from barnacle_trio import Atom, ConfigurationError, ConversionError, NodeName, Shards
from barnacle_trio._calls.shards.keys import SHARD_COUNT
from barnacle_trio._calls.shards.placement import place

TenantId = NewType("TenantId", str)
type Endless = tuple[Endless, ...]
ID = UUID("3f2a9c1e-0000-4000-8000-00000000abcd")


class Region(Enum):
    EU = 1


@dataclass(frozen=True)
class Room:
    name: str


def workers(number):
    return tuple(sorted(NodeName(f"worker{index}@host") for index in range(number)))


@pytest.mark.parametrize(
    ("key_type", "key", "shard"),
    [
        (str, "acme", 532),
        (TenantId, "acme", 532),
        (Annotated[str, "a tenant"], "acme", 532),
        (Literal["acme"], "acme", 532),
        (str, "größe", 687),
        (bytes, b"\xff", 201),
        (int, 7, 488),
        (int, -(2**70), 41),
        (UUID, ID, 900),
        (Atom, Atom("eu"), 586),
        (Region, Region.EU, 586),
        (tuple[str, int], ("acme", 7), 975),
        (tuple[int, ...], (1, 2, 3), 800),
    ],
)
def test_shard_of_a_key_never_changes(key_type, key, shard):
    assert Shards("any", key_type)._keys.shard_of(key) == shard


def test_worker_of_a_shard_never_changes():
    assert (
        "".join(worker[6] for worker in place("tenants", workers(5))[:20]) == "44040000102301322400"
    )


@pytest.mark.parametrize(
    ("key_type", "term", "key"),
    [(str, b"acme", "acme"), (str, Atom("acme"), "acme"), (UUID, str(ID).upper().encode(), ID)],
)
def test_each_term_for_a_key_has_the_shard_of_that_key(key_type, term, key):
    keys = Shards("any", key_type)._keys
    assert keys.locate(keys.load(term)) == keys.locate(key)


@pytest.mark.parametrize(
    "key_type",
    [
        *(float, bool, Decimal, datetime, Any, Room, list[str], frozenset[int], int | str),
        *(tuple, tuple[str, float], Literal[1, True], Endless),
    ],
    ids=str,
)
def test_type_whose_equal_keys_could_differ_is_refused(key_type):
    with pytest.raises(ConfigurationError, match="key_type must be str, bytes, int"):
        Shards("any", key_type)


@pytest.mark.parametrize(
    ("key_type", "key", "message"),
    [
        (str, 7, "expected str"),
        (int, True, "expected int"),
        (str, "x" * 1020, "at most 1024 bytes, got 1025"),
        (tuple[str, str], ("x" * 600, "y" * 600), "at most 1024 bytes"),
    ],
)
def test_key_of_wrong_type_or_size_is_refused(key_type, key, message):
    with pytest.raises(ConversionError, match=message):
        Shards("any", key_type)._keys.shard_of(key)


@pytest.mark.parametrize("name", [b"tenants", "", "x" * 201, "two\nlines"])
def test_invalid_name_is_refused(name):
    with pytest.raises(ConfigurationError, match="name must be a str of 1 to 200"):
        Shards(name, str)


def test_invalid_concurrency_is_refused():
    with pytest.raises(ConfigurationError, match="concurrency must be an integer >= 1, got 0"):
        Shards("tenants", str, concurrency=0)


def test_shards_survive_pickling():
    shards = Shards("rooms", tuple[str, int], concurrency=3)
    copy = pickle.loads(pickle.dumps(shards))  # noqa: S301

    assert copy == shards != Shards("rooms", tuple[str, int])
    assert repr(copy) == "Shards('rooms', tuple[str, int], concurrency=3)"
    assert copy._keys.shard_of(("a", 1)) == shards._keys.shard_of(("a", 1))


async def undecorated_async(key):
    yield key


def undecorated_plain(key):
    yield key


async def coroutine(key):
    return key


@pytest.mark.parametrize(
    ("open_key", "message"),
    [
        (undecorated_async, "@asynccontextmanager"),
        (coroutine, "@asynccontextmanager"),
        (undecorated_plain, "@contextmanager"),
        (lambda: None, "takes a key"),
        (None, "takes a key"),
    ],
)
def test_implement_refuses_what_is_no_context_manager(open_key, message):
    with pytest.raises(ConfigurationError, match=message):
        Shards("tenants", str).implement(open_key)


@pytest.mark.parametrize(
    ("keys", "error", "message"),
    [
        ("acme", ConfigurationError, "an iterable of keys"),
        (7, ConfigurationError, "an iterable of keys"),
        (lambda database: [], ConfigurationError, "must take no arguments"),
        (undecorated_async, ConfigurationError, "return a list"),
        (map(str, count()), ConfigurationError, "at most 200000 keys"),
        (["acme", 7], ConversionError, "expected str"),
    ],
)
def test_implement_refuses_invalid_keys(keys, error, message):
    with pytest.raises(error, match=message):
        Shards("tenants", str).implement(nullcontext, keys=keys)


@pytest.mark.parametrize(("number", "max_ratio"), [(3, 1.1), (10, 1.3), (100, 2.1)])
def test_workers_get_similar_shares(number, max_ratio):
    shares = Counter(place("tenants", workers(number)))
    assert len(shares) == number
    assert max(shares.values()) < max_ratio * SHARD_COUNT / number


def test_shards_move_only_to_a_new_worker():
    pairs = zip(place("tenants", workers(4)), place("tenants", workers(5)), strict=True)
    assert {after for before, after in pairs if before != after} == {"worker4@host"}
