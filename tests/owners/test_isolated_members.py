"""Tests of members that rejoin after an isolation, and of the peers that connected meanwhile."""

from contextlib import suppress

import pytest
import trio

from barnacle_trio import Atom, ConnectError, NodeName, epmd, open_barnacle, open_node
from barnacle_trio._beam.protocol.frames import UNFRAGMENTED_FLAGS, Flag
from barnacle_trio._core.transport import PeerUp
from barnacle_trio._owners.names import merging, partitions
from barnacle_trio.epmd import lookup
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.cluster_lab import connects, open_all
from tests.support.intruder import Intruder, complete_handshake
from tests.support.process import until

pytestmark = pytest.mark.real_time

X = Atom("x")
ERGO_FLAGS = 0xD03877FBD  # A visible Go node.


class Partition:
    """Keeps members from reaching one node, while a BEAM node can reach them all."""

    def __init__(self, beam, unreachable):
        self.beam = beam
        self.unreachable = unreachable
        self._repaired = set()

    def open_member(self, basename):
        name = unique(basename)

        def allow(peer):
            return peer != self.unreachable.name or name in self._repaired

        return open_node(name, cookie=COOKIE, member=True, allow=allow)

    async def isolate(self, *members):
        """Let each member join through the BEAM node, and wait until it has isolated itself."""
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(partitions, "UNREACHABLE_TIMEOUT", 0.3)
            for member in members:
                await connect(member, self.beam)
                await until(lambda member=member: partition_guard(member).is_isolated)
                await member.wait_for_node(self.beam.name)

    async def stop_beam(self, *members):
        """Stop the BEAM node, whose reports of lost connections would make members disconnect."""
        await self.beam.eval("net_kernel:stop()")
        nodes = (self.unreachable, *members)
        await until(lambda: all(self.beam.name not in node.nodes.value for node in nodes))

    def unblock(self, member):
        self._repaired.add(member.name)

    async def repair(self, member):
        self.unblock(member)
        await connect(member, self.unreachable)


@pytest.fixture
async def partition(request, erlang, beam):
    """A partition whose unreachable node is a Python member, unless the parameter is "beam"."""
    name = unique("a")  # A member isolates itself only from a node with a smaller name.
    if getattr(request, "param", None) == "beam":
        opening = open_beam(erlang, name)
    else:
        opening = open_node(name, cookie=COOKIE, member=True)

    async def has_merged():
        return name in await beam.eval("gen_server:call(global_name_server, get_known)")

    async with opening as unreachable:
        assert await connects(beam, name)
        await until(has_merged)
        yield Partition(beam, unreachable)


@pytest.fixture
async def isolated(partition):
    """An isolated member, after the BEAM node has stopped."""
    async with partition.open_member("x") as member:
        await partition.isolate(member)
        await partition.stop_beam(member)
        yield member


def partition_guard(member):
    return member._runtime.cluster._member.partitions


def record_peer_changes(node):
    changes = []
    node.subscribe(changes.append)
    return changes


async def connect(node, peer):
    """Dial until it succeeds. A dial can fail while the members are reconnecting."""

    async def try_connect():
        with suppress(ConnectError):
            await node.connect(peer.name)
            return True

    await until(try_connect)


async def wait_until_merged(members, others=()):
    """Wait until the members share their names with each other and with ``others``."""
    names = {node.name for node in (*members, *others)}
    await until(lambda: all(node.members.value == names - {node.name} for node in members))


async def test_node_that_returns_during_the_ping_causes_no_isolation(partition, monkeypatch):
    monkeypatch.setattr(partitions, "UNREACHABLE_TIMEOUT", 0.3)
    async with partition.open_member("x") as member:
        guard = partition_guard(member)
        call = guard._call

        async def call_and_unblock(*arguments):
            reply = await call(*arguments)
            if reply is partitions.PONG:
                partition.unblock(member)
            return reply

        monkeypatch.setattr(guard, "_call", call_and_unblock)
        await connect(member, partition.beam)
        await wait_until_merged([member], [partition.beam, partition.unreachable])
        assert "apart" not in [event.event for event in member.status().events]


@pytest.mark.parametrize("partition", ["beam"], indirect=True)
async def test_dead_node_causes_no_isolation(partition, monkeypatch):
    monkeypatch.setattr(partitions, "UNREACHABLE_TIMEOUT", 0)
    # A live node would report its refused connection, which isolates the member in another way.
    await partition.unreachable.kill()

    async with partition.open_member("x") as member:
        guard = partition_guard(member)
        call = guard._call
        replies = []

        async def call_and_record(*arguments):
            reply = await call(*arguments)
            replies.append(reply)
            return reply

        monkeypatch.setattr(guard, "_call", call_and_record)
        await connect(member, partition.beam)
        guard.dial(NodeName(partition.unreachable.name))

        # A second failed ping shows that the member has finished handling the first.
        await until(lambda: replies.count(Atom("pang")) >= 2 or guard.is_isolated)
        assert not guard.is_isolated


