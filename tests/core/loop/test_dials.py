"""Tests of reconnecting to lost nodes, and of the order of dials."""

import logging
from dataclasses import dataclass
from functools import partial
from itertools import pairwise

import pytest
import trio

from barnacle_trio import DiscoveryError, NodeDown, NodeName, NodeUp, PeerUnreachable, run_once
from barnacle_trio._base.errors import CookieRejected, HandshakeRefused, NameTakenError, WrongNode
from barnacle_trio._core.loop.dials import (
    DIALS_PER_PASS,
    MIN_CONCURRENT_DIALS,
    DialThrottle,
    _throttle,
)
from barnacle_trio._core.loop.peers import MAX_RESTART_BACKOFF, MIN_HEALTHY_UPTIME
from barnacle_trio.testing import HANG, FakeTransport, ScriptedStrategy
from tests.support.barnacles import A, B, C, open_connected, open_world
from tests.support.cluster_lab import open_all


class WrongPassword(HandshakeRefused):
    """A user's subclass that does not call ``super().__init__``."""

    def __init__(self, user):
        self.user = user


def make_names(number, name="n"):
    return [f"{name}{n}@10.0.0.{n % 256}" for n in range(number)]


async def test_lost_node_is_redialled(autojump_clock):
    async with open_connected(A, B, silent=[C], poll_interval=60) as world:
        await trio.sleep(40)
        world.transport.lose(A)
        await world.barnacle.wait_for_nodes(2)
        assert trio.current_time() <= 40.1
        [down] = world.recorder.of(NodeDown)
        assert (down.node, down.reason) == (A, "lost")
        assert [event.node for event in world.recorder.of(NodeUp)].count(A) == 2
        await trio.sleep(10)
        assert world.strategy.count == 2, "fast polling ends when the lost peer is back"


async def test_error_with_cyclic_context(autojump_clock):
    error = PeerUnreachable("nothing answers")
    error.__context__ = ExceptionGroup("of a nursery", [error])
    async with open_world(A) as world:
        world.transport.peer(A).on_connect = error
        await trio.sleep(10)
        assert world.barnacle.status().peers[A].last_error is error


async def test_suppressed_failure_is_logged_later(autojump_clock, caplog):
    names = make_names(20)
    async with open_world(silent=names, dial_timeout=1) as world:
        await trio.sleep(20)
        for name in names[:-1]:
            world.transport.dial_in(name)
        await trio.sleep(600)
    assert any(f"cannot connect to {names[-1]}" in line for line in caplog.messages)


async def test_many_lost_peers_share_one_warning(autojump_clock, caplog):
    names = make_names(20)
    async with open_connected(*names) as world:
        for name in names:
            world.transport.lose(name, gone=True)
        await trio.sleep(1)
    [warning] = [line for line in caplog.messages if "cannot connect" in line]
    assert "19 other nodes" in warning


async def test_node_returns_to_listed_name(autojump_clock):
    expected = NodeName("x@hosta")
    actual = NodeName("x@127.0.0.1")
    transport = FakeTransport("me@hosta", reachable=[actual])
    transport.peer(expected).on_connect = WrongNode(expected, actual)
    async with open_world(expected, transport=transport) as world:
        await world.barnacle.wait_for_nodes(1)
        assert world.barnacle.nodes.value == {actual}
        assert expected not in world.barnacle._overview.tracks, "the status has no phantom peer"
        transport.lose(actual, gone=True)
        transport.peer(actual).on_connect = WrongNode(actual, expected)
        transport.peer(expected).on_connect = None
        transport.come_back(expected)
        await trio.sleep(60)
        assert world.barnacle.nodes.value == {expected}


async def test_refresh_waits_for_dial_of_real_name(autojump_clock):
    listed = NodeName("x@hosta")
    actual = NodeName("x@HostA")
    async with open_world(listed, transport=FakeTransport(reachable=[actual])) as world:
        world.transport.peer(listed).on_connect = WrongNode(listed, actual)
        world.transport.peer(listed).delay = world.transport.peer(actual).delay = 1
        assert (await world.barnacle.refresh()).nodes == {actual}


