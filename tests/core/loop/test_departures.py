"""A peer that left the cluster is dialled again, because it may be restarting."""

import logging

import pytest
import trio

from barnacle_trio import CookieRejected, NodeDown, Refreshed
from barnacle_trio.testing import HANG
from tests.support.barnacles import A, B, open_connected


def make_names(basename, count):
    return [f"{basename}@10.0.1.{number}" for number in range(count)]


def warnings_of(caplog):
    return [record.message for record in caplog.records if record.levelno >= logging.WARNING]


async def seconds_to_reconnect(world, name):
    world.transport.come_back(name)
    listening_at = trio.current_time()
    await world.barnacle.nodes.wait_value(lambda nodes: name in nodes)
    return trio.current_time() - listening_at


@pytest.mark.parametrize("reason", ["left", "lost"])
@pytest.mark.parametrize("downtime", [0, 0.5, 4, 14, 50])
async def test_restarted_peer_is_connected_promptly(reason, downtime, autojump_clock):
    async with open_connected(A, poll_interval=60) as world:
        await trio.sleep(10)
        world.transport.lose(A, reason, gone=True)
        await trio.sleep(downtime)
        assert await seconds_to_reconnect(world, A) <= 0.3
        assert [event.reason for event in world.recorder.of(NodeDown)] == [reason]


async def test_restart_heals_within_a_second_while_50_peers_are_absent(autojump_clock):
    names = make_names("app", 50)
    async with open_connected(*names) as world:
        for name in names:
            world.transport.lose(name, "left", gone=True)
        for _ in range(10):
            await trio.sleep(0.5)
            assert await seconds_to_reconnect(world, names[0]) < 1
            world.transport.lose(names[0], "left", gone=True)


async def test_restart_heals_promptly_while_silent_hosts_take_all_slots(autojump_clock):
    silent = make_names("dead", 30)
    async with open_connected(A, silent=silent, max_dials=8, dial_timeout=200) as world:
        await trio.sleep(100)
        world.transport.lose(A, "left")
        assert await seconds_to_reconnect(world, A) < 1


async def test_restart_heals_promptly_if_discovery_omits_the_stopped_peer(autojump_clock):
    async with open_connected(A, B) as world:
        world.transport.lose(A, "left", gone=True)
        world.strategy.answer = [B]
        await trio.sleep(7)
        assert await seconds_to_reconnect(world, A) <= 0.3


async def test_scale_down_ends_quietly(autojump_clock, caplog):
    async with open_connected(A, B) as world:
        await trio.sleep(1)
        world.transport.lose(A, "left", gone=True)
        world.strategy.answer = [B]
        await trio.sleep(7)
        assert not (await world.barnacle.refresh()).failed
        await trio.sleep(100)
        assert max(world.transport.dials_of(A)) < 11
        assert world.barnacle.status().peers.keys() == {B}
        assert not warnings_of(caplog)


async def test_peer_that_was_removed_before_it_left_is_not_dialled(autojump_clock):
    async with open_connected(A, B) as world:
        world.strategy.answer = [B]
        await trio.sleep(10)
        world.transport.lose(A, "left")
        await trio.sleep(100)
        assert len(world.transport.dials_of(A)) == 1


async def test_departure_is_quiet_for_ten_seconds(autojump_clock, caplog):
    async with open_connected(A, poll_interval=2) as world:
        world.transport.lose(A, "left", gone=True)
        await trio.sleep(9.9)
        assert not warnings_of(caplog)
        assert not any(event.result.failed for event in world.recorder.of(Refreshed))

        await trio.sleep(3)
        [warning] = warnings_of(caplog)
        assert f"cannot connect to {A}" in warning
        assert A in world.recorder.of(Refreshed)[-1].result.failed


async def test_departure_causes_no_early_round(autojump_clock):
    async with open_connected(A, poll_interval=60) as world:
        world.transport.lose(A, "left", gone=True)
        await trio.sleep(30)
        assert world.strategy.count == 1


@pytest.mark.parametrize("error", [OSError("nothing listens"), CookieRejected("a wrong cookie")])
async def test_refresh_reports_a_peer_that_has_just_left(error, autojump_clock):
    async with open_connected(A) as world:
        world.transport.lose(A, "left")
        world.transport.peer(A).on_connect = error
        await trio.sleep(2)
        assert (await world.barnacle.refresh()).failed == {A: error}


async def test_scale_down_limits_the_rate_of_dials(autojump_clock):
    names = make_names("app", 100)
    async with open_connected(*names) as world:
        world.transport.dials.clear()
        for name in names:
            world.transport.lose(name, "left", gone=True)
        await trio.sleep(5)
        assert len(world.transport.dials) < 5 * 160  # After crashes, it is over 600 a second.


@pytest.mark.parametrize(("on_connect", "delay"), [(None, 0.5), (HANG, 0)], ids=["slow", "silent"])
async def test_departed_peers_do_not_delay_their_replacement(on_connect, delay, autojump_clock):
    names = make_names("app", 12)
    async with open_connected(*names, max_dials=4, poll_interval=1) as world:
        for name in names:
            world.transport.lose(name, "left", gone=True)
            world.transport.peer(name).on_connect = on_connect
            world.transport.peer(name).delay = delay
        world.strategy.answer = [*names, A]
        assert await seconds_to_reconnect(world, A) <= 2.2
