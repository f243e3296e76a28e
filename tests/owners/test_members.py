"""Tests of Python members, with in-memory nodes on a virtual clock."""

import logging
from contextlib import suppress
from itertools import combinations
from random import Random

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import (
    Atom,
    ConfigurationError,
    Down,
    GlobalName,
    PeerUnreachable,
    ProcessDown,
    ProcessExit,
    RemoteError,
    open_barnacle,
    run_once,
    serve_barnacle,
)
from barnacle_trio._beam.protocol.control import GEN_CALL, reply_to
from barnacle_trio._owners.keys import GLOBAL, GLOBAL_NAME_SERVER
from barnacle_trio._owners.names import member_names, name_table
from barnacle_trio._owners.names.merging import MergeCoordinator
from barnacle_trio._status.render import render_text
from barnacle_trio.etf import EncodeError
from barnacle_trio.testing import MemoryNetwork, open_memory_nodes
from tests.support.cluster_lab import open_all
from tests.support.scale import scaled

A = "a@memory"
B = "b@memory"
C = "c@memory"
X = Atom("x")
Y = Atom("y")


async def lookup_on(name, *nodes):
    """Look up a name on each node, and return the set of results."""
    return {await node.whereis_name(name) for node in nodes}


def open_members(network, *names):
    return open_all(network.open_node(name, member=True) for name in names)


@pytest.fixture
async def pair():
    """Two connected members."""
    async with open_memory_nodes(A, B, member=True) as (a, b):
        await a.connect(B)
        yield a, b


async def test_name_lives_as_long_as_process(autojump_clock):
    async with open_memory_nodes(A, B, C, member=True) as (a, b, c), c.open_mailbox() as other:
        await a.connect(B)
        await c.connect(B)  # The members complete the mesh themselves.
        async with a.open_mailbox() as box:
            assert await a.register_name(X, box)
            assert await lookup_on(X, a, b, c) == {box.pid}
            assert await a.register_name(X, box)  # Registering is idempotent.
            assert not await c.register_name(X, other)
            await c.send(GlobalName(X), b"hello")
            assert await box.receive() == b"hello"
            ref = other.monitor(GlobalName(X))
            with pytest.raises(ConfigurationError, match="another global name"):
                await b.register_name(Y, box)
        assert await other.receive() == Down(ref, GlobalName(X), Atom("normal"))
        await wait_all_tasks_blocked()
        assert await lookup_on(X, a, b, c) == {None}
        assert await b.register_name(X, other)
        await a.unregister_name(X)
        assert await lookup_on(X, a, b, c) == {None}
        with pytest.raises(ProcessDown, match="global name"):
            await a.call(GlobalName(X), 1)
        assert a.nodes.value == {B, C}


@pytest.mark.parametrize("hidden", [False, True])
async def test_guest_uses_member_names(hidden, autojump_clock, network):
    async with (
        open_members(network, A, B) as (a, b),
        network.open_node(C, hidden=hidden) as guest,
        network.open_node("d@memory") as lone,
        guest.open_mailbox() as box,
        a.open_mailbox() as other,
    ):
        await a.connect(B)
        await lone.connect(C)
        with pytest.raises(PeerUnreachable, match="no Python node with member=True"):
            await lone.whereis_name(X)
        await guest.connect(A)
        assert await guest.register_name(X, box)
        assert await lookup_on(X, a, b, guest) == {box.pid}
        assert not await a.register_name(X, other)
        with pytest.raises(ConfigurationError, match="another global name"):
            await guest.register_name(Y, box)
        for node in (A, B):
            await guest.disconnect(node)
        await wait_all_tasks_blocked()
        assert await lookup_on(X, a, b) == {None}
        await guest.connect(B)  # The guest restores its names.
        await trio.sleep(1)
        assert await lookup_on(X, a, b) == {box.pid}
        await guest.unregister_name(X)
        assert await lookup_on(X, a, b, guest) == {None}


async def test_lookup_while_member_leaves(autojump_clock, network):
    async with (
        network.open_node(B, member=True) as b,
        network.open_node(C) as guest,
        guest.open_mailbox() as box,
        trio.open_nursery() as nursery,
    ):
        async with network.open_node(A, member=True) as a:
            for one, other in ((a, B), (guest, A), (guest, B)):
                await one.connect(other)
            assert await guest.register_name(X, box)

            async def ask():
                while guest.nodes.value != {B}:
                    assert await guest.whereis_name(X) == box.pid

            for _ in range(20):
                nursery.start_soon(ask)
                await trio.lowlevel.checkpoint()
        assert b.nodes.value == {C}


