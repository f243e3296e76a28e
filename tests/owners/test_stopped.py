"""When a node is stopped, what it then does, and what other programs notice of it."""

import asyncio
import logging
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio

from barnacle_trio import (
    Atom,
    BarnacleError,
    ConfigurationError,
    DiscoveryError,
    PeerUnreachable,
    epmd,
    fallback,
    merge,
    only,
    open_barnacle,
    peers_of,
    remote,
)
from barnacle_trio._core.strategy import NothingListed
from barnacle_trio.testing import MemoryNetwork, ScriptedStrategy
from tests.owners.test_healthy_network import open_client, own, running
from tests.support.cluster_lab import open_all

A, B, C, D = NAMES = [f"{letter}@memory" for letter in "abcd"]
CLIENT = "ANONYMOUS1_abcdef@memory"
NOTICED = 12  # seconds after which a silent peer has been disconnected


def quorum_of(node):
    return node._runtime.cluster.driver


async def is_free(node, name="x"):
    async with node.lock(name, wait=False) as held:
        return held


@asynccontextmanager
async def open_mesh(network, count=3, **options):
    async with open_all(network.open_node(name, **options) for name in NAMES[:count]) as nodes:
        for number, node in enumerate(nodes):
            for other in nodes[:number]:
                await node.connect(other.name)
        yield nodes


async def isolate(network, name=A):
    for other in {A, B, C} - {name}:
        network.cut(name, other)
    await trio.sleep(NOTICED)


def count_dials(monkeypatch, node):
    dials = []
    interface = node._runtime.network
    dial = interface.dial

    async def record(name):
        dials.append(name)
        return await dial(name)

    monkeypatch.setattr(interface, "dial", record)
    return dials


# -- A stopped node --------------------------------------------------------------------------------


async def test_stopped_node_gives_the_reason_and_logs_it_once(network, autojump_clock, caplog):
    reason = rf"only 1 of 3 nodes can be reached \(missing: {B}, {C}\)"
    async with open_mesh(network, member=True) as (a, _, _), trio.open_nursery() as nursery:
        with pytest.raises(PeerUnreachable, match=f"lost the lock 'x', because {reason}"):
            async with a.lock("x"):
                await isolate(network)
        with pytest.raises(PeerUnreachable, match=f"cannot take the lock 'x', because {reason}"):
            await is_free(a)

        caplog.clear()
        with trio.fail_after(1):
            await nursery.start(a.serve_singleton, Atom("server"), trio.sleep)
        await trio.sleep(300)
        assert "singleton" not in caplog.text
        assert [event.event for event in a.status().events].count("stopped") == 1
        nursery.cancel_scope.cancel()


async def test_waiter_without_a_barnacle_reconnects(network, autojump_clock):
    async with open_mesh(network) as (a, _, _):
        await isolate(network)
        network.heal(A, B)
        with trio.fail_after(1):
            async with a.lock("x"):
                assert a.nodes.value == {B}


async def test_allow_minority_lets_the_smaller_side_continue(network, autojump_clock):
    async with open_mesh(network, allow_minority=True) as (a, _, _), a.lock("x"):
        await isolate(network)
        assert await is_free(a, "y")


async def test_stopped_node_refuses_the_locks_of_a_client(network, autojump_clock):
    async with open_mesh(network), open_client(network, D) as client:
        await client.connect(A)
        assert await is_free(client)
        await isolate(network)
        assert not await is_free(client)
        network.heal(A, B)
        with trio.fail_after(10):  # The refusal has made `a` look for its peers.
            async with client.lock("x"):
                pass


async def test_node_without_locks_reports_the_stop_that_holds_up_a_peer(
    network, autojump_clock, caplog
):
    async with open_mesh(network) as (a, _, _), open_client(network, CLIENT) as client:
        await client.connect(A)
        await isolate(network)
        assert a.status().stopped is None

        with trio.move_on_after(60):
            async with client.lock("x"):
                pytest.fail("a stopped node has granted a lock")
        assert a.status().stopped.missing == (B, C)
        assert caplog.text.count("locks and singletons are stopped here") == 1

        await trio.sleep(60)
        assert a.status().stopped is None


async def test_stopped_member_still_registers_names(network, autojump_clock):
    async with open_mesh(network, member=True) as (a, _, _):
        await isolate(network)
        async with a.open_mailbox() as box:
            assert quorum_of(a).is_stopped
            assert await a.register_name(Atom("x"), box)


async def test_drain_of_a_stopped_node_ends_the_wait_of_a_served_call(network, autojump_clock):
    @remote
    async def bill() -> None:
        async with a.lock("x"):
            pytest.fail("a stopped node has taken a lock")

    async def call():
        with pytest.raises((BarnacleError, trio.ClosedResourceError)):
            await a.run(bill)

    async with open_mesh(network) as (a, _, _), trio.open_nursery() as nursery:
        await nursery.start(a.serve, bill)
        await isolate(network)
        nursery.start_soon(call)
        await trio.sleep(1)
        with trio.fail_after(5):
            await a.drain(4)