@pytest.mark.parametrize("aliases", [["x@hosta"], ["x@hosta", "x@HOSTA"]], ids=["one", "chain"])
async def test_alias_is_dialled_only_once(aliases, autojump_clock):
    actual = "x@HostA"
    transport = FakeTransport(reachable=[actual])
    for name, answer in pairwise(map(NodeName, [*aliases, actual])):
        transport.peer(name).on_connect = WrongNode(name, answer)
    async with open_connected(aliases[0], transport=transport):
        await trio.sleep(60)
    assert [name for _at, name in transport.dials] == [*aliases, actual]


async def test_each_peer_keeps_its_own_alias(autojump_clock):
    aliases = {NodeName(f"{app}@hosta"): NodeName(f"{app}@HostA") for app in ("x", "y")}
    transport = FakeTransport(reachable=aliases.values())
    for alias, actual in aliases.items():
        transport.peer(alias).on_connect = WrongNode(alias, actual)
    async with open_connected(*aliases, transport=transport) as world:
        await trio.sleep(120)
        assert world.barnacle.nodes.value == set(aliases.values())


async def test_earlier_name_of_a_peer_is_gone_after_its_renaming(autojump_clock, caplog):
    caplog.set_level(logging.INFO, "barnacle_trio")
    earlier = NodeName("x@hosta")
    async with open_connected(earlier) as world:
        world.transport.lose(earlier)
        world.transport.peer(earlier).on_connect = WrongNode(earlier, NodeName("x@HostA"))
        await world.barnacle.refresh()
        assert f"{earlier} is gone" in caplog.text


async def test_alias_of_a_connected_peer_changes_nothing(autojump_clock):
    alias = NodeName("x@hosta")
    actual = NodeName("x@HostA")
    async with open_connected(actual) as world:
        world.transport.peer(alias).on_connect = WrongNode(alias, actual)
        world.strategy.answer = [alias, actual]
        await world.barnacle.refresh()
        await trio.sleep(1)
    assert len(world.recorder.of(NodeUp)) == len(world.transport.dials_of(actual)) == 1


async def test_alias_may_be_dropped_during_its_dial(autojump_clock):
    alias = NodeName("x@hosta")
    async with open_world(A, strategy=ScriptedStrategy([alias], [A]), poll_interval=1) as world:
        world.transport.peer(alias).on_connect = WrongNode(alias, NodeName("x@HostA"))
        world.transport.peer(alias).delay = 3
        await trio.sleep(10)
        assert set(world.barnacle.status().peers) == {A}


async def test_alias_does_not_disturb_a_refresh_that_waits_for_another_peer(autojump_clock):
    alias = NodeName("x@hosta")
    actual = NodeName("x@HostA")
    strategy = ScriptedStrategy([A], [A], [A, alias])
    async with open_world(actual, silent=[A], strategy=strategy, poll_interval=1) as world:
        world.transport.peer(alias).on_connect = WrongNode(alias, actual)
        await trio.sleep(0.5)
        result = await world.barnacle.refresh()
        assert (result.nodes, set(result.failed)) == ({actual}, {A})


async def test_refresh_does_not_wait_for_dropped_peers(autojump_clock):
    names = make_names(12)
    strategy = ScriptedStrategy(names, names, [A])
    async with open_world(silent=names, strategy=strategy, max_dials=1) as world:
        with trio.fail_after(3600):
            await world.barnacle.refresh()  # A later round drops names that still wait for a slot.
        assert 0 < len([name for name in names if world.transport.dials_of(name)]) < len(names)


async def test_refresh_does_not_wait_for_a_dropped_peer_whose_dial_is_preempted(autojump_clock):
    """The refresh lists `B`. The next round drops it, and the one after that needs its slot."""
    strategy = ScriptedStrategy([A], [A, B], [A], [A, C])
    async with open_world(
        C, silent=[A, B], strategy=strategy, max_dials=2, poll_interval=1
    ) as world:
        await trio.sleep(0.5)
        with trio.fail_after(7):
            assert (await world.barnacle.refresh()).nodes == {C}


