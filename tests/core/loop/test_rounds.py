"""Tests of when rounds run, what they do and what they report."""

import logging
from contextlib import suppress
from itertools import pairwise

import pytest
import trio

from barnacle_trio import BarnaclePaused, DiscoveryError, PeerUnreachable, Refreshed, RefreshFailed
from barnacle_trio._status.tracker import PEER_BATCH_SIZE
from barnacle_trio.testing import HANG, FakeTransport, ScriptedStrategy
from tests.support.barnacles import A, B, C, open_connected, open_world


async def run_concurrently(*functions):
    async with trio.open_nursery() as nursery:
        for function in functions:
            nursery.start_soon(function)


@pytest.mark.parametrize(("duration", "min_gap", "max_gap"), [(3, 9.0, 11.0), (12, 12.0, 12.0)])
async def test_round_interval(duration, min_gap, max_gap, autojump_clock):
    async def slow(_local):
        await trio.sleep(duration)
        return [A]

    strategy = ScriptedStrategy(slow)
    async with open_world(strategy=strategy, poll_interval=10, discovery_timeout=20):
        await trio.sleep(1000)
    gaps = [b - a for a, b in pairwise(strategy.asked)]
    assert all(min_gap <= gap <= max_gap for gap in gaps)
    if duration == 3:
        assert len(gaps) in range(95, 106)
        assert len(set(gaps)) > 50, "nodes that were started together do not poll together"


async def test_unlisted_peers_cause_few_rounds(autojump_clock):
    async with open_connected(A, poll_interval=5) as world:
        for number in range(300):
            world.transport.dial_in(f"stranger{number % 7}@10.0.0.9")
            await trio.sleep(0.1)
            world.transport.lose(f"stranger{number % 7}@10.0.0.9", gone=True)
        assert world.strategy.count < 20 + 30 / 5 * 8
        # Once the strategy lists such a peer, the next one triggers a round immediately.
        await trio.sleep(10)
        for name in (B, C):
            world.strategy.answer = [A, name]
            world.transport.dial_in(name)
            await trio.sleep(1)
            assert name in world.barnacle.nodes.value


async def test_listing_a_connected_peer_ends_the_cooldown(autojump_clock):
    async with open_connected(A) as world:
        for name in (B, C):
            world.strategy.answer = [A, name]
            world.transport.dial_in(name)
            await trio.sleep(0.2)
            assert name in world.barnacle.nodes.value


async def test_listing_a_connected_peer_shortens_later_cooldowns(autojump_clock):
    def visit():
        world.transport.dial_in("visitor@10.0.0.9")
        world.transport.lose("visitor@10.0.0.9")

    async with open_connected(A, poll_interval=600) as world:
        for _ in range(60):  # These make the cooldown longer than 10 s.
            visit()
            await trio.sleep(1)
        world.strategy.answer = [A, B]
        world.transport.dial_in(B)
        await world.barnacle.refresh()

        visit()
        await trio.sleep(1)
        world.strategy.answer = [A, B, C]
        world.transport.dial_in(C)
        await trio.sleep(0.2)
        assert C in world.barnacle.nodes.value


async def test_connect_during_large_result(autojump_clock):
    names = [f"n{number}@10.0.0.1" for number in range(4 * PEER_BATCH_SIZE)]
    async with open_world(silent=names) as world:
        while not world.barnacle.status().peers:
            await trio.lowlevel.checkpoint()
        for name in names:
            world.transport.dial_in(name)
        await trio.sleep(10)
        assert world.barnacle.nodes.value == {*names}


async def test_absent_peer_dropped_after_partial(autojump_clock):
    strategy = ScriptedStrategy([A, B], DiscoveryError("half of it", partial=[A]), [A])
    async with open_world(A, strategy=strategy, poll_interval=1, prune_after=1) as world:
        await trio.sleep(60)
        assert world.barnacle._overview.conditions["absent"] == 0


async def test_alone_warning_is_repeated(autojump_clock, caplog):
    async def slow(_local):
        await trio.sleep(5.5)
        return []

    async with open_world(strategy=ScriptedStrategy(slow), discovery_timeout=20):
        await trio.sleep(60)
    first, second = caplog.messages
    assert "has no result yet" in first
    assert "found no peers" in second