def test_asyncio_block_is_cancelled_when_its_node_stops():
    steps = []

    async def hold(node, network):
        async with node.lock("x"):
            network.cut(A, B)
            network.cut(A, C)
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0.05)
                steps.append("cleaned up")

    async def main():
        network = MemoryNetwork()
        async with open_mesh(network, failure_timeout=0.5) as (a, _, _):
            with pytest.raises(PeerUnreachable, match="only 1 of 3 nodes"):
                await hold(a, network)
            assert not asyncio.current_task().cancelling()

    asyncio.run(main())
    assert steps == ["cleaned up"]


# -- Programs without locks ------------------------------------------------------------------------


async def test_program_without_locks_notices_nothing(network, autojump_clock, caplog, monkeypatch):
    caplog.set_level(logging.INFO)
    async with open_mesh(network) as (a, b, c):
        dials = count_dials(monkeypatch, a)
        for peer in (b, c):
            await peer.disconnect(A)
        await trio.sleep(5)
        first_dials = len(dials)
        await trio.sleep(300)

        assert quorum_of(a).is_stopped
        assert len(dials) == first_dials <= 8
        assert not a.nodes.value
        assert "locks" not in caplog.text


async def test_tool_that_visits_one_node_after_another_is_not_stopped(network, autojump_clock):
    async with open_mesh(network), network.open_node(D) as tool:
        for name in (A, B, C):
            await tool.connect(name)
            await tool.disconnect(name)
        await trio.sleep(5)
        assert await is_free(tool)


async def test_owner_that_disconnects_its_peers_loses_its_lock(network, autojump_clock):
    async def hold_and_leave():
        async with a.lock("x"):
            await a.disconnect(B)
            await a.disconnect(C)
            await trio.sleep(5)

    async with open_mesh(network) as (a, _, _):
        with pytest.raises(PeerUnreachable, match="only 1 of 3"):
            await hold_and_leave()
        assert not a.nodes.value


# -- Kept grants -----------------------------------------------------------------------------------


@pytest.mark.parametrize(("reason", "seconds"), [("lost", 0), ("silent", 10)])
async def test_lock_of_a_client_is_kept_only_if_it_is_silent(
    reason, seconds, network, autojump_clock
):
    async def hold():
        with suppress(PeerUnreachable):
            async with client.lock("x"):
                await trio.sleep_forever()

    async with network.open_node(A) as a, open_client(network, CLIENT) as client:
        await client.connect(A)
        async with running(hold):
            await trio.sleep(1)
            network.cut(A, CLIENT)
            a._runtime.peers.get(CLIENT).close(reason)
            lost_at = trio.current_time()
            async with a.lock("x"):
                assert seconds <= trio.current_time() - lost_at <= seconds + 1


async def test_returning_peer_frees_the_locks_that_it_has_released(network, autojump_clock):
    async with open_mesh(network, 2) as (a, b), b.lock("kept"):
        async with b.lock("released"):
            await a.disconnect(B)
        await a.connect(B)
        await trio.sleep(0.1)
        assert await is_free(a, "released")
        await trio.sleep(30)
        assert a._runtime.cluster.locks.holder("kept") == B


# -- Discovery -------------------------------------------------------------------------------------


async def test_node_is_stopped_until_discovery_answers(network, autojump_clock):
    strategy = ScriptedStrategy(DiscoveryError("down"), [B])
    async with (
        network.open_node(B) as b,
        b.lock("x"),
        network.open_node(A) as a,
        open_client(network, CLIENT) as client,
        open_barnacle(strategy, a),
    ):
        await client.connect(A)  # A client knows of no owner.
        with pytest.raises(PeerUnreachable, match="discovery has not answered"):
            await is_free(a)
        with trio.move_on_after(60):
            async with a.lock("x"):
                pytest.fail("the lock has two owners")
        assert await is_free(a, "y")


async def test_node_is_not_stopped_before_its_delayed_dials(network, autojump_clock):
    names = [f"w{number}@memory" for number in range(100)]
    async with network.open_node(A) as a, open_barnacle(epmd(names), a):
        for _ in range(50):
            await trio.sleep(0.1)
            assert not quorum_of(a).is_stopped


async def test_no_such_name_is_an_answer(network, autojump_clock):
    strategy = ScriptedStrategy(NothingListed("no such name"))
    async with network.open_node(A) as a, open_barnacle(strategy, a):
        assert await is_free(a)


@pytest.mark.parametrize("other", [NothingListed("no such name"), [], [A]], ids=str)
async def test_each_merged_source_must_answer(other, network, autojump_clock):
    failing = ScriptedStrategy(DiscoveryError("down"), NothingListed("no such name"))
    strategy = only(merge(ScriptedStrategy(other), failing), "*")
    async with network.open_node(A) as a, open_barnacle(strategy, a) as barnacle:
        with pytest.raises(PeerUnreachable, match="discovery has not answered"):
            await is_free(a)
        with suppress(DiscoveryError):
            await barnacle.refresh()
        assert await is_free(a)


async def test_one_answer_is_enough_for_a_fallback(network, autojump_clock):
    sources = map(ScriptedStrategy, [NothingListed("no such name"), DiscoveryError("down")])
    async with network.open_node(A) as a, open_barnacle(fallback(*sources), a):
        assert await is_free(a)