async def test_alias_is_dropped_when_another_node_answers(autojump_clock):
    listed = NodeName("x@hosta")
    actual = NodeName("x@127.0.0.1")
    transport = FakeTransport("me@hosta", reachable=[listed, actual])
    transport.peer(listed).on_connect = WrongNode(listed, actual)
    async with open_connected(listed, transport=transport) as world:
        transport.lose(actual)
        transport.peer(actual).on_connect = WrongNode(actual, NodeName("y@127.0.0.1"))
        transport.peer(listed).on_connect = None
        await trio.sleep(10)
        assert world.barnacle.nodes.value == {listed}


async def test_failed_refresh_still_dials(autojump_clock):
    async with open_connected(A) as world:
        await world.transport.disconnect(A)  # The next dial is due in five seconds.
        world.strategy.answer = OSError("down")
        with pytest.raises(DiscoveryError):
            await world.barnacle.refresh()
        await trio.sleep(1)
        assert world.barnacle.nodes.value == {A}


async def test_failed_regular_round_does_not_end_a_quarantine(autojump_clock):
    strategy = ScriptedStrategy([A], OSError("down"))
    async with open_world(strategy=strategy, poll_interval=1) as world:
        world.transport.peer(A).on_connect = CookieRejected("no")
        await trio.sleep(20)
    assert world.transport.dials_of(A) == [0, 5, 15]


async def test_redials_are_jittered(autojump_clock):
    async with open_all(open_connected(A) for _ in range(10)) as worlds:
        for world in worlds:
            world.transport.lose(A, gone=True)
        await trio.sleep(2)
        dials = [at for world in worlds for at in world.transport.dials_of(A)[1:]]
    assert len(set(dials)) == len(dials) >= 60


async def test_fast_polling_after_loss(autojump_clock):
    async with open_connected(A, B, poll_interval=60) as world:
        await trio.sleep(40)
        world.transport.lose(A, gone=True)
        await trio.sleep(25)
        asked = world.strategy.asked[1:]
        assert asked[0] == pytest.approx(40.1)
        assert [b - a for a, b in pairwise(asked)] == pytest.approx(
            [0.2, 0.4, 0.8, 1.6, 3.2, 6.4], abs=0.01
        )
        world.transport.come_back(C)
        world.strategy.answer = [B, C]
        await world.barnacle.wait_for_nodes(2)
        assert trio.current_time() <= 40.1 + 25.5


async def test_refresh_does_not_slow_fast_polling(autojump_clock):
    async with open_connected(A, poll_interval=60) as world:
        world.transport.lose(A, gone=True)
        await trio.sleep(1)
        await world.barnacle.refresh()
        await trio.sleep(3)
    assert world.strategy.asked == pytest.approx([0, 0.1, 0.3, 0.7, 1, 1.5, 3.1])


async def test_fast_polling_ends_at_the_poll_interval(autojump_clock):
    async with open_connected(A, poll_interval=5) as world:
        world.transport.lose(A, gone=True)
        await trio.sleep(120)
    later = [at for at in world.strategy.asked if at > 6]
    assert min(b - a for a, b in pairwise(later)) >= 4.5


async def test_old_unlisted_peer_does_not_prolong_fast_polling(autojump_clock):
    async with open_connected(A, poll_interval=60) as world:
        world.transport.dial_in(B)
        await trio.sleep(200)
        await world.barnacle.refresh()
        count = world.strategy.count
        world.transport.lose(A)  # It reconnects immediately.
        await trio.sleep(10)
        assert world.strategy.count == count + 1


async def test_crash_looping_peer_backs_off(autojump_clock):
    async with open_world(A, poll_interval=10) as world:
        with trio.move_on_after(600):
            while True:
                await world.barnacle.wait_for_nodes(1)
                await trio.sleep(0.1)
                world.transport.lose(A)
        ups = [event.at for event in world.recorder.of(NodeUp)]
        assert len([at for at in ups if at < 60]) < 400
        assert len([at for at in ups if at > 540]) < 40
        assert world.barnacle.status().peers[A].flaps in (len(ups), len(ups) - 1)
        assert world.strategy.count < 80, "repeated losses do not cause fast polling"


async def test_manual_disconnect_is_undone(autojump_clock):
    async with open_connected(A, poll_interval=10) as world:
        await world.transport.disconnect(A)
        assert world.recorder.of(NodeDown)[0].reason == "closed_by_us"
        await trio.sleep(5)
        assert world.barnacle.nodes.value == frozenset()
        await world.barnacle.wait_for_nodes(1)
        assert trio.current_time() == 10


