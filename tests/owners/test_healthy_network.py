"""One owner while the network is healthy: during drains, after a pause, and among clients."""

from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Atom, PeerUnreachable, epmd, open_barnacle
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.cookie import Cookies
from barnacle_trio._beam.connections.peers import Settings
from barnacle_trio._node.setup import run_node
from barnacle_trio._owners.keys import term_key
from barnacle_trio._owners.locks.single_lock import SingleLock
from barnacle_trio.testing._memory import _MemoryInterface
from tests.node.leaving.test_drain_name import drain_during_call
from tests.support.process import until

OLD = "old@memory"
NEW = "new@memory"
CALLER = "caller@memory"
NAME = Atom("job")
KINDS = ("lock", "singleton", "name")


async def own(node, kind, owners):
    """Acquire a lock, a singleton or a name, and be in ``owners`` until cancelled."""

    async def hold():
        owners.append(node.name)
        try:
            await trio.sleep_forever()
        finally:
            owners.remove(node.name)

    with suppress(trio.ClosedResourceError):
        if kind == "lock":
            async with node.lock(NAME):
                await hold()
        elif kind == "singleton":
            await node.run_singleton(NAME, hold)
        else:
            async with node.open_mailbox() as box, trio.open_nursery() as nursery:
                while not await node.register_name(NAME, box):  # noqa: ASYNC110
                    await trio.sleep(0.5)
                nursery.start_soon(hold)
                await node._runtime.phase.wait_closed()
                nursery.cancel_scope.cancel()


@asynccontextmanager
async def running(function, *args):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(function, *args)
        yield
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def slow_drain(network, node):
    """Keep a node draining until the block ends."""
    async with (
        network.open_node(CALLER, hidden=True) as caller,
        drain_during_call(node, partial(caller.rpc, node.name, "work", "slow")) as finish,
    ):
        yield
        finish.set()


def open_client(network, name):
    """Open a node that cannot be dialled, as `open_client_node` does."""
    settings = Settings(cookies=Cookies("memory"), hidden=True, listens=False)
    interface = _MemoryInterface(network, NodeName(name))
    interface.is_listening = False
    return run_node(NodeName(name), interface, settings)


# -- a replacement starts during a drain -----------------------------------------------------------


@pytest.mark.parametrize("kind", KINDS)
async def test_replacement_waits_for_the_draining_owner(kind, network, autojump_clock):
    owners = []
    async with (
        network.open_node(OLD, member=kind != "lock") as old,
        network.open_node(NEW, member=kind != "lock") as new,
        running(own, old, kind, owners),
        trio.open_nursery() as nursery,
    ):
        await until(lambda: owners)
        async with slow_drain(network, old), open_barnacle(epmd([OLD]), new):
            nursery.start_soon(own, new, kind, owners)
            await trio.sleep(30)
            assert owners == [OLD]
            assert new._runtime.peers.get(OLD).peer_is_draining

        await trio.sleep(2)
        assert owners == [NEW]
        nursery.cancel_scope.cancel()


async def test_new_client_learns_of_a_lock_from_a_draining_worker(network, autojump_clock):
    async with (
        network.open_node(OLD) as worker,
        open_client(network, "a@memory") as first,
        open_client(network, "b@memory") as second,
    ):
        await first.connect(OLD)
        with suppress(PeerUnreachable):  # The end of the drain cancels the block.
            async with first.lock(NAME), slow_drain(network, worker):
                await second.connect(OLD)
                async with second.lock(NAME, wait=False) as held:
                    results = [held]

    assert results == [False]


async def test_node_without_locks_refuses_connections_in_its_drain(network, autojump_clock):
    async with (
        network.open_node(OLD) as old,
        network.open_node(NEW) as new,
        slow_drain(network, old),
    ):
        with pytest.raises(PeerUnreachable):
            await new.connect(OLD)


async def test_successor_of_an_owner_waits_for_the_name(network, autojump_clock):
    async with network.open_node(OLD, member=True) as old, slow_drain(network, old):
        with trio.move_on_after(2) as waiting:
            async with network.open_node(OLD):
                pass
        assert waiting.cancelled_caught


class Announcer:
    """A strategy that records whether it could announce the leave, as `gossip` does."""

    def __init__(self, *, announces=True):
        self.announces = announces
        self.is_serving = False
        self.goodbyes = []

    async def __call__(self, _local):
        return []

    async def serve(self, _local, *, changed, task_status):
        self.is_serving = True
        task_status.started()
        try:
            await trio.sleep_forever()
        finally:
            self.is_serving = False

    async def leave(self, _local):
        await trio.sleep(1)
        self.goodbyes.append(self.is_serving)


