"""What locks do at a cold start, at Ctrl-C, beside a silent server, and when their node closes."""

import signal

import pytest
import trio
from trio.testing import MockClock

from barnacle_trio import Atom, NodeName, open_barnacle
from barnacle_trio._owners.locks.batches import LockBatches
from barnacle_trio._owners.rules.claims import Claims
from barnacle_trio._owners.rules.inputs import Ending, Peer
from barnacle_trio.testing import open_memory_nodes
from tests.owners.test_stopped import A, B, is_free, quorum_of


async def test_singleton_that_waits_for_a_peer_ends_with_its_node(network, autojump_clock):
    network.cut(A, B)
    with trio.fail_after(60):
        async with (
            trio.open_nursery() as nursery,
            network.open_node(B),
            network.open_node(A, member=True) as node,
        ):
            with quorum_of(node) as machine:
                machine.connected(Peer(NodeName(B), creation=1))
                machine.disconnected(NodeName(B), Ending.SILENT, was_paused=True)
            nursery.start_soon(node.run_singleton, Atom("job"), trio.sleep_forever)
            await trio.sleep(0.5)
            assert node._runtime.cluster.locks.are_in_use
            assert quorum_of(node).awaits_peers


async def test_second_attempt_at_a_cold_start_fails_without_an_error(network, autojump_clock):
    async def list_nobody(_local):
        return []

    results = []

    async def attempt():
        results.append(await is_free(node))

    async with (
        network.open_node("app@10.0.0.1") as node,
        open_barnacle(list_nobody, node),
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(attempt)
        await trio.sleep(15)
        assert not results
        await attempt()
    assert results == [False, True]


async def test_unanswered_otp_requests_do_not_accumulate(a, b, autojump_clock, monkeypatch):
    """Simulate a BEAM node that stays connected, but whose lock server is suspended."""
    await a.connect(B)
    monkeypatch.setattr(LockBatches, "add", lambda _self, _send: False)
    monkeypatch.setattr(b._runtime.cluster, "_reply", lambda _peer, _reply: None)
    monitors = a._runtime.processes.monitors._owned
    before = len(monitors)

    async def wait_for_lock():
        async with a.lock("x"):
            raise AssertionError("the lock must not be granted")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait_for_lock)
        await trio.sleep(100)
        assert len(monitors) <= before + 1
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("method", ["_enqueue", "_withdraw"])
def test_ctrl_c_does_not_interrupt_the_machine(method, monkeypatch):
    original = getattr(Claims, method)
    finished = []

    def interrupt(*args):
        monkeypatch.setattr(Claims, method, original)
        signal.raise_signal(signal.SIGINT)
        original(*args)
        finished.append(method)

    async def lock_and_sleep(node):
        await is_free(node)
        await trio.sleep(1)

    async def main():
        async with open_memory_nodes(A, B) as (a, b):
            await a.connect(B)
            monkeypatch.setattr(Claims, method, interrupt)
            with pytest.raises(KeyboardInterrupt):
                await lock_and_sleep(a)
            assert finished
            await trio.sleep(1)
            assert await is_free(b)

    trio.run(main, clock=MockClock(autojump_threshold=0))