@pytest.mark.parametrize("abilities", [(), ("subscribe",)], ids=["polled", "subscribed"])
async def test_dial_without_connection_fails(abilities, autojump_clock):
    transport = FakeTransport(reachable=[A], abilities=abilities)
    transport.peer(A).lies = True
    async with open_world(A, transport=transport) as world:
        result = await world.barnacle.refresh()
        assert result.nodes == frozenset()
        assert isinstance(result.failed[A], PeerUnreachable)


async def test_loss_before_connect_returns_is_not_a_failed_dial(autojump_clock, caplog):
    class SlowToReturn(FakeTransport):
        async def connect(self, name):
            await super().connect(name)
            await trio.sleep(2)

    async with open_connected(A, transport=SlowToReturn(reachable=[A])) as world:
        await trio.sleep(1)
        world.transport.lose(A, "left")
        await trio.sleep(5)
        assert world.barnacle.status().peers[A].last_error is None
    assert caplog.messages == []


async def test_timeout_after_a_peer_has_dialled_in_is_not_blamed_for_its_loss(
    autojump_clock, caplog
):
    async with open_world(silent=[A], poll_interval=60) as world:
        await trio.sleep(1)
        world.transport.dial_in(A)
        await trio.sleep(10)
        world.transport.lose(A)
        await trio.sleep(1)
    [warning] = caplog.messages
    assert f"{A} lost its connection" in warning


@pytest.mark.parametrize(
    "error",
    [
        CookieRejected("no"),
        NameTakenError("no"),
        HandshakeRefused("no"),
        WrongPassword("user"),
        ExceptionGroup("of a nursery", [CookieRejected("no")]),
    ],
    ids=lambda error: type(error).__name__,
)
async def test_refusal_is_quarantined(error, autojump_clock):
    async with open_world(A, B, poll_interval=1) as world:
        world.transport.peer(A).on_connect = error
        await trio.sleep(5 + 10 + 20 + 40 - 1)
        assert len(world.transport.dials_of(A)) == 4
        status = world.barnacle.status().peers[A]
        assert status.state == "quarantined"
        assert isinstance(status.last_error, HandshakeRefused)
        await trio.sleep(1.5)
        assert len(world.transport.dials_of(A)) == 5
        assert world.barnacle.nodes.value == {B}
        assert isinstance((await world.barnacle.refresh()).failed[A], HandshakeRefused)
        world.transport.dial_in(A)
        assert world.barnacle.nodes.value == {A, B}
        assert world.barnacle.status().peers[A].state == "connected"


async def test_refusal_can_be_a_dataclass_with_a_location(autojump_clock):
    @dataclass
    class Refused(HandshakeRefused):
        location: int
        user: str

    async with open_world(A) as world:
        world.transport.peer(A).on_connect = Refused(9000, "user")
        await trio.sleep(1)
        assert world.barnacle.status().peers[A].state == "quarantined"


async def test_repeated_failure_is_logged_once(autojump_clock, caplog):
    caplog.set_level(logging.INFO, "barnacle_trio")
    async with open_world(A, B) as world:
        world.transport.peer(A).on_connect = CookieRejected("no")
        world.transport.peer(B).reachable = False
        await trio.sleep(100)
        assert world.strategy.count >= 19
    [about_a], [about_b] = ([line for line in caplog.messages if name in line] for name in (A, B))
    assert "refuses this node" in about_a
    assert about_b == f"[barnacle] cannot connect to {B}: it is not reachable; retrying"


async def test_bug_in_connect_is_logged_with_one_traceback(autojump_clock, caplog):
    async with open_world(A, B) as world:
        for name in (A, B):
            world.transport.peer(name).on_connect = KeyError("region")
        await trio.sleep(100)
    assert f"[barnacle] cannot connect to {A}: KeyError('region'); retrying" in caplog.messages
    assert [bool(record.exc_info) for record in caplog.records] == [True, False]
    assert ", in connect\n" in caplog.text