@pytest.mark.parametrize("announces", [True, False])
async def test_only_announcements_outlast_the_owner(announces, network, autojump_clock):
    strategy = Announcer(announces=announces)
    seen = {}

    async def clean_up_slowly():
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(3)
            seen["by the owner"] = len(strategy.goodbyes)

    async with (
        network.open_node(OLD, member=True) as old,
        network.open_node(NEW) as peer,
        open_barnacle(strategy, old) as barnacle,
        running(old.run_singleton, NAME, clean_up_slowly),
    ):
        await peer.connect(OLD)
        await trio.sleep(5)
        peer.subscribe(lambda _change: seen.update({"by the peer": len(strategy.goodbyes)}))
        await barnacle.drain()

    assert seen == {"by the owner": 0 if announces else 1, "by the peer": 1}
    assert strategy.goodbyes == [True]


async def test_barnacle_in_a_signal_block_still_says_goodbye(network, autojump_clock):
    strategy = Announcer()
    async with (
        network.open_node(OLD, member=True) as node,
        node.drain_on_signal(),
        open_barnacle(strategy, node),
    ):
        node._runtime.signal_block.request_drain()
        await trio.sleep_forever()

    assert strategy.goodbyes == [True]


# -- a waiter was frozen ---------------------------------------------------------------------------


def resume_without(node, peer, clock):
    """Act as if the process had been frozen, and ``peer`` had disconnected it meanwhile."""
    clock.jump(2)
    node._runtime.peers.get(peer).close("lost")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("returns", [True, False])
async def test_resumed_waiter_gives_the_owner_time(kind, returns, network, autojump_clock):
    owners = []
    async with (
        network.open_node(OLD, member=kind != "lock", allow_minority=True) as owner,
        network.open_node(NEW, member=kind != "lock") as waiter,
        running(own, owner, kind, owners),
    ):
        await owner.connect(NEW)
        await until(lambda: owners)
        async with running(own, waiter, kind, owners):
            await trio.sleep(5)
            network.cut(OLD, NEW)
            resume_without(waiter, OLD, autojump_clock)
            await trio.sleep(1.5)
            assert owners == [OLD]

            if returns:
                network.heal(OLD, NEW)
                await waiter.connect(OLD)
            await trio.sleep(11)
            assert owners == ([OLD] if returns else [OLD, NEW])


async def test_attempt_made_before_the_owner_returned_is_void(network, autojump_clock, monkeypatch):
    owners = []
    on_taken = SingleLock.on_taken

    async def reconnect_before_waking(self, lock):
        await waiter.connect(OLD)
        on_taken(self, lock)

    def on_taken_later(self, lock):
        waiter._runtime.nursery.start_soon(reconnect_before_waking, self, lock)

    async with (
        network.open_node(OLD) as owner,
        network.open_node(NEW) as waiter,
        owner.lock(NAME),
    ):
        await owner.connect(NEW)
        async with running(own, waiter, "lock", owners):
            await trio.sleep(1)
            monkeypatch.setattr(SingleLock, "on_taken", on_taken_later)
            resume_without(waiter, OLD, autojump_clock)
            await trio.sleep(5)
            assert owners == []


async def test_closed_connection_keeps_the_grant_for_ten_seconds(network, autojump_clock):
    async with (
        network.open_node(OLD, allow_minority=True) as owner,
        network.open_node(NEW) as waiter,
    ):
        await owner.connect(NEW)
        async with owner.lock(NAME):
            waiter._runtime.peers.get(OLD).close("lost")
            closed_at = trio.current_time()
            async with waiter.lock(NAME):
                assert 10 <= trio.current_time() - closed_at <= 11


# -- clients ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("wait", [True, False])
async def test_client_without_a_peer_gets_no_lock(wait, network, autojump_clock):
    async with open_client(network, CALLER) as client:
        with pytest.raises(PeerUnreachable, match="connected to no node"):
            async with client.lock(NAME, wait=wait):
                pytest.fail("the block was entered")

        async with network.open_node(NEW):
            await client.connect(NEW)
            async with client.lock(NAME, wait=False) as held:
                assert held


