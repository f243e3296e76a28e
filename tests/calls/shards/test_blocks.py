"""What a key's block costs, and how one that misbehaves is contained and reported."""

import decimal
from contextlib import asynccontextmanager
from hashlib import sha256
from unittest.mock import patch
from uuid import UUID

import pytest
import trio

from barnacle_trio import Atom, OpenKeys, RemoteError, remote
from barnacle_trio._calls.shards.keys import describe_key
from barnacle_trio._calls.shards.open_keys import IDLE_TIMEOUT
from tests.calls.shards.owners import TENANTS, A, B, Journal, cheap_shards, open_mesh, snapshot
from tests.calls.shards.test_open_keys import work
from tests.status.test_ownership import text_of

__all__ = ["cheap_shards"]
pytestmark = pytest.mark.usefixtures("cheap_shards")

SECRET = "sk_live_4eC39HqLyjWDarjtT1zdp7dc"


def count_tasks(task=None):
    nurseries = (task or trio.lowlevel.current_root_task()).child_nurseries
    return 1 + sum(count_tasks(child) for nursery in nurseries for child in nursery.child_tasks)


async def test_open_key_has_one_task_and_its_shard_another(autojump_clock):
    listed = []

    async def list_keys():
        return listed

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, TENANTS.implement(Journal().block, keys=list_keys))
        await trio.sleep(1)
        before = count_tasks()
        listed += map(str, range(100))
        await trio.sleep(6)
        assert count_tasks() - before == pytest.approx(100 + snapshot(a).owned, abs=5)


async def test_blocks_do_not_share_the_decimal_context(autojump_clock):
    @asynccontextmanager
    async def open_key(key):
        found = decimal.getcontext().prec
        decimal.getcontext().prec = 3
        yield found

    states = TENANTS.implement(open_key, keys=["one", "two"])
    with decimal.localcontext(prec=9):
        async with open_mesh(A) as (nursery, a):
            await nursery.start(a.serve, states)
            await trio.sleep(1)
            assert list(states.values()) == [9, 9]


@pytest.mark.parametrize("ending", ["cordon", "loss", "cancellation"])
async def test_block_that_leaks_a_nursery_harms_no_other_key(autojump_clock, ending):
    journal = Journal()
    shard_of = TENANTS._keys.shard_of
    neighbour = next(key for key in map(str, range(999)) if shard_of(key) == shard_of("leaky"))

    @asynccontextmanager
    async def open_key(key):
        if key == "leaky":
            await trio.open_nursery().__aenter__()
        async with journal.block(key):
            yield

    async with open_mesh(A, B) as (nursery, a, _peer):
        await nursery.start(a.serve, TENANTS.implement(open_key, keys=[neighbour]), work)
        task_counts = set()
        for _ in range(3):
            await a.run(work, "leaky")
            await trio.sleep(IDLE_TIMEOUT + 1)
            task_counts.add(count_tasks())
        assert len(task_counts) == 1
        assert [step for step, key, _node in journal if key == neighbour] == ["enter"]

        if ending == "cordon":
            await a.cordon()
            await a.uncordon()
        elif ending == "loss":
            a._runtime.cluster.check(frozen_for=60)
            await trio.sleep(1)
        assert await a.run(work, "leaky") == "leaky"


async def test_hanging_entry_shows_in_the_status_and_is_tried_again(autojump_clock):
    delays = [0, 10_000]

    @asynccontextmanager
    async def open_key(key):
        await trio.sleep(delays.pop())
        yield

    async def expect_failure(node):
        with pytest.raises(RemoteError, match="did not reach its `yield` within 300 s"):
            await node.run(work.options(timeout=1000), "acme")

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, TENANTS.implement(open_key), work)
        async with trio.open_nursery() as calls:
            calls.start_soon(expect_failure, a)
            await trio.sleep(40)
            assert "a key does not open" in a.status().headline.text.lower()
            assert "tenants: 'acme' has been opening for" in text_of(a)

        assert await a.run(work, "acme", 400) == "acme"  # The limit ends with the entry.
        assert a.status().shards[0].opening == ()


async def test_length_under_a_pin_copies_no_keys(autojump_clock):
    states = TENANTS.implement(Journal().block, keys=map(str, range(50)))

    @remote(covers=TENANTS, name="count")
    async def count() -> int:
        return len(states)

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, states, count, work)
        await a.run(work, "idle")
        with patch.object(OpenKeys, "_snapshot", side_effect=AssertionError):
            assert await a.run_all(count) == {A: 51}
            await trio.sleep(IDLE_TIMEOUT + 1)
            assert await a.run_all(count) == {A: 50}


async def test_secret_key_is_in_no_log_or_status(autojump_clock, caplog):
    @asynccontextmanager
    async def open_key(key):
        await trio.sleep(5)
        yield
        raise OSError("cannot save")

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, TENANTS.implement(open_key, keys=[SECRET]))
        await trio.sleep(4)
        texts = [text_of(a)]
        await trio.sleep(4)
        await a.cordon()
        texts += (repr(snapshot(a)), text_of(a), caplog.text)

    for text in texts:
        assert f"'sk_live_'...#{sha256(SECRET.encode()).hexdigest()[:6]}" in text
        assert SECRET[:9] not in text


@pytest.mark.parametrize(
    ("key", "text"),
    [
        ("acme", "'acme'"),
        (("acme", 7), "('acme', 7)"),
        ((1, b"0123456789abcdef"), "(1, b'0123'...#9f9f51)"),
        (Atom("0123456789abcdef"), "'0123'...#9f9f51"),
        (4111111111111111, "'4111'...#9bbef1"),
        (UUID(int=0), "'00000000-'...#12b937"),
    ],
)
def test_only_the_start_of_a_long_key_is_shown(key, text):
    assert describe_key(key) == text