async def test_refresh_does_not_lengthen_quarantine(autojump_clock):
    async with open_world(A) as world:
        world.transport.peer(A).on_connect = CookieRejected("no")
        await trio.sleep(1)
        for _ in range(10):
            await world.barnacle.refresh()
        world.transport.peer(A).on_connect = None
        await world.barnacle.wait_for_nodes(1)
        assert len(world.transport.dials) == 12
        assert trio.current_time() == 5


@pytest.mark.parametrize(("abilities", "location"), [(["locate"], 1), (["locate"], None), ([], 1)])
async def test_quarantine_lasts_at_most_a_minute(abilities, location, autojump_clock):
    transport = FakeTransport(abilities=["subscribe", *abilities])
    transport.peer(A).on_connect = CookieRejected("no", location=location)
    async with open_world(A, transport=transport, poll_interval=100) as world:
        await trio.sleep(700)
    assert max(b - a for a, b in pairwise(world.transport.dials_of(A))) == 60


async def test_restart_ends_quarantine(autojump_clock):
    async with open_world(A) as world:
        peer = world.transport.peer(A)
        peer.location = 4711
        peer.on_connect = CookieRejected("no", location=4711)
        await trio.sleep(200)
        dials = len(world.transport.dials_of(A))
        peer.location = None
        await trio.sleep(20)
        peer.location = 4712
        peer.on_connect = None
        await world.barnacle.wait_for_nodes(1)
        assert trio.current_time() <= 226
        assert len(world.transport.dials_of(A)) == dials + 1


async def test_failed_lookup_keeps_the_quarantine(autojump_clock, caplog):
    class Failing(FakeTransport):
        async def _locate(self, name):
            lookups.append(name)
            raise OSError("no port mapper")

    lookups = []
    transport = Failing(reachable=[A], abilities=["subscribe", "locate"])
    async with open_connected(A, transport=transport, poll_interval=1) as world:
        transport.peer(A).on_connect = CookieRejected("no", location=1)
        transport.lose(A)
        await trio.sleep(4)
        assert world.barnacle.status().peers[A].state == "quarantined"
        assert len(transport.dials_of(A)) == 2
    assert lookups
    assert "no port mapper" not in caplog.text


async def test_restart_ends_quarantine_after_a_pause_during_a_lookup(autojump_clock):
    async def locate(name):
        await trio.sleep(1)
        return transport.peer(name).location

    transport = FakeTransport(reachable=[A])
    transport.locate = locate
    peer = transport.peer(A)
    peer.location, peer.on_connect = 1, CookieRejected("no", location=1)
    async with open_world(A, transport=transport) as world:
        await trio.sleep(2)
        await world.barnacle.refresh()  # This starts a lookup.
        await world.barnacle.pause(resume_after=1)
        await trio.sleep(140)  # The next dial is now due in almost a minute.
        peer.location, peer.on_connect = 2, None
        with trio.fail_after(7):
            await world.barnacle.wait_for_nodes(1)


async def test_hanging_lookup_blocks_nothing(autojump_clock):
    class Hanging(FakeTransport):
        lookups = 0
        peak = 0

        async def _locate(self, name):
            self.lookups += 1
            self.peak = max(self.peak, self.lookups)
            try:
                if name == A:
                    raise OSError("no port mapper")
                await trio.sleep_forever()
            finally:
                self.lookups -= 1

    names = make_names(50)
    transport = Hanging(reachable=[B])
    for name in [A, *names]:
        transport.peer(name).on_connect = CookieRejected("no", location=1)
    async with open_world(A, B, *names, transport=transport) as world:
        await trio.sleep(100)
        assert world.strategy.count >= 18
        assert transport.peak in range(1, 17)
        assert world.barnacle.nodes.value == {B}
        assert world.barnacle.status().restarts == 0


@pytest.mark.parametrize("interval", [5, 60])
async def test_flapping_is_logged_once(autojump_clock, caplog, interval):
    async with open_world(A) as world:
        for _ in range(6):
            await world.barnacle.wait_for_nodes(1)
            await trio.sleep(interval)
            world.transport.lose(A)
    [warning] = [line for line in caplog.messages if "times in a row" in line]
    assert "hidden=True" in warning