@pytest.mark.parametrize("partition", ["python", "beam"], indirect=True)
async def test_rejoined_members_share_names(partition):
    others = (partition.beam, partition.unreachable)
    async with (
        partition.open_member("x") as x,
        partition.open_member("y") as y,
        x.open_mailbox() as box,
    ):
        await partition.isolate(x, y)
        await connect(x, y)

        strategy = epmd([node.name for node in (x, y, *others)])
        async with open_barnacle(strategy, x), open_barnacle(strategy, y):
            await partition.repair(x)
            await partition.repair(y)
            await wait_until_merged([x, y], others)
            assert await x.register_name(X, box)

            async def is_shared():
                return await y.whereis_name(X) == box.pid

            await until(is_shared)


async def test_rejoined_members_run_one_singleton(partition):
    async def echo(request):
        return request

    async with (
        open_all(map(partition.open_member, "xy")) as members,
        trio.open_nursery() as nursery,
    ):
        await partition.isolate(*members)
        await partition.stop_beam(*members)
        await connect(*members)
        for member in members:
            await partition.repair(member)
        await wait_until_merged([*members, partition.unreachable])

        # A third member would refuse a second owner even if these two shared no names.
        await partition.unreachable.drain(0)
        await wait_until_merged(members)
        for member in members:
            await nursery.start(member.serve_singleton, X, echo)

        [owner] = {await member.whereis_name(X) for member in members}
        assert owner is not None
        nursery.cancel_scope.cancel()


async def test_members_that_rejoin_together_stay_connected(partition):
    async with partition.open_member("x") as x, partition.open_member("y") as y:
        await partition.isolate(x, y)
        await partition.stop_beam(x, y)
        await connect(x, y)
        await y.wait_for_node(x.name)
        changes = record_peer_changes(x)

        for member in (x, y):  # As if both isolations expired at the same time.
            partition_guard(member)._rejoin()
        await wait_until_merged([x, y])
        assert not changes


async def test_peer_that_is_still_isolated_is_not_a_member(partition):
    async with partition.open_member("x") as x, partition.open_member("y") as y:
        await partition.isolate(x, y)
        await partition.stop_beam(x, y)
        # As if `x` had heard of `y` just before the isolation, but could not connect until now.
        x._runtime.cluster._member.merges._introduce([y.name], partition.beam.name)
        await connect(x, y)

        await partition.repair(x)
        await until(lambda: x.name in partition.unreachable.members.value)
        assert y.name not in x.members.value


async def test_connection_that_ends_isolation_stays_open(partition, isolated):
    """A second offer to merge would make the peer close the connection."""
    changes = record_peer_changes(isolated)
    await partition.repair(isolated)
    await wait_until_merged([isolated, partition.unreachable])
    assert [type(change) for change in changes] == [PeerUp]


async def test_guest_stays_connected(partition, isolated, node, monkeypatch):
    # A BEAM node that declines to merge is disconnected after this time, but a guest must not be.
    monkeypatch.setattr(merging, "INTRODUCTION_TIMEOUT", 0)
    await connect(node, isolated)
    await isolated.wait_for_node(node.name)
    changes = record_peer_changes(node)

    await partition.repair(isolated)
    await wait_until_merged([isolated, partition.unreachable])
    async with isolated.open_mailbox() as box:
        assert await isolated.register_name(X, box)
        assert await node.whereis_name(X) == box.pid
    assert not changes


@pytest.mark.parametrize(
    "flags", [UNFRAGMENTED_FLAGS, ERGO_FLAGS & ~int(Flag.FRAGMENTS)], ids=["hidden", "foreign"]
)
async def test_peer_is_offered_no_merge(partition, isolated, flags):
    port = (await lookup(isolated.name.basename, "127.0.0.1")).port
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        peer = Intruder(unique("peer"), stream)
        await complete_handshake(stream, peer.name, COOKIE, flags)
        await peer.receive_all_pending()

        await partition.repair(isolated)
        await wait_until_merged([isolated, partition.unreachable])
        assert await peer.receive_all_pending() == []


async def test_singleton_of_an_isolated_member_is_waiting(partition, isolated):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(isolated.run_singleton, X, trio.sleep_forever)
        await until(lambda: isolated.status().singletons)
        [singleton] = isolated.status().singletons.listed
        assert singleton.state == "waiting"
        assert singleton.reason.startswith(f"{partition.unreachable.name} cannot be reached")

        await partition.repair(isolated)
        await until(lambda: isolated.status().singletons.running)
        nursery.cancel_scope.cancel()
