"""The blocks of listed keys in a simulated cluster with faults."""

from contextlib import asynccontextmanager

import pytest
import trio

from barnacle_trio import current_node, remote
from tests.calls.shards.owners import TENANTS, cheap_shards
from tests.lab.simulation import open_simulation

__all__ = ["cheap_shards"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("cheap_shards")]

KEYS = [f"key{number}" for number in range(30)]


@remote(shards=TENANTS)
async def where(key: str) -> str:
    return current_node().name


async def serve_keys(process):
    @asynccontextmanager
    async def open_key(key):
        with process.cluster.witness.owning(current_node().name, key):
            await trio.sleep(0.05)
            yield
            await trio.sleep(0.5)

    await process.node.serve(TENANTS.implement(open_key, keys=KEYS), where)


@asynccontextmanager
async def open_settled(hosts, **options):
    async with open_simulation(serve_keys, hosts, **options) as cluster:
        await trio.sleep(5)
        assert owners(cluster) == set(hosts)
        cluster.settled_at = trio.current_time()
        yield cluster


def owners(cluster):
    """Return the hosts that have open keys, and check that each key has exactly one."""
    by_key = [cluster.witness.owners(key) for key in KEYS]
    assert all(len(names) == 1 for names in by_key), by_key
    return {name[0] for [name] in by_key}


def cancelled_on(cluster):
    """Return the hosts whose blocks have skipped the code after `yield` since the start."""
    tenures = cluster.witness.cancelled()
    return {tenure.owner[0] for tenure in tenures if tenure.end > cluster.settled_at}


async def test_joins_drains_and_crashes_during_hand_overs(autojump_clock):
    async with open_settled("abc", discovery="registry") as cluster:
        await cluster.start("d")
        await trio.sleep(0.3)
        cluster["b"].kill()
        await cluster.start("e")
        await cluster["a"].drain()
        await trio.sleep(15)

        assert owners(cluster) == set("cde")
        assert not cluster.witness.overlaps()


async def test_survivor_takes_everything_within_a_second_of_crashes(autojump_clock):
    async with open_settled("abc") as cluster:
        cluster["a"].kill()
        cluster["b"].kill()
        await trio.sleep(1)
        assert owners(cluster) == {"c"}
        assert not cancelled_on(cluster)


@pytest.mark.parametrize("fault", ["split", "cut_one_way"])
async def test_small_side_skips_its_exits_before_the_others_take_over(fault, autojump_clock):
    async with open_settled("abc") as cluster:
        getattr(cluster.network, fault)("a", "bc")
        await trio.sleep(45)
        assert owners(cluster) == set("bc")
        assert cancelled_on(cluster) == {"a"}

        cluster.network.heal_all()
        await trio.sleep(60)
        assert owners(cluster) == set("abc")
        assert cancelled_on(cluster) == {"a"}
        assert not cluster.witness.overlaps()


async def test_only_the_half_with_the_first_name_continues(autojump_clock):
    async with open_settled("abde") as cluster:
        cluster.network.split("ab", "de")
        await trio.sleep(45)
        assert owners(cluster) == set("ab")
        assert not cluster.witness.overlaps()


async def test_two_halves_both_cancel_when_they_meet_again(autojump_clock):
    async with open_settled("ab", allow_minority=True) as cluster:
        cluster.network.split("a", "b")
        await trio.sleep(45)
        assert all(len(cluster.witness.owners(key)) == 2 for key in KEYS)

        healed_at = trio.current_time()
        cluster.network.heal_all()
        await trio.sleep(60)
        assert owners(cluster) == set("ab")
        tenures = cluster.witness.tenures
        rivals = [tenure for tenure in tenures if tenure.begin < healed_at < tenure.end]
        assert {tenure.ending for tenure in rivals} == {"cancelled"}


async def cut_link(cluster):
    cluster.network.split("a", "b")
    await trio.sleep(15)


async def reset(cluster):
    cluster.network.reset("a", "b")
    await trio.lowlevel.checkpoint()


async def short_outage(cluster):
    cluster.network.split("a", "bc")
    await trio.sleep(5)
    cluster.network.heal_all()


async def short_freeze(cluster):
    # Together with the time since its last tick, this stays below `failure_timeout`.
    await cluster["a"].freeze(6)


async def blocked_loop(cluster):
    await cluster["a"].block(20)


@pytest.mark.parametrize("fault", [cut_link, reset, short_outage, short_freeze, blocked_loop])
async def test_minor_fault_moves_no_key(fault, autojump_clock):
    async with open_settled("abc") as cluster:
        await fault(cluster)
        await trio.sleep(20)
        assert owners(cluster) == set("abc")
        assert all(tenure.begin < cluster.settled_at for tenure in cluster.witness.tenures)


async def test_frozen_owner_skips_its_exits_when_it_resumes(autojump_clock):
    async with open_settled("abc") as cluster:
        await cluster["a"].freeze(30)
        await trio.sleep(20)
        assert owners(cluster) == set("abc")
        assert cancelled_on(cluster) == {"a"}
        assert all(overlap.seconds < 0.01 for overlap in cluster.witness.overlaps())


async def test_moving_shards_wait_for_a_blocked_node(autojump_clock):
    async with open_settled("abc") as cluster:
        cluster.nursery.start_soon(cluster["b"].block, 25)
        await trio.sleep(1)
        await cluster["a"].drain()
        await trio.sleep(40)
        assert owners(cluster) == set("bc")
        assert not cancelled_on(cluster)
        assert not cluster.witness.overlaps()


async def test_node_that_restarts_on_the_small_side_opens_no_key(autojump_clock):
    async with open_settled("abc") as cluster:
        cluster.network.split("a", "bc")
        cluster["a"].kill()
        await cluster.start("a")
        await trio.sleep(45)
        assert owners(cluster) == set("bc")
        assert not cluster.witness.overlaps()


async def test_keys_reopen_when_vanished_workers_are_replaced(autojump_clock):
    async with open_settled("abc", discovery="registry") as cluster:
        cluster["a"].vanish()
        cluster["b"].vanish()
        await trio.sleep(30)
        assert not any(map(cluster.witness.owners, KEYS))

        await cluster.start("d", "e")
        await trio.sleep(40)
        assert owners(cluster) == set("cde")
        assert not cluster.witness.overlaps()


async def test_calls_find_an_owner_that_the_chosen_worker_cannot_reach(autojump_clock):
    async with open_settled("ac", discovery="registry") as cluster:
        cluster.network.split("a", "b")
        await cluster.start("b")
        await trio.sleep(20)
        assert owners(cluster) == set("abc")

        for host in "cb":
            with trio.fail_after(30):
                for key in KEYS:
                    assert [await cluster[host].node.run(where, key)] == cluster.witness.owners(key)
