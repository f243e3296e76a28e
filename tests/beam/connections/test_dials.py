"""Outgoing connection attempts: sharing, timeouts and cancellation."""

from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Atom, Down, NodeOptions, PeerDown, PeerUnreachable, PeerUp, Pid, open_node
from barnacle_trio._base.errors import CookieRejected, WrongNode
from barnacle_trio._beam.connections.cookie import Cookies
from barnacle_trio._beam.connections.peers import Settings
from barnacle_trio._beam.processes import signals
from barnacle_trio._node.setup import run_node
from barnacle_trio.epmd import Epmd, FixedPort
from barnacle_trio.testing._memory import MemoryNetwork, _MemoryInterface, open_memory_nodes
from tests.node.test_peer_events import record
from tests.support.beam import COOKIE, unique
from tests.support.checkpoints import cancel_at_every_checkpoint
from tests.support.cluster_lab import open_nodes
from tests.support.memory_pairs import A, B, C
from tests.support.platforms import needs_loopback_addresses
from tests.support.ports import free_port
from tests.support.process import until


async def test_cancelled_dial_causes_no_peer_down():
    async with open_nodes(2) as (one, other):
        seen = []
        other.subscribe(seen.append)
        established = 0

        def is_handshaking():
            return one._runtime.dialler._dials or other._runtime.handshake_server.pending_handshakes

        async def check():
            nonlocal established
            await trio.sleep(0.05)
            await until(lambda: not is_handshaking())
            assert not any(isinstance(change, PeerDown) for change in seen)
            assert (other.name in one.nodes.value) == bool(seen)
            established += bool(seen)
            await one.disconnect(other.name)
            await other.nodes.wait_value(frozenset())
            seen.clear()

        async def connect():
            await one.connect(other.name)

        worker = f"connection to {other.name}"
        steps = await cancel_at_every_checkpoint(connect, check, worker=worker)
        assert 0 < established <= steps


async def test_cancelled_caller_ignores_newcomer(autojump_clock, network):
    ended = []

    async def connect(delay, timeout):
        await trio.sleep(delay)
        with trio.move_on_after(timeout):
            await a.connect(B)
        ended.append(trio.current_time())

    async with network.open_node(A) as a, network.open_node(B), trio.open_nursery() as callers:
        network.cut(A, B)
        callers.start_soon(connect, 0.0, 0.5)
        callers.start_soon(connect, 0.5, 2.0)  # It starts just as the first one times out.
    assert ended == [0.5, 2.5]


@pytest.mark.parametrize("mode", ["always", "once", "never"])
async def test_auto_connect_modes(mode):
    options = NodeOptions(name=unique("ann"), auto_connect=mode)
    async with (
        open_node(options, cookie=COOKIE) as ann,
        open_node(unique("bob"), cookie=COOKIE) as bob,
        bob.open_mailbox("box") as box,
    ):
        to = ("box", bob.name)
        for number, dials in enumerate((mode != "never", mode == "always")):
            if not dials:
                for use in (ann.send, ann.call):
                    with pytest.raises(PeerUnreachable, match=f"auto_connect is {mode}: use"):
                        await use(to, "lost")
                assert not ann.nodes.value
                await ann.connect(bob.name)
            await ann.send(to, number)
            assert await box.receive() == number
            await ann.disconnect(bob.name)


async def test_auto_connect_once_memory_is_bounded(monkeypatch):
    monkeypatch.setattr(signals, "MAX_PAST_PEERS", 1)
    net = MemoryNetwork()
    once = Settings(Cookies("memory"), auto_connect="once")
    async with net.open_node(B), net.open_node(C), run_node(A, _MemoryInterface(net, A), once) as a:
        for name in (B, C):
            await a.send(("box", name), 1)
            await a.disconnect(name)
        with pytest.raises(PeerUnreachable, match="is once"):
            await a.send(("box", C), 2)
        await a.send(("box", B), 2)


async def test_slow_handshake_is_not_cookie_error(autojump_clock, network):
    async def stall(*_):
        await trio.sleep_forever()

    async with network.open_node(A, connect_timeout=20) as a, network.open_node(B) as b:
        b._runtime.handshake_server._resolve_own_dial = stall  # This runs after A's digest.
        with pytest.raises(PeerUnreachable, match=r"failed after 7\.0 s: it was too slow"):
            await a.connect(B)


async def test_cookie_error_after_slow_connect(autojump_clock, network):
    async def heal():
        await trio.sleep(10)
        network.heal(A, B)

    async with (
        network.open_node(A, connect_timeout=20) as a,
        network.open_node(B, cookie="another"),
        trio.open_nursery() as nursery,
    ):
        network.cut(A, B)
        nursery.start_soon(heal)
        with pytest.raises(CookieRejected):
            await a.connect(B)


async def test_shared_timer_survives_its_owner(autojump_clock, network):
    async with trio.open_nursery() as nursery:

        async def run_short_lived_node():
            async with network.open_node(C):
                await trio.sleep(0.2)

        nursery.start_soon(run_short_lived_node)
        await wait_all_tasks_blocked()
        async with network.open_node(A) as a, network.open_node(B):
            await a.connect(B)
            await trio.sleep(1)
            network.cut(A, B)
            await a.nodes.wait_value(frozenset())
            assert trio.current_time() < 12