@pytest.mark.parametrize("hidden", [False, True])
async def test_foreign_node_blocks_no_name(hidden, autojump_clock, network):
    """Like a Go node, the foreign node replies "ok" to every ``global_name_server`` call."""
    async with (
        network.open_node(A, member=True) as a,
        network.open_node(B, hidden=hidden) as guest,
        network.open_node(C) as foreign,
        guest.open_mailbox() as box,
    ):

        def reply_ok(peer, message):
            if message[0] == GEN_CALL:
                foreign._runtime.cluster._reply(peer, reply_to(box.pid, *message[1], "ok"))

        foreign._runtime.processes.serve(GLOBAL_NAME_SERVER, reply_ok)
        for one, other in combinations((guest, foreign, a), 2):
            await one.connect(other.name)
        with trio.fail_after(5):
            assert await guest.register_name(X, box)
            assert await lookup_on(X, a, guest) == {box.pid}


async def test_frozen_member_delays_registration(autojump_clock, network):
    async with (
        open_members(network, A, B, C) as (a, b, c),
        a.open_mailbox() as box,
        c.open_mailbox() as other,
    ):
        await a.connect(B)
        await a.connect(C)
        assert await c.register_name(Y, other)
        for node in (A, B):
            network.cut(node, C)
        with trio.move_on_after(5) as scope:
            await a.register_name(X, box)
        assert scope.cancelled_caught
        with trio.fail_after(15):
            assert await a.register_name(X, box)
        assert await lookup_on(Y, a, b) == {None}
        assert await c.whereis_name(Y) == other.pid
        for node in (A, B):
            network.heal(node, C)
        await trio.sleep(60)  # The members reconnect on their own.
        assert await lookup_on(X, a, b, c) == {box.pid}
        assert await lookup_on(Y, a, b, c) == {other.pid}


async def test_name_of_unreachable_process_refused(autojump_clock, network):
    async with (
        network.open_node(A, member=True, allow=B) as a,
        network.open_node(B, member=True) as b,
        network.open_node(C, member=True) as c,
        a.open_mailbox() as box,
        c.open_mailbox() as other,
    ):
        await a.connect(B)
        await c.connect(B)
        assert await a.register_name(X, box)
        await trio.sleep(1)
        assert await c.whereis_name(X) is None  # `c` cannot reach the process.
        assert not await c.register_name(X, other)
        assert await b.whereis_name(X) == box.pid


async def test_cancelled_register_leaves_no_lock(pair, autojump_clock):
    async with pair[0].open_mailbox() as box:
        for steps in range(12):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(pair[0].register_name, X, box)
                for _ in range(steps):
                    await trio.lowlevel.checkpoint()
                nursery.cancel_scope.cancel()
            await trio.sleep(1)
            assert len(await lookup_on(X, *pair)) == 1
            assert [len(node._runtime.cluster.driver.machine.grants) for node in pair] == [0, 0]


async def test_hidden_member_is_rejected(network):
    with pytest.raises(ConfigurationError, match="hidden node cannot be a member"):
        async with network.open_node(A, hidden=True, member=True):
            pass


async def test_limits_are_enforced(monkeypatch, network):
    monkeypatch.setattr(name_table, "MAX_NAMES", 1)
    monkeypatch.setattr(member_names, "MAX_NAMES", 1)
    async with (
        network.open_node(A, member=True) as a,
        network.open_node(B) as guest,
        a.open_mailbox() as box,
        a.open_mailbox() as other,
        guest.open_mailbox() as third,
    ):
        with pytest.raises(EncodeError, match="at most 1024 bytes"):
            await a.register_name("x" * 2000, box)
        assert await a.register_name(X, box)
        with pytest.raises(ConfigurationError, match="maximum of 1 global names"):
            await a.register_name(Y, other)
        await guest.connect(A)
        with pytest.raises(RemoteError, match="maximum of 1 global names"):
            await guest.register_name(Y, third)


async def test_malformed_message_disconnects(a, b, autojump_clock, caplog):
    server = ("global_name_server", A)
    await trio.sleep(1)
    async with b.open_mailbox() as box:
        # Names cannot be changed without the names lock.
        register = (Atom("register"), X, box.pid, name_table.RANDOM_EXIT)
        for request, reply in (
            (register, Atom("no")),
            ((Atom("unregister"), X), Atom("ok")),
            (Atom("get_known"), [(Atom(B), 8)]),
        ):
            assert await b.call(server, request) == reply
        assert a.nodes.value == {B}
        with caplog.at_level(logging.WARNING):
            await b.cast(server, (Atom("exchange"), Atom(B), 1, [], 1))
            await wait_all_tasks_blocked()
        assert "the exchange message is malformed" in caplog.text
        await trio.sleep(10)
        assert await lookup_on(X, a, b) == {None}


async def test_only_node_of_lock_holder_changes_names(autojump_clock, network):
    server = (GLOBAL_NAME_SERVER, A)

    async def call_as_holder(node, *request):
        await node.send(server, (GEN_CALL, (holder.pid, Atom("tag")), request))
        await wait_all_tasks_blocked()

    async with (
        network.open_node(A, member=True) as a,
        network.open_node(B) as b,
        network.open_node(C) as c,
        b.open_mailbox() as holder,
    ):
        await call_as_holder(b, Atom("set_lock"), (GLOBAL, holder.pid))
        register = (Atom("register"), X, holder.pid, name_table.RANDOM_EXIT)

        await call_as_holder(c, *register)
        assert await a.whereis_name(X) is None
        await call_as_holder(b, *register)
        assert await a.whereis_name(X) == holder.pid

        await call_as_holder(c, Atom("unregister"), X)
        assert await a.whereis_name(X) == holder.pid
        await call_as_holder(b, Atom("unregister"), X)
        assert await a.whereis_name(X) is None


