"""Peers that come and go while discovery stays partial. The transport is a fake."""

import logging
from contextlib import asynccontextmanager

import pytest
import trio

from barnacle_trio import (
    CookieRejected,
    DiscoveryError,
    Refreshed,
    RefreshFailed,
    merge,
    open_barnacle,
)
from barnacle_trio._core.loop import dials, plan
from tests.support.barnacles import open_world

HOUR = 3600
SEED, PEER = "seed@host", "peer@host"


class Source:
    """A strategy that lists `names`, and fails while that is None."""

    def __init__(self, names):
        self.names = names

    async def __call__(self, _local):
        if self.names is None:
            raise DiscoveryError("the source is down")
        return self.names


@asynccontextmanager
async def open_half_broken(*names, poll_interval=30, **options):
    """Connect to `SEED` and the named peers, and then break the source that listed those."""
    seeds, source = Source([SEED]), Source(names)
    strategy = merge(seeds, source)
    async with open_world(
        SEED, *names, strategy=strategy, poll_interval=poll_interval, **options
    ) as world:
        await world.barnacle.wait_for_nodes(1 + len(names))
        source.names = None
        world.seeds = seeds
        yield world


def missing(world):
    status = world.barnacle.status()
    return status.peers.keys() - status.nodes


async def dials_within(world, seconds):
    world.transport.dials.clear()
    await trio.sleep(seconds)
    return [name for _time, name in world.transport.dials]


@pytest.mark.slow
@pytest.mark.parametrize(("prune_after", "seconds"), [(60, HOUR), (2 * HOUR, 2 * HOUR)])
async def test_peer_that_left_is_forgotten(autojump_clock, prune_after, seconds):
    async with open_half_broken(PEER, prune_after=prune_after) as world:
        await trio.sleep(seconds + 100)
        assert PEER in world.barnacle.nodes.value

        world.transport.lose(PEER, "left", gone=True)
        await trio.sleep(seconds - 1)
        assert missing(world) == {PEER}
        await trio.sleep(100)
        assert (missing(world), await dials_within(world, 600)) == (set(), [])


@pytest.mark.parametrize("hours", [2, pytest.param(24, marks=pytest.mark.slow)])
@pytest.mark.parametrize("error", [OSError("no route"), CookieRejected("another application")])
async def test_long_partition_is_quiet_and_heals(autojump_clock, caplog, hours, error):
    async with open_half_broken(PEER) as world:
        world.transport.lose(PEER, "silent", gone=True)
        await trio.sleep(hours * HOUR)
        caplog.clear()
        world.transport.peer(PEER).on_connect = error
        assert 8 <= len(await dials_within(world, 600)) <= 14
        assert not missing(world)
        assert not (await world.barnacle.refresh()).failed
        assert not [record for record in caplog.records if record.levelno >= logging.WARNING]

        world.transport.peer(PEER).on_connect = None
        world.transport.come_back(PEER)
        await trio.sleep(75)
        assert world.barnacle.status().peers[PEER].condition == "up"

        world.transport.lose(PEER, gone=True)  # The hour starts again.
        await trio.sleep(600)
        assert missing(world) == {PEER}


@pytest.mark.parametrize("reason", ["left", "lost"])
async def test_peer_that_is_listed_again_is_dialled_immediately(autojump_clock, reason):
    class Relisting:
        def __iter__(self):
            listed_at.append(trio.current_time())
            return iter([SEED, PEER])

    listed_at = []
    async with open_half_broken(PEER) as world:
        world.transport.lose(PEER, reason, gone=True)
        await trio.sleep(HOUR + 100)
        world.seeds.names = Relisting()
        await trio.sleep(40)
        assert listed_at[0] in world.transport.dials_of(PEER)
        assert world.barnacle.status().peers[PEER].condition == "away"


async def test_each_listing_restarts_the_hour(autojump_clock):
    async with open_half_broken(PEER) as world:
        world.transport.lose(PEER, "left", gone=True)
        for names in [SEED], [SEED, PEER], [SEED]:
            world.seeds.names = names
            await trio.sleep(HOUR / 2)
        assert missing(world) == {PEER}


@pytest.mark.slow
async def test_failed_rounds_forget_nobody(autojump_clock):
    async with open_half_broken(PEER) as world:
        world.transport.lose(PEER, "left", gone=True)
        await trio.sleep(100)
        world.seeds.names = None
        await trio.sleep(2 * HOUR)
        assert missing(world) == {PEER}


@pytest.mark.slow
async def test_only_the_latest_lost_peers_are_dialled(autojump_clock, monkeypatch, caplog):
    monkeypatch.setattr(plan, "MAX_DORMANT_PEERS", 2)
    monkeypatch.setattr(dials, "BURST_THRESHOLD", 2)
    names = [f"w{number}@host" for number in range(4)]
    async with open_half_broken(*names) as world:
        for name in names:
            world.transport.lose(name, gone=True)
            await trio.sleep(100)
        await trio.sleep(HOUR)
        assert {*await dials_within(world, 100)} == {*names[2:]}

        world.transport.lose(SEED, gone=True)
        await trio.sleep(1)
        assert caplog.messages[-1].endswith("is not reachable; retrying")


@pytest.mark.slow
async def test_node_stops_missing_a_peer_that_never_connected(autojump_clock, single_node):
    source = Source([PEER])
    async with open_barnacle(merge(source, Source([])), single_node, poll_interval=30):
        await trio.sleep(1)
        source.names = None
        assert single_node.status().peers[PEER].condition == "absent"
        await trio.sleep(HOUR + 100)
        assert single_node.status().peers[PEER].condition == "gone"
        assert single_node.status().barnacles[0].discovery.named == 0


@pytest.mark.slow
async def test_week_of_deployments_ends_like_its_first_day(autojump_clock):
    async with open_half_broken(poll_interval=400) as world:
        for hour in range(7 * 24):
            world.transport.come_back(f"w{hour + 1}@host")
            world.seeds.names = [SEED, f"w{hour + 1}@host"]
            world.transport.lose(f"w{hour}@host", "left", gone=True)
            await trio.sleep(HOUR / 2)
            expected = {f"w{hour}@host"} if hour else set()
            assert {*await dials_within(world, HOUR / 2)} == missing(world) == expected


async def test_one_failed_strategy_of_merge_is_reported_in_refreshed(autojump_clock):
    async with open_half_broken(PEER) as world:
        await trio.sleep(100)
        error = world.recorder.of(Refreshed)[-1].result.discovery_error
        assert "the source is down" in str(error)
        assert world.recorder.of(RefreshFailed) == []

        world.seeds.names = None
        await trio.sleep(100)
        assert world.recorder.of(RefreshFailed)