@pytest.mark.parametrize(
    "answers", [[OSError("down")], [KeyError("bug"), []]], ids=["failure", "crash"]
)
async def test_no_alone_warning_after_another_warning(answers, autojump_clock, caplog):
    async with open_world(strategy=ScriptedStrategy(*answers)):
        await trio.sleep(20)
    [warning] = caplog.messages
    assert "alone" not in warning


async def test_own_name_from_the_transport_is_not_a_peer(autojump_clock, caplog):
    async with open_world(strategy=ScriptedStrategy(lambda local: [local])) as world:
        await trio.sleep(1)
        world.transport.dial_in(world.transport.name)
        await trio.sleep(3)
        assert world.strategy.count == 1
        await trio.sleep(10)
        assert world.barnacle.nodes.value == set()
    assert "is alone" in caplog.text


async def test_existing_peers_cause_no_rounds(autojump_clock):
    transport = FakeTransport(abilities=())
    transport.dial_in(A)
    transport.dial_in(B)
    async with open_connected(A, transport=transport) as world:
        await trio.sleep(4)
        assert world.strategy.count == 1


async def test_refresh_result(autojump_clock):
    async with open_world(A, B, C) as world:
        world.transport.peer(C).reachable = False
        world.transport.peer(B).delay = 2
        result = await world.barnacle.refresh()
    assert result.nodes == result.connected == {A, B}
    assert result.disconnected == frozenset()
    assert set(result.failed) == {C}
    assert isinstance(result.failed[C], PeerUnreachable)
    assert result.discovery_error is None
    assert world.recorder.of(Refreshed)[-1].result == result


async def test_refresh_omits_a_peer_that_it_connected_and_lost(autojump_clock):
    async with open_world(A, silent=[B]) as world:

        async def lose_a():
            await trio.sleep(1)
            world.transport.lose(A, gone=True)

        async def refresh():
            assert (await world.barnacle.refresh()).connected == set()

        await run_concurrently(refresh, lose_a)


async def test_refresh_returns_when_a_dialled_peer_dials_in(autojump_clock):
    async with open_world(silent=[A]) as world:

        async def dial_in():
            await trio.sleep(1)
            world.transport.dial_in(A)

        await run_concurrently(world.barnacle.refresh, dial_in)
        assert trio.current_time() == 1


async def test_refresh_starts_a_new_round(autojump_clock):
    """A round that is already running may have missed the caller's changes."""

    async def slow(_local):
        now = set(found)
        await trio.sleep(2)
        return sorted(now)

    found = set()
    async with open_world(strategy=slow, transport=FakeTransport(reachable=[A])) as world:
        await trio.sleep(1)
        found.add(A)
        assert (await world.barnacle.refresh()).nodes == {A}
        assert trio.current_time() == 4.0


async def test_concurrent_refreshes_share_round(autojump_clock):
    async with open_connected(A) as world:
        outcomes = []

        async def refresh():
            try:
                outcomes.append(await world.barnacle.refresh())
            except DiscoveryError as error:
                outcomes.append(error)

        async def impatient():
            with trio.move_on_after(1):
                await world.barnacle.refresh()

        async def slow(_local):
            await trio.sleep(2)
            return [A]

        await trio.sleep(1)
        world.strategy.answer = slow
        await run_concurrently(impatient, *[refresh] * 10)
        assert world.strategy.count == 2
        assert len(outcomes) == 10, "a cancelled caller does not cancel the round"
        assert len({id(result) for result in outcomes}) == 1
        outcomes.clear()
        cause = OSError("no route")
        world.strategy.answer = cause
        await run_concurrently(refresh, refresh)
        assert len({id(error) for error in outcomes}) == 2
        assert all(error.__cause__ is cause for error in outcomes)


async def test_refresh_restarts_the_timer(autojump_clock):
    async with open_world(A, poll_interval=10) as world:
        for _ in range(5):
            await trio.sleep(8)
            await world.barnacle.refresh()
        assert world.strategy.count == 6
        await trio.sleep(11.5)
        assert world.strategy.count == 7