class _SlowRegistration(_MemoryInterface):
    """Peers can dial the node for a second before it learns its creation."""

    async def serve(self, accept, *, task_status):
        async with trio.open_nursery() as nursery:
            creation = await nursery.start(partial(super().serve, accept))
            await trio.sleep(1)
            task_status.started(creation)


async def test_dial_waits_for_registration(autojump_clock, network):
    async def run_slow_node():
        async with run_node(B, _SlowRegistration(network, B), Settings(Cookies("memory"))) as b:
            assert b.creation == 2
            await trio.sleep_forever()

    async with network.open_node(A) as a, trio.open_nursery() as nursery:
        changes = record(a)
        started = trio.current_time()
        nursery.start_soon(run_slow_node)
        await wait_all_tasks_blocked()
        await a.connect(B)
        assert trio.current_time() - started == pytest.approx(1)
        assert changes == [PeerUp(node=B, creation=2, hidden=False)]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("host", ["a..b", "x" * 70])
async def test_invalid_host_is_unreachable(host):
    remote_pid = Pid(node=Atom(f"b@{host}"), id=1, serial=0, creation=1)
    async with open_node("a@127.0.0.1", cookie="c" * 20, epmd=FixedPort(free_port())) as node:
        with pytest.raises(PeerUnreachable):
            await node.connect(f"b@{host}")
        async with node.open_mailbox() as box:
            ref = box.monitor(remote_pid)
            assert await box.receive() == Down(ref, remote_pid, Atom("noconnection"))


async def test_address_that_leads_back_to_this_node(autojump_clock, monkeypatch):
    dial = _MemoryInterface.dial
    monkeypatch.setattr(_MemoryInterface, "dial", lambda self, _name: dial(self, A))
    async with open_memory_nodes(A) as (node,):
        with pytest.raises(PeerUnreachable, match="its address leads back to this node"):
            await node.connect(B)
        assert trio.current_time() == pytest.approx(7)


@needs_loopback_addresses
async def test_new_name_on_fixed_port_is_not_a_name_conflict():
    open_pod = partial(open_node, cookie=COOKIE, epmd=FixedPort(free_port()))
    async with open_pod("a@127.0.0.1") as node:
        async with open_pod("old@127.0.0.2") as old:
            await node.connect(old.name)
            await old.nodes.wait_value(bool)
            for connection in list(old._runtime.peers):
                connection.close("lost")
            await node.nodes.wait_value(frozenset())

        async with open_pod("new@127.0.0.2") as new:
            await node.connect(new.name)
            for _ in range(3):
                with pytest.raises(WrongNode, match=f"{new.name} answered"):
                    await node.connect(old.name)
            assert node.nodes.value == {new.name}


@pytest.mark.parametrize(
    ("drains", "error", "reason"),
    [(False, trio.ClosedResourceError, "closed"), (True, PeerUnreachable, "shutting down")],
)
async def test_dial_fails_when_node_leaves(drains, error, reason, autojump_clock):
    network = MemoryNetwork()
    async with network.open_node(B), trio.open_nursery() as nursery:
        async with network.open_node(A) as a:
            network.cut(A, B)

            async def dial():
                with pytest.raises(error, match=reason):
                    await a.connect(B)

            nursery.start_soon(dial)
            await trio.sleep(1)
            if drains:
                await a.drain(5)
            assert trio.current_time() < 1.5
        network.heal(A, B)


async def test_callers_get_separate_errors(autojump_clock):
    errors = []

    async def dial(node):
        try:
            await node.connect("nobody@memory")
        except PeerUnreachable as error:
            errors.append(error)

    async with open_memory_nodes(A) as (a,), trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(dial, a)
    assert len({id(error) for error in errors}) == 3
    assert len({str(error) for error in errors}) == 1


async def test_custom_mapper_error_is_preserved():
    class NotListed(PeerUnreachable):
        def __init__(self, name, registry):
            super().__init__(f"{name} is not in {registry}")
            self.registry = registry

    class Mapper(Epmd):
        async def lookup(self, name):
            await trio.lowlevel.checkpoint()
            raise NotListed(name, "our registry")

    async with open_node(unique("a"), cookie=COOKIE, epmd=Mapper()) as node:
        with pytest.raises(NotListed, match=r"x@127.0.0.1 is not in our registry") as caught:
            await node.connect("x@127.0.0.1")
    assert caught.value.registry == "our registry"


async def test_cancelling_one_caller_keeps_dial(autojump_clock, network):
    async with network.open_node(A) as a, network.open_node(B):
        network.cut(A, B)
        async with trio.open_nursery() as nursery:
            first = trio.CancelScope()

            async def cancellable_connect():
                with first:
                    await a.connect(B)

            nursery.start_soon(cancellable_connect)
            await wait_all_tasks_blocked()
            nursery.start_soon(a.connect, B)
            await wait_all_tasks_blocked()
            first.cancel()
            await trio.sleep(1)
            network.heal(A, B)
        assert a.nodes.value == {B}