@pytest.mark.parametrize("max_dials", [1, 64])
async def test_max_dials_and_dial_timeout(max_dials, autojump_clock):
    names = make_names(3 * max_dials)
    async with open_world(silent=names, max_dials=max_dials, dial_timeout=3) as world:
        result = await world.barnacle.refresh()
        assert world.transport.most_dialling == max_dials
        assert set(result.failed) == set(names)
        assert {str(error) for error in result.failed.values()} == {"no response within 3 s"}
        assert 9 <= trio.current_time() <= 16  # Some dials were preempted and repeated.


async def test_silent_hosts_do_not_block_new_peer(autojump_clock):
    silent = make_names(150, "silent")
    async with open_world(A, B, silent=silent) as world:
        await world.barnacle.wait_for_nodes(2)
        assert trio.current_time() <= 150 / (56 - 16) + 1  # one second per batch of dials
        assert world.transport.most_dialling <= 64
        await trio.sleep(60)
        # All peers have been tried, so each dial now gets its full timeout.
        peers = world.barnacle.status().peers
        assert {str(peers[name].last_error) for name in silent} == {"no response within 7 s"}
        world.transport.come_back(C)
        world.strategy.answer = [*silent, A, B, C]
        started = trio.current_time()
        await world.barnacle.wait_for_nodes(3)
        # The limit is one poll interval, plus one second until a silent dial is preempted.
        assert trio.current_time() - started <= 5 * 1.1 + 1


@pytest.mark.parametrize("count", [150, pytest.param(500, marks=pytest.mark.slow)])
async def test_many_slow_peers_connect(autojump_clock, count, caplog):
    """There are more peers than slots, and each needs over a second, as TLS may under load."""
    names = make_names(count)
    transport = FakeTransport(reachable=names)
    for name in names:
        transport.peer(name).delay = 1.5
    async with open_world(*names, transport=transport) as world:
        result = await world.barnacle.refresh()
        assert result.nodes == set(names)
        assert not result.failed
        assert trio.current_time() <= 2 * 1.5 * count / 56 + 3
        assert world.recorder.of(NodeUp)[0].at <= 1.6
    assert "cannot connect" not in caplog.text


@pytest.mark.parametrize("max_dials", [8, 64])
async def test_lost_peer_preempts_silent_dials(max_dials, autojump_clock):
    silent = make_names(300, "silent")
    async with open_connected(A, max_dials=max_dials) as world:
        for name in silent:
            world.transport.peer(name).on_connect = HANG
        world.strategy.answer = [A, *silent]
        await trio.sleep(20)
        for delay in [0.0] * 10 + [1.5]:
            world.transport.peer(A).delay = delay
            world.transport.lose(A)
            lost = trio.current_time()
            await world.barnacle.wait_for_nodes(1)
            assert trio.current_time() - lost <= MAX_RESTART_BACKOFF + delay
            await trio.sleep(MIN_HEALTHY_UPTIME)
        assert world.transport.most_dialling == max_dials


async def test_lost_peer_may_take_the_only_slot(autojump_clock):
    async with open_connected(A, max_dials=1) as world:
        world.transport.peer(B).on_connect = HANG
        world.strategy.answer = [A, B]
        await trio.sleep(6)
        world.transport.lose(A)
        with trio.fail_after(MAX_RESTART_BACKOFF):
            await world.barnacle.wait_for_nodes(1)


async def test_new_peer_preempts_a_silent_dial_before_that_of_a_lost_peer(autojump_clock):
    first, second = make_names(2, "silent")
    options = {"max_dials": 3, "poll_interval": 1, "dial_timeout": 60}
    async with open_connected(A, silent=[first], **options) as world:
        world.transport.peer(A).delay = 10
        world.transport.lose(A)
        world.transport.peer(second).on_connect = HANG
        await trio.sleep(1)
        world.strategy.answer = [A, first, second]
        await trio.sleep(3)

        world.transport.come_back(B)
        world.strategy.answer = [A, B, first, second]
        await trio.sleep(8)
        assert world.barnacle.nodes.value == {A, B}
        assert len(world.transport.dials_of(A)) == 2, "its dial was not cancelled"


