"""Tests of the order and timing of peer events, with in-memory nodes on a virtual clock."""

from contextlib import suppress

import pytest
import trio

from barnacle_trio import Atom, Down, NameTakenError, NodeCrashed, PeerDown, PeerUp, Pid
from barnacle_trio._beam.connections import peers
from barnacle_trio.testing._memory import MemoryNetwork, open_memory_nodes
from tests.support.memory_pairs import A, B, C


def record(node):
    """Return a list that collects the node's peer changes."""
    changes = []
    node.subscribe(changes.append)
    return changes


def summarize(changes):
    """Summarize peer changes as "up", or as the reason for going down."""
    return [change.reason if isinstance(change, PeerDown) else "up" for change in changes]


@pytest.mark.parametrize("hidden", [False, True])
async def test_connected_nodes_see_each_other(hidden, autojump_clock, network):
    async with network.open_node(A, hidden=hidden) as a, network.open_node(B) as b:
        changes = record(a)
        for _ in range(3):
            await a.connect(B)
            await a.connect(A)
        await b.connect(A)
        assert summarize(changes) == ["up"]
        for node, other in ((a, B), (b, A)):
            assert node.nodes.value == (set() if hidden and node is b else {other})
            assert node.hidden_nodes.value == ({other} if hidden else set())
            assert set(await node.list_nodes()) == {other}
            assert set(await node.list_visible()) == (set() if hidden else {other})
            assert await node.ping(other)
        assert await a.ping(A)
        assert not await a.ping("nobody@memory")


async def test_ping_times_out(autojump_clock, network):
    async with network.open_node(A, failure_timeout=100) as a, network.open_node(B):
        await a.connect(B)
        network.cut(A, B)
        started = trio.current_time()
        assert not await a.ping(B)
        assert trio.current_time() - started == pytest.approx(7.0)


async def test_tiny_intervals_do_not_stall_clock(autojump_clock, network):
    async with network.open_node(A, failure_timeout=3):
        await trio.sleep(60)


@pytest.mark.parametrize("cancelled", [False, True])
async def test_leaving_is_reported_as_left(cancelled, autojump_clock, network):
    async with network.open_node(A) as a:
        changes = record(a)
        with trio.CancelScope() as scope:
            async with network.open_node(B) as b:
                await b.connect(A)
                await a.nodes.wait_value(frozenset({B}))
                left = record(b)
                if cancelled:
                    scope.cancel()
                    await trio.sleep_forever()
        await a.nodes.wait_value(frozenset())
        assert summarize(changes) == ["up", "left"]
        assert summarize(left) == ["closed_by_us"]


async def test_disconnect_is_reported_on_both_sides(a, b, autojump_clock):
    ours = record(a)
    theirs = record(b)
    await a.connect(B)
    await b.nodes.wait_value(frozenset({A}))
    await a.disconnect(B)
    assert summarize(ours) == ["up", "closed_by_us"]
    await b.nodes.wait_value(frozenset())
    assert summarize(theirs) == ["up", "lost"]
    await a.disconnect(B)
    assert summarize(ours) == ["up", "closed_by_us"]


async def test_restart_replaces_connection(autojump_clock, network):
    async with network.open_node(A) as a:
        changes = record(a)
        async with network.open_node(B) as old:
            await old.connect(A)
            network.cut(A, B)  # The goodbye never arrives.
        network._cut.clear()
        async with network.open_node(B) as new:
            await new.connect(A)
            assert summarize(changes) == ["up", "replaced", "up"]
            ups = [change for change in changes if isinstance(change, PeerUp)]
            assert ups[0].creation != ups[1].creation == new.creation


async def test_duplicate_name_is_rejected(autojump_clock, network):
    async with network.open_node(A):
        with pytest.raises(NameTakenError):
            async with network.open_node(A):
                raise AssertionError("two nodes have the same name")


async def test_body_exception_is_not_wrapped(autojump_clock):
    with pytest.raises(KeyError, match="mine"):
        async with open_memory_nodes(A, B):
            raise KeyError("mine")


async def test_closed_node_raises(autojump_clock):
    with suppress(KeyError):
        async with open_memory_nodes(A, B) as (a, _b):
            raise KeyError("mine")

    for use in (a.connect, a.disconnect, a.ping):
        with pytest.raises(trio.ClosedResourceError, match="closed"):
            await use(B)