async def test_refresh_ignores_backoff(autojump_clock):
    async with open_world(A, B, poll_interval=1000) as world:
        world.transport.peer(A).on_connect = OSError("down")
        world.transport.peer(B).delay = 60
        await trio.sleep(500)
        world.transport.peer(A).on_connect = None
        result = await world.barnacle.refresh()
        assert result.nodes == {A}, "the dial of B times out"
        assert B in result.failed
        world.transport.peer(B).delay = 5
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.barnacle.refresh)
            await trio.sleep(4)
            before = len(world.transport.dials_of(B))
            assert (await world.barnacle.refresh()).nodes == {A, B}
            assert len(world.transport.dials_of(B)) == before


async def test_refresh_racing_with_pause(autojump_clock):
    """A poller that wakes up and is then cancelled by a pause must not lose a request."""
    async with open_connected(A) as world:
        pause = world.barnacle.pause

        async def refresh():
            await trio.lowlevel.checkpoint()
            with suppress(BarnaclePaused):
                await world.barnacle.refresh()

        with trio.fail_after(60):
            for _ in range(50):
                await run_concurrently(refresh, pause, refresh)
                await run_concurrently(refresh, pause, world.barnacle.resume, pause)
                assert (await world.barnacle.refresh()).nodes == {A}


async def test_refresh_reports_its_own_dials(autojump_clock):
    strategy = ScriptedStrategy([])
    async with open_world(A, silent=[B], strategy=strategy) as world:
        await world.recorder.wait_for(Refreshed)
        strategy.answer = [A, B]
        await trio.sleep(1)
        result = await world.barnacle.refresh()
        assert world.barnacle.status().refreshes > 2, "timed rounds were completed meanwhile"
        assert result.connected == result.nodes == {A}
        await trio.sleep(60)
        assert (await world.barnacle.refresh()).connected == frozenset(), "it is reported once"


async def test_slow_refresh_keeps_later_error(autojump_clock):
    async with open_connected(A, B) as world:
        world.transport.peer(B).on_connect = HANG
        world.transport.lose(B)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.barnacle.refresh)
            await trio.sleep(1)
            world.strategy.answer = OSError("down")
            await trio.sleep(5.5)
            assert "down" in str(world.barnacle.status().last_error)
        assert "down" in str(world.barnacle.status().last_error)


async def test_two_refreshes_report_same_dial(autojump_clock):
    strategy = ScriptedStrategy([])
    connected = []
    async with open_world(A, strategy=strategy) as world:
        await world.recorder.wait_for(Refreshed)
        world.transport.peer(A).delay = 2.0
        strategy.answer = [A]

        async def refresh():
            connected.append((await world.barnacle.refresh()).connected)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(refresh)
            await trio.sleep(1)
            await refresh()
    assert connected == [{A}, {A}]


@pytest.mark.parametrize(
    "failure",
    [
        DiscoveryError("SERVFAIL"),
        OSError("no route"),
        trio.TooSlowError("slow"),
        PeerUnreachable("a node that it asks"),
        ExceptionGroup("both", [OSError("one"), trio.TooSlowError("two")]),
    ],
    ids=lambda failure: type(failure).__name__,
)
async def test_failed_discovery_prunes_nothing(failure, autojump_clock):
    async with open_connected(A, B, prune_after=1) as world:
        world.strategy.answer = failure
        await trio.sleep(100)
        assert world.barnacle.nodes.value == {A, B}
        assert world.barnacle.status().restarts == 0
        assert isinstance(world.barnacle.status().last_error, DiscoveryError)
        assert len(world.recorder.of(RefreshFailed)) > 10
        with pytest.raises(DiscoveryError):
            await world.barnacle.refresh()
        world.transport.lose(A)
        await world.barnacle.wait_for_nodes(2)  # Dials use the last successful result.
        assert trio.current_time() < 102


async def test_failure_is_logged_once(autojump_clock, caplog):
    caplog.set_level(logging.INFO, "barnacle_trio")
    async with open_world(strategy=ScriptedStrategy(OSError("no route"))) as world:
        for answer in (OSError("refused"), [A]):
            await trio.sleep(100)
            world.strategy.answer = answer
        assert world.barnacle._info(trio.current_time()).discovery.failing_s == 200
        assert world.barnacle._info(trio.current_time()).discovery.error == "OSError"
        await trio.sleep(100)
        assert world.barnacle._info(trio.current_time()).discovery.failing_s is None
    assert [line for line in caplog.messages if "discovery" in line] == [
        "[barnacle] discovery failed: 'no route'",
        "[barnacle] discovery failed: 'refused'",
        "[barnacle] discovery works again",
    ]