async def test_client_keeps_its_lock_until_the_last_peer_leaves(network, autojump_clock):
    steps = []
    async with (
        network.open_node(OLD) as old,
        network.open_node(NEW) as new,
        open_client(network, CALLER) as client,
    ):
        await client.connect(OLD)

        async def replace_workers():
            async with client.lock(NAME):
                await client.connect(NEW)
                await old.drain()
                await trio.sleep(1)
                steps.append("one peer is left")
                await new.drain()
                await trio.sleep(1)
                steps.append("not cancelled")

        with pytest.raises(PeerUnreachable, match="has lost the lock"):
            await replace_workers()

    assert steps == ["one peer is left"]


@contextmanager
def granted_to_a_contender(node):
    """Make a node refuse the lock, as it does during the attempt of a waiter."""
    driver = node._runtime.cluster.driver
    grant = (term_key(NAME), b"contender", node._runtime.kernel.pid)
    with driver as machine:
        assert machine.grants.acquire(*grant)
    yield
    with driver as machine:
        machine.grants.release(*grant)


async def test_client_asks_a_new_peer_again_after_a_contender_left(network, autojump_clock):
    async with (
        network.open_node(OLD) as old,
        network.open_node(NEW) as new,
        open_client(network, CALLER) as client,
    ):
        await client.connect(OLD)
        async with client.lock(NAME):
            with granted_to_a_contender(new):
                await client.connect(NEW)
                await wait_all_tasks_blocked()
            await trio.sleep(2)
            await old.drain()
            async with new.lock(NAME, wait=False) as held:
                assert not held


async def test_peer_that_refused_the_lock_does_not_protect_it(network, autojump_clock):
    async with (
        network.open_node(OLD) as old,
        network.open_node(NEW) as new,
        open_client(network, CALLER) as client,
    ):
        await client.connect(OLD)

        async def meet_contender():
            async with client.lock(NAME):
                await client.connect(NEW)
                await wait_all_tasks_blocked()
                await old.disconnect(CALLER)
                await trio.sleep(1)

        with granted_to_a_contender(new), pytest.raises(PeerUnreachable, match="is a client"):
            await meet_contender()


async def test_block_that_cannot_be_cancelled_still_gets_the_error(network, autojump_clock):
    async with network.open_node(OLD) as old, open_client(network, CALLER) as client:
        await client.connect(OLD)

        async def work_shielded():
            async with client.lock(NAME):
                with trio.CancelScope(shield=True):
                    await old.drain()
                    await trio.sleep(1)

        with pytest.raises(PeerUnreachable, match="has lost the lock"):
            await work_shielded()


# -- a member is cut off for a moment --------------------------------------------------------------


@asynccontextmanager
async def open_members_and_guest(network):
    async with (
        network.open_node(OLD, member=True) as healthy,
        network.open_node(NEW, member=True) as separated,
        network.open_node(CALLER, hidden=True) as guest,
    ):
        await healthy.connect(NEW)
        await guest.connect(NEW)
        await trio.sleep(5)
        await guest.connect(OLD)
        await trio.sleep(5)
        guest._runtime.cluster.names._members[NEW] = 99  # The guest prefers this member.
        yield healthy, separated, guest


async def test_guest_does_not_register_on_a_silent_member(network, autojump_clock):
    async with open_members_and_guest(network) as (healthy, _, guest), guest.open_mailbox() as box:
        network.cut(NEW, CALLER)
        with trio.fail_after(2):
            assert await guest.register_name(NAME, box)
        assert await healthy.whereis_name(NAME) == box.pid


async def test_singleton_does_not_start_on_a_late_grant(network, autojump_clock, monkeypatch):
    owners = []
    starts = []

    async def job():
        starts.append(CALLER)
        await trio.sleep_forever()

    async with (
        open_members_and_guest(network) as (healthy, separated, guest),
        trio.open_nursery() as nursery,
    ):
        names = separated._runtime.cluster.names
        register = names.register

        async def register_after_cut(name, pid):
            network.cut(OLD, NEW)
            nursery.start_soon(own, healthy, "name", owners)  # as a BEAM process, without the lock
            await until(lambda: owners and not separated.members.value, 60)
            return await register(name, pid)

        monkeypatch.setattr(names, "register", register_after_cut)
        nursery.start_soon(guest.run_singleton, NAME, job)
        await trio.sleep(60)
        assert (owners, starts) == ([OLD], [])
        nursery.cancel_scope.cancel()