async def test_expelled_member_rejoins_if_reporter_is_reachable(autojump_clock):
    async with open_memory_nodes(A, B, C, member=True) as (a, b, c), a.open_mailbox() as box:
        await a.connect(B)
        await a.connect(C)
        await trio.sleep(1)

        # C reports that it has lost A, as a BEAM node would.
        report = (Atom("lost_connection"), Atom(C), 1, 1, Atom(A))
        await c.send((GLOBAL_NAME_SERVER, B), report)
        await trio.sleep(30)

        events = {entry.event for entry in a.status().events}
        assert "expelled" in events
        assert "apart" not in events
        assert await a.register_name(X, box)
        assert await lookup_on(X, a, b, c) == {box.pid}


async def test_member_rejects_pruning(autojump_clock):
    names = [B]

    async def discover(_local):
        return names

    async with open_memory_nodes(A, B, member=True) as (a, _):
        for prune in ("discovered", "all"):
            with pytest.raises(ConfigurationError, match=f"prune='{prune}' cannot be used"):
                open_barnacle(discover, a, prune=prune)
            with pytest.raises(ConfigurationError, match="member=True"):
                await run_once(discover, a, prune=prune)
            with pytest.raises(ConfigurationError, match="member=True"):
                await serve_barnacle(discover, a, prune=prune)
        async with open_barnacle(discover, a) as barnacle:
            await barnacle.wait_for_nodes(1)
            names.clear()
            await trio.sleep(120)
            assert a.nodes.value == {B}


async def test_status_lists_members(autojump_clock, network):
    async with (
        open_members(network, A, B) as (a, b),
        network.open_node(C) as guest,
    ):
        await a.connect(B)
        await a.connect(C)
        await trio.sleep(1)
        status = a.status()
        assert status.node.member
        assert {name: peer.member for name, peer in status.peers.items()} == {B: True, C: False}
        assert [event.peer for event in status.events if event.event == "joined"] == [B]
        assert a.members.value == {B}
        assert b.members.value == {A}
        assert not guest.status().node.member
        assert not guest.members.value
        assert {peer.member for peer in guest.status().peers.values()} == {None}
        assert "names     shared with 1 peer\n" in render_text(status.as_json())


@pytest.fixture
def fake_beams(monkeypatch):
    """A set of names. On their connections, both ends treat the peer as a BEAM node."""
    peer_up = MergeCoordinator.peer_up
    beams = set()

    def fake_peer_up(coordinator, peer, *, is_beam):
        peer_up(coordinator, peer, is_beam=not beams.isdisjoint({coordinator._local_name, peer}))

    monkeypatch.setattr(MergeCoordinator, "peer_up", fake_peer_up)
    return beams


@pytest.mark.parametrize(
    "seed",
    [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, scaled(8, 200)))],
)
async def test_tables_converge_after_faults(seed, autojump_clock, fake_beams):
    rng = Random(seed)
    network = MemoryNetwork()
    names = [f"n{number}@memory" for number in range(rng.randint(2, 5))]
    if seed % 2:
        fake_beams.update(rng.sample(names, len(names) // 2))

    async def hold_name(node, name):
        async with node.open_mailbox() as box:
            with trio.move_on_after(rng.choice([1, 1000])), suppress(ProcessExit):
                await node.register_name(name, box)
                await box.receive()

    async def disturb(one, other):
        await trio.sleep(rng.choice([0.001, 3]) * rng.random())
        await one.connect(other.name)
        for _ in range(3):
            await trio.sleep(rng.random())
            network.cut(one.name, other.name)
            await trio.sleep(rng.choice([0.001, 0.03, 1, 15]))
            network.heal(one.name, other.name)

    async with open_members(network, *names) as nodes, trio.open_nursery() as nursery:
        for node in nodes:
            for number in range(3):
                if rng.random() < 0.6:
                    nursery.start_soon(hold_name, node, Atom(f"name{number}"))
        async with trio.open_nursery() as disturbing:
            for one, other in combinations(nodes, 2):
                if one is nodes[0] or rng.random() < 0.5:
                    disturbing.start_soon(disturb, one, other)

        await trio.sleep(60)
        first, *others = [
            {(entry.name, entry.pid) for entry in node._runtime.cluster._member.names.entries()}
            for node in nodes
        ]
        assert all(table == first for table in others)
        for node in nodes:
            assert node.members.value == {*names} - {node.name}
            assert len(node._runtime.cluster.driver.machine.grants) == 0, "a lock was leaked"
        nursery.cancel_scope.cancel()