@pytest.mark.parametrize("refreshes", [False, True])
async def test_silent_hosts_do_not_starve_returning_peer(refreshes, autojump_clock):
    silent = make_names(10, "silent")
    async with open_connected(A, silent=silent, max_dials=4) as world:
        world.transport.lose(A, gone=True)
        await trio.sleep(90)
        world.transport.come_back(A)
        with trio.fail_after(5 + 3 * 7):
            while not world.barnacle.nodes.value:
                with trio.move_on_after(1):
                    if refreshes:
                        await world.barnacle.refresh()
                    await trio.sleep_forever()


async def test_restarting_peer_does_not_starve_slow_dials(autojump_clock):
    async with open_connected(A, B, silent=make_names(6, "silent"), max_dials=4) as world:
        world.transport.lose(A, gone=True)
        await trio.sleep(90)
        world.transport.lose(B, gone=True)
        world.transport.come_back(A)
        world.transport.peer(A).delay = 3
        with trio.fail_after(5 + 4 * 7):
            await world.barnacle.wait_for_nodes(1)


async def test_new_peer_preempts_lost_peers(autojump_clock):
    old = make_names(300, "old")
    async with open_connected(*old) as world:
        await trio.sleep(40)
        for name in old:
            world.transport.peer(name).on_connect = HANG
            world.transport.lose(name, "silent")
        await trio.sleep(10)
        world.transport.come_back(A)
        world.strategy.answer = [*old, A]
        started = trio.current_time()
        await world.barnacle.nodes.wait_value(lambda nodes: A in nodes)
        assert trio.current_time() - started <= 5 * 1.1 + 2


@pytest.mark.parametrize(("count", "max_dials"), [(4, 4), (100, 64)])
async def test_lost_peers_do_not_keep_preempting_each_other(count, max_dials, autojump_clock):
    old = make_names(count, "old")
    async with open_connected(A, *old, max_dials=max_dials) as world:
        await trio.sleep(40)
        world.transport.dials.clear()
        for name in old:
            world.transport.peer(name).on_connect = HANG
            world.transport.lose(name)
        await trio.sleep(0.5)
        world.transport.lose(A)
        with trio.fail_after(1):
            await world.barnacle.wait_for_nodes(1)
        await trio.sleep(5)
        assert len(world.transport.dials) <= 2 * count


@pytest.mark.parametrize("max_dials", [1, 4])
async def test_restarting_peers_cannot_keep_all_slots(max_dials, autojump_clock):
    old = make_names(2 * max_dials, "old")
    async with open_connected(*old, max_dials=max_dials, dial_timeout=2) as world:
        for name in old:
            world.transport.peer(name).delay = 0.8
            world.transport.lose(name, gone=True)
        world.transport.come_back(A)
        world.transport.peer(A).delay = 1.5
        world.strategy.answer = [*old, A]
        with trio.fail_after(5 + (1 + 3 * 3) * 2):
            await world.barnacle.wait_for_nodes(1)


async def test_lost_peer_comes_first_after_a_pause(autojump_clock):
    async with open_connected(A, silent=make_names(10, "silent"), max_dials=2) as world:
        await trio.sleep(40)
        await world.barnacle.pause()
        await trio.sleep(600)
        world.transport.lose(A)
        await world.barnacle.resume()
        with trio.fail_after(1):
            await world.barnacle.wait_for_nodes(1)


class UncancellableTransport(FakeTransport):
    """A transport whose dials ignore cancellation, like dials that run in threads."""

    async def connect(self, name):
        with trio.CancelScope(shield=name.startswith("stubborn")):
            await super().connect(name)


async def test_uncancellable_dial_blocks_nothing(autojump_clock):
    stubborn = make_names(20, "stubborn")
    silent = make_names(200, "silent")
    transport = UncancellableTransport(reachable=[A, *stubborn])
    for name in stubborn:
        transport.peer(name).delay = 30.0
    async with open_world(A, *stubborn, silent=silent, transport=transport) as world:
        await world.barnacle.wait_for_nodes(1)
        assert trio.current_time() <= 15