async def test_partial_result_prunes_nothing(autojump_clock):
    async with open_connected(A, prune_after=1) as world:
        world.transport.come_back(B)
        error = DiscoveryError("half", partial=[B])
        world.strategy.answer = error
        result = await world.barnacle.refresh()
        assert result.nodes == {A, B}
        assert result.discovery_error is error
        await trio.sleep(100)
        assert world.barnacle.nodes.value == {A, B}
        assert world.recorder.of(RefreshFailed) == []
        assert world.recorder.of(Refreshed)[-1].result.discovery_error is error


@pytest.mark.parametrize(
    "result", [DiscoveryError("half", partial=[A]), []], ids=["partial", "empty"]
)
async def test_overdue_peer_is_pruned_only_by_a_complete_result(result, autojump_clock):
    async with open_connected(A, B, strategy=ScriptedStrategy([A, B], [A], [A], result)) as world:
        await trio.sleep(100)
        assert world.barnacle.nodes.value == {A, B}
        world.strategy.answer = [A]
        assert (await world.barnacle.refresh()).disconnected == {B}


async def test_partial_result_may_omit_the_local_node(autojump_clock):
    strategy = ScriptedStrategy(lambda local: [local, A], DiscoveryError("half", partial=[A]))
    async with open_connected(A, strategy=strategy) as world:
        assert (await world.barnacle.refresh()).nodes == {A}


async def test_hanging_strategy_times_out(autojump_clock):
    async def fail_in_cleanup(_local):
        try:
            await trio.sleep_forever()
        finally:
            raise ValueError("cleaning up failed")

    async with open_world(strategy=ScriptedStrategy(HANG, fail_in_cleanup, [A])) as world:
        world.transport.come_back(A)
        failed = await world.recorder.wait_for(RefreshFailed)
        assert failed.at == 10.0
        assert "no result within 10 s" in str(failed.error)
        await world.barnacle.wait_for_nodes(1)
        assert len(world.recorder.of(RefreshFailed)) == 2
        assert world.barnacle.status().restarts == 0


async def test_invalid_and_local_names(autojump_clock, caplog):
    local = "local@127.0.0.1"
    bad = ["no-at-sign", "", "a@b@c", 7, "bad name@h", "x" * 300 + "@h"]
    async with open_world(A, strategy=ScriptedStrategy(lambda own: [A, own, *bad])) as world:
        result = await world.barnacle.refresh()
        assert result.nodes == {A}
        assert len(result.failed) == 6
        assert all(len(name) < 120 for name in result.failed)
        assert world.strategy.locals[0] == local
        world.transport.dial_in(local)
        assert world.transport.dials_of(local) == []
        assert set(world.barnacle.status().peers) == {A}
        world.strategy.answer = [A, "zz", "no host@"]
        await trio.sleep(60)
    first, second = [line for line in caplog.messages if "not node names" in line]
    assert first.startswith("[barnacle] ignoring 6 of the strategy's names")
    assert first.endswith("...")
    assert second == (
        "[barnacle] ignoring 2 of the strategy's names, which are not node names: no host@, zz"
    )


async def test_listing_failure_fails_the_round(autojump_clock):
    async with open_connected(A, prune_after=1) as world:
        for broken, cause in (OSError("broken"), "broken"), (HANG, "no response within 7 s"):
            world.transport.on_list = broken
            with pytest.raises(DiscoveryError, match=f"list_nodes failed: .*{cause}"):
                await world.barnacle.refresh()
        assert world.barnacle.nodes.value == {A}
        assert world.barnacle.status().restarts == 0


@pytest.mark.parametrize("number", [1_000, pytest.param(100_000, marks=pytest.mark.slow)])
async def test_many_names(number, autojump_clock):
    names = [f"n{n}@10.0.0.1" for n in range(number)]
    async with open_world(silent=names[:1], strategy=ScriptedStrategy(names), max_dials=1) as world:
        await world.recorder.wait_for(Refreshed)
        assert len(world.barnacle.status().peers) == number