async def test_stop_names_the_pause_that_keeps_discovery_from_answering(network, autojump_clock):
    strategy = ScriptedStrategy(DiscoveryError("down"))
    async with network.open_node(A) as a, open_barnacle(strategy, a) as barnacle:
        await barnacle.pause()
        with pytest.raises(PeerUnreachable, match="the barnacle is paused, so resume it"):
            await is_free(a)
        await barnacle.resume()
        with pytest.raises(PeerUnreachable, match="check the strategy"):
            await is_free(a)


async def test_failing_barnacle_does_not_cancel_an_earlier_lock(network, autojump_clock):
    async with network.open_node(A) as a:
        async with a.lock("x"), open_barnacle(ScriptedStrategy(DiscoveryError("down")), a):
            await trio.sleep(30)
            assert quorum_of(a).is_stopped
        assert await is_free(a)


@pytest.mark.parametrize("stranger", ["absent", "not allowed", "hidden"])
async def test_listed_strangers_do_not_delay_a_lock(stranger, network, autojump_clock):
    options = {"hidden": stranger == "hidden"}
    others = [] if stranger == "absent" else [B, C]
    async with (
        open_all(network.open_node(name, **options) for name in others),
        network.open_node(A, allow=D if stranger == "not allowed" else None) as a,
        open_barnacle(epmd([A, B, C]), a),
    ):
        with trio.fail_after(1):
            assert await is_free(a)


@pytest.mark.parametrize("source", ["registry", "paused", "peers_of"])
async def test_only_a_working_registry_drops_missing_peers(source, network, autojump_clock):
    listed = [A, B, C]
    strategy = peers_of([A]) if source == "peers_of" else partial(list_names, listed)
    async with open_mesh(network) as (a, _, _), open_barnacle(strategy, a) as barnacle:
        await isolate(network)
        del listed[1:]
        if source == "paused":
            await barnacle.pause()
        await trio.sleep(55)
        assert quorum_of(a).is_stopped
        await trio.sleep(20)
        assert quorum_of(a).is_stopped is (source != "registry")
        assert quorum_of(a).has_gone(B) is (source == "registry")


async def list_names(names, _local):
    await trio.lowlevel.checkpoint()
    return names


async def test_pruned_peers_are_not_missed(network, autojump_clock):
    listed = [A, B, C]
    async with (
        open_mesh(network) as (a, _, _),
        open_barnacle(partial(list_names, listed), a, max_prune=1),
        a.lock("x"),
    ):
        listed[1:] = [D]
        await trio.sleep(120)
        assert not a.nodes.value


# -- A freeze, a refusal and a cordon --------------------------------------------------------------


async def test_freeze_cancels_only_if_a_peer_could_take_over(network, autojump_clock):
    async def hold_while_frozen():
        async with a.lock("x"):
            a._runtime.cluster.check(frozen_for=20)
            await trio.sleep(1)

    async with network.open_node(A) as a, network.open_node(B):
        await hold_while_frozen()
        await a.connect(B)
        with pytest.raises(PeerUnreachable, match="frozen for 20 s"):
            await hold_while_frozen()


async def test_refusal_ends_with_a_voter_on_another_host(network, autojump_clock):
    owners = []
    async with (
        network.open_node(A, member=True) as a,
        network.open_node(B),
        network.open_node("far@elsewhere"),
    ):
        a._runtime.cluster.locks.refuse_while_local("pass a strategy")
        await a.connect(B)
        async with running(own, a, "singleton", owners):
            with pytest.raises(ConfigurationError, match="pass a strategy"):
                await is_free(a)
            await trio.sleep(5)
            assert not owners

            await a.connect("far@elsewhere")
            await trio.sleep(2)
            assert await is_free(a)
            assert owners == [A]


async def test_singleton_moves_off_a_cordoned_node(network, autojump_clock):
    owners = []
    async with open_mesh(network, 2, member=True) as (a, b), running(own, a, "singleton", owners):
        await trio.sleep(1)
        async with running(own, b, "singleton", owners), a.lock("x"):
            await trio.sleep(1)
            assert await a.cordon()
            await trio.sleep(0.5)
            assert owners == [B]

        await trio.sleep(30)
        assert not owners
        assert a.status().singletons.standby == 1
        await a.uncordon()
        await trio.sleep(0.5)
        assert owners == [A]


@pytest.mark.parametrize(("grace", "finishes"), [(10, True), (1, False)])
async def test_cordon_lets_the_calls_of_a_singleton_finish(
    grace, finishes, network, autojump_clock
):
    finished = []

    @remote
    async def work() -> None:
        await trio.sleep(5)
        finished.append(True)

    async def call():
        with suppress(BarnacleError):
            await b.run(work)

    async with (
        open_mesh(network, 2, member=True) as (a, b),
        running(a.run_singleton, Atom("worker"), partial(a.serve, work)),
        running(call),
    ):
        await trio.sleep(1)
        await a.cordon(grace)
        assert await a.whereis_name(Atom("worker")) is None
        assert bool(finished) is finishes