async def test_failure_of_an_uncancellable_dial_is_reported(autojump_clock):
    [stubborn] = make_names(1, "stubborn")
    transport = UncancellableTransport(reachable=[A])
    async with open_connected(A, transport=transport, max_dials=1) as world:
        transport.peer(stubborn).delay = 6
        world.strategy.answer = [A, stubborn]
        await trio.sleep(6)
        transport.lose(A)  # Its dial tries to take the slot.
        await world.barnacle.wait_for_nodes(1)
        assert isinstance(world.barnacle.status().peers[stubborn].last_error, PeerUnreachable)


class DialsPerPass(trio.abc.Instrument):
    """Counts the dials that start in each pass of the event loop."""

    def __init__(self, transport):
        self._transport = transport
        self._totals = [0]

    def before_io_wait(self, timeout):
        self._totals.append(len(self._transport.dials))

    @property
    def peak(self):
        return max(after - before for before, after in pairwise(self._totals))


async def test_few_dials_start_per_pass(autojump_clock):
    transport = FakeTransport(reachable=[A])
    names = make_names(200, "c")
    passes = DialsPerPass(transport)
    trio.lowlevel.add_instrument(passes)
    try:
        async with open_world(A, *names, transport=transport) as world:
            await world.barnacle.refresh()
    finally:
        trio.lowlevel.remove_instrument(passes)
    assert {name for _at, name in transport.dials} == {A, *names}
    assert trio.current_time() < 0.1, "the dials are not delayed"
    assert passes.peak == DIALS_PER_PASS


async def test_lag_throttles_dials(autojump_clock):
    """A node with 1 % of a core could not finish any of 60 concurrent dials in time."""
    async with open_world(silent=make_names(200, "c")) as world:
        while trio.current_time() < 2:
            autojump_clock.jump(0.1)  # Other processes use the core.
            await trio.lowlevel.checkpoint()
        assert 2 <= world.transport.most_dialling <= 20


async def test_dials_are_throttled_only_while_the_lag_lasts(autojump_clock, nursery):
    class SlowPasses(trio.abc.Instrument):
        def before_io_wait(self, timeout):
            if trio.current_time() < 10:
                autojump_clock.jump(0.2)

    names = make_names(20)
    transport = FakeTransport()
    for name in names:
        transport.peer(name).on_connect = HANG
    trio.lowlevel.add_instrument(SlowPasses())
    nursery.start_soon(partial(run_once, ScriptedStrategy(names), transport, dial_timeout=60))

    while trio.current_time() < 10:
        await trio.lowlevel.checkpoint()
    assert transport.most_dialling == MIN_CONCURRENT_DIALS

    await trio.sleep(10)
    assert transport.most_dialling == len(names)


async def test_own_dials_count_once_under_lag(autojump_clock):
    throttle = DialThrottle()
    throttle.record_lag(trio.current_time(), 10.0)
    _throttle.set(throttle)
    async with open_world(silent=make_names(10)) as world:
        await trio.sleep(0.5)
        assert world.transport.most_dialling == MIN_CONCURRENT_DIALS


@pytest.mark.parametrize("passes_before_block", [4, 11, 13])
async def test_single_stall_does_not_throttle(passes_before_block, autojump_clock):
    async with open_world(*make_names(3, "live"), silent=make_names(12, "dead")) as world:
        for _ in range(passes_before_block):
            await trio.lowlevel.checkpoint()
        autojump_clock.jump(0.5)
        with trio.fail_after(3):
            await world.barnacle.wait_for_nodes(3)


@pytest.mark.parametrize(("lag", "limit"), [(0, 10), (0.003, 10), (0.01, 10), (0.02, 5), (1.0, 4)])
def test_throttle_limit_and_decay(lag, limit):
    throttle = DialThrottle()
    throttle.record_lag(10.0, lag)
    assert throttle.limit(0, 10) == limit

    throttle.dials = 3  # These belong to another barnacle.
    assert throttle.limit(0, 10) == (limit if limit == 10 else limit - 3)

    for now in (11.0, 12.0):
        throttle.record_lag(now, 0.0)
    assert throttle.lag == lag / 4


async def test_many_barnacles_get_more_dials_under_lag(autojump_clock):
    async with open_all(open_connected(A) for _ in range(20)):
        await trio.sleep(1)
        throttle = _throttle.get()
        throttle.record_lag(trio.current_time(), 1.0)
        assert throttle.limit(0, 10) == 5
    assert throttle.limit(0, 10) == 4