async def test_background_failure_crashes_node(a, autojump_clock):
    async def fail():
        await trio.lowlevel.checkpoint()
        raise RuntimeError("broken")

    async def run_with_a_broken_task():
        async with MemoryNetwork().open_node(C) as c:
            c._runtime.nursery.start_soon(fail)
            await trio.sleep_forever()

    with pytest.raises(NodeCrashed) as caught:
        await run_with_a_broken_task()
    assert caught.value.__cause__ is not None
    await a.connect(B)


async def test_up_is_reported_before_down(autojump_clock):
    async with open_memory_nodes(A, B) as (a, _b):

        def lose(change):
            connection = a._runtime.peers.get(change.node)
            if isinstance(change, PeerUp) and connection is not None:
                connection.close("lost")  # As after a failed write.

        a.subscribe(lose)
        changes = record(a)
        await a.connect(B)
        assert summarize(changes) == ["up", "lost"]


async def test_goodbye_arrives_after_heal(autojump_clock):
    network = MemoryNetwork()
    async with network.open_node(A) as a:
        async with network.open_node(B):
            await a.connect(B)
            changes = record(a)
            network.cut(A, B)
        network.heal(A, B)
        await trio.sleep(0.1)
        assert summarize(changes) == ["left"]


async def test_goodbye_is_sent_after_stall(autojump_clock, network):
    async with network.open_node(A) as a:
        async with network.open_node(B) as b:
            await b.connect(A)
            changes = record(a)
            connection = b._runtime.peers.get(A)
            flush = connection.writer.flush

            async def stall_and_flush():
                connection.writer.flush = flush
                autojump_clock.jump(2 * peers.GOODBYE_TIMEOUT)
                await flush()

            connection.writer.flush = stall_and_flush

        await a.nodes.wait_value(frozenset())
        assert summarize(changes)[-1] == "left"


async def test_failed_link_leaves_no_state(autojump_clock):
    nowhere = Pid(node=Atom("nowhere"), id=1, serial=0, creation=1)
    async with open_memory_nodes(A) as (a,), a.open_mailbox() as box, a.open_mailbox() as other:
        ref = other.monitor(box.pid)
        with pytest.raises(ValueError, match="nowhere"):
            box.link(nowhere)
        a._runtime.processes.close(box._inbox)
        assert await other.receive() == Down(ref, box.pid, Atom("normal"))


async def silence_after_connecting(network, a):
    """Cut the network as soon as B is up, and return the seconds until `a` notices."""

    def cut(change):
        if isinstance(change, PeerUp):
            network.cut(A, B)

    unsubscribe = a.subscribe(cut)
    await a.connect(B)
    unsubscribe()
    started = trio.current_time()
    await a.nodes.wait_value(frozenset())
    network.heal(A, B)
    return trio.current_time() - started


async def test_probe_support_is_remembered(autojump_clock, network):
    """Simulate a network where handshakes succeed, but each new connection then hangs."""
    async with network.open_node(A) as a:
        async with network.open_node(B):
            await a.connect(B)
            changes = record(a)
            await trio.sleep(100)
            assert changes == []
            await a.disconnect(B)
            for _ in range(3):
                assert 7.5 <= await silence_after_connecting(network, a) <= 13
            assert summarize(changes)[-1] == "silent"
        async with network.open_node(B):  # Nothing is known about the restarted node.
            assert 45 <= await silence_after_connecting(network, a) <= 75


async def test_busy_peer_is_still_probed(a, b, autojump_clock):
    await a.connect(B)
    for _ in range(60):
        await trio.sleep(1)
        await b.send(("nobody", A), "news")
    (connection,) = a._runtime.peers
    assert connection.health.last_probe_at == pytest.approx(
        trio.current_time(), abs=peers.PROBE_INTERVAL + 1
    )


async def test_peer_memory_is_bounded(autojump_clock, monkeypatch, network):
    monkeypatch.setattr(peers, "MAX_REMEMBERED_PEERS", 1)
    async with network.open_node(A) as a, network.open_node(B), network.open_node("c@memory"):
        for name in (B, "c@memory"):
            await a.connect(name)
            await trio.sleep(1)
            await a.disconnect(name)
        assert 45 <= await silence_after_connecting(network, a) <= 75
