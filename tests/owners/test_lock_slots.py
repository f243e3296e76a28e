"""Tests of many concurrent locks on one node."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio._calls.shards.keys import SHARD_COUNT
from barnacle_trio._owners.rules import limits
from barnacle_trio._owners.rules.claims import Claims
from barnacle_trio._owners.rules.inputs import Operation
from barnacle_trio._owners.rules.limits import REPLY_TIMEOUT
from tests.support.memory_pairs import A, B

SLOTS = 5
CAPACITY = 20


@pytest.fixture
async def pair(network, monkeypatch):
    """A member with small limits, and a peer that it never declares down."""
    monkeypatch.setattr(limits, "MAX_CONCURRENT_ATTEMPTS", SLOTS)
    monkeypatch.setattr(limits, "MAX_HELD_LOCKS", CAPACITY)
    monkeypatch.setattr(limits, "MAX_GRANTS_PER_NODE", CAPACITY + SLOTS + 1)
    async with (
        network.open_node(A, member=True, failure_timeout=600, net_ticktime=600) as a,
        network.open_node(B, failure_timeout=600, net_ticktime=600) as b,
    ):
        await a.connect(B)
        await trio.sleep(1)  # The member learns that its peer stores no names.
        yield a, b


@pytest.fixture
def attempts(monkeypatch):
    """The keys of the locks that were requested, once for each attempt."""
    keys = []
    send = Claims._send

    def record(self, peer, operation, claim):
        if operation is Operation.REQUEST:
            keys.append(claim.key)
        send(self, peer, operation, claim)

    monkeypatch.setattr(Claims, "_send", record)
    return keys


async def hold(node, name, results, seconds=0, wait=True):
    async with node.lock(name, wait=wait) as held:
        results.append(held)
        await trio.sleep(seconds)


def test_limit_of_peers_leaves_capacity_for_single_attempts_and_names():
    shards = limits.MAX_SHARD_SETS * SHARD_COUNT
    needed = limits.MAX_HELD_LOCKS + shards + limits.MAX_CONCURRENT_ATTEMPTS
    assert needed < limits.MAX_GRANTS_PER_NODE


async def test_taking_a_lock_does_not_visit_the_other_locks(
    autojump_clock, a, nursery, monkeypatch
):
    class WatchedKey(bytes):
        __hash__ = bytes.__hash__

        def __eq__(self, other):
            pytest.fail("the key of another lock was compared")

    nursery.start_soon(hold, a, "other", [], 60)
    await wait_all_tasks_blocked()
    [claim] = a._runtime.cluster.driver.machine.claims
    async with a.lock("outer"):
        with monkeypatch.context() as patch:
            patch.setattr(claim, "key", WatchedKey(claim.key))
            async with a.lock("inner") as held:
                assert held


@pytest.mark.parametrize("wait", [True, False])
async def test_attempts_in_flight_are_bounded(autojump_clock, a, network, attempts, wait):
    results = []
    network.cut(A, B)
    async with trio.open_nursery() as nursery:
        for name in range(100):
            nursery.start_soon(hold, a, name, results, 0, wait)
        await trio.sleep(1)
        assert len(attempts) == SLOTS
        network.heal(A, B)

    assert results == [True] * 100
    assert len(attempts) == 100


async def test_frozen_peer_delays_neither_names_nor_single_attempts_further(
    autojump_clock, a, network, nursery
):
    network.cut(A, B)
    for name in range(4 * SLOTS):
        nursery.start_soon(hold, a, ("waiting", name), [])
    await trio.sleep(1)

    results = []
    with trio.fail_after(REPLY_TIMEOUT + 1):
        async with trio.open_nursery() as single, a.open_mailbox() as mailbox:
            for name in range(4 * SLOTS):
                single.start_soon(hold, a, ("single", name), results, 0, False)
            await wait_all_tasks_blocked()
            with trio.fail_after(1):
                assert await a.register_name("service", mailbox.pid)
    assert results == [False] * (4 * SLOTS)

    network.heal(A, B)
    async with a.lock("later", wait=False) as held:
        assert held


async def test_locks_beyond_the_capacity_wait_without_retries(autojump_clock, a, attempts, caplog):
    results = []
    async with trio.open_nursery() as nursery:
        for name in range(3 * CAPACITY):
            nursery.start_soon(hold, a, name, results, 60)
        await trio.sleep(30)
        assert len(results) == len(attempts) == CAPACITY

        with trio.fail_after(1):
            async with a.lock("single", wait=False) as held, a.open_mailbox() as mailbox:
                assert held
                assert await a.register_name("service", mailbox.pid)

    assert results == [True] * (3 * CAPACITY)
    assert f"holds {CAPACITY} locks, so further locks wait" in caplog.text


async def test_contended_locks_keep_no_slot(autojump_clock, a, b, nursery):
    for name in range(CAPACITY):
        nursery.start_soon(hold, b, name, [], 600)
    await trio.sleep(1)
    a._runtime.cluster.driver.machine.claims._is_taken_here = lambda _claim: False  # as if hidden
    for name in range(CAPACITY):
        nursery.start_soon(hold, a, name, [])
    await trio.sleep(1)

    with trio.fail_after(1):
        await hold(a, "free", [])


async def test_cancelled_attempts_free_their_slots(autojump_clock, a, network):
    network.cut(A, B)
    for _ in range(CAPACITY):
        with trio.move_on_after(1):
            async with trio.open_nursery() as nursery:
                for name in range(2 * SLOTS):
                    nursery.start_soon(hold, a, name, [])
    network.heal(A, B)

    results = []
    with trio.fail_after(61):
        async with trio.open_nursery() as nursery:
            for name in range(CAPACITY):
                nursery.start_soon(hold, a, name, results, 60)
    assert results == [True] * CAPACITY
