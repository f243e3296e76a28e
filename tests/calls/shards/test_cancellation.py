"""A cancellation at any checkpoint leaves no ticket, pin or turn behind."""

from contextlib import asynccontextmanager
from itertools import count

import pytest
import trio

from barnacle_trio import remote
from tests.calls.shards.owners import (
    TENANTS,
    A,
    B,
    cheap_shards,
    key_of,
    keys_of,
    open_mesh,
    snapshot,
)
from tests.calls.shards.test_open_keys import work

__all__ = ["cheap_shards"]
pytestmark = pytest.mark.usefixtures("cheap_shards")


@asynccontextmanager
async def open_key(key):
    await trio.sleep(0.01)
    yield
    await trio.sleep(0.01)


states = TENANTS.implement(open_key)


@remote(covers=TENANTS)
async def count_keys() -> int:
    await trio.sleep(0.01)
    return len(states)


class Canceller(trio.abc.Instrument):
    """Cancels its scope after a number of passes of the event loop."""

    def __init__(self, passes):
        self.scope = trio.CancelScope()
        self._passes_left = passes

    def before_io_wait(self, timeout):
        if not self._passes_left:
            trio.lowlevel.current_trio_token().run_sync_soon(self.scope.cancel)
        self._passes_left -= 1


async def cancel_at_each_pass(run, check):
    """Run ``run()``, and cancel it one pass later each time, until it finishes first."""
    for passes in count():
        canceller = Canceller(passes)
        trio.lowlevel.add_instrument(canceller)
        with canceller.scope:
            await run()
        trio.lowlevel.remove_instrument(canceller)
        await check()
        if not canceller.scope.cancelled_caught:
            assert passes > 5
            return


@asynccontextmanager
async def open_workers():
    """Yield two workers, and a function that asserts that they settle with nothing left over."""
    async with open_mesh(A, B) as (nursery, a, b):

        async def check():
            await trio.sleep(0.5)
            for node in (a, b):
                owner = node._runtime.shard_owners[TENANTS.name]
                assert not owner.pins
                for gate in (shard.admission for shard in owner.by_index):
                    tickets = (gate.running, gate._waiting, gate._lone_calls, gate._queues)
                    assert not any(tickets)
                assert snapshot(node).owned == snapshot(node).workers[node.name]
                assert not any(node._runtime.processes.jobs[name] for name in gauges(node))

        for node in (a, b):
            await nursery.start(node.serve, states, work, count_keys)
        await trio.sleep(1)
        yield a, b, check


def gauges(node):
    states = ("waiting", "submitted", "running")
    return [name for name in node._runtime.processes.jobs if name[1] in states]


@pytest.mark.parametrize("key_state", ["closed", "open", "busy"])
async def test_cancelled_call_by_key(autojump_clock, key_state):
    keys = keys_of(A, [A, B])
    used = [next(keys)]

    async with open_workers() as (a, b, check), trio.open_nursery() as others:

        async def run():
            if key_state == "closed":
                used.append(next(keys))
            elif key_state == "busy":
                others.start_soon(a.run, work, used[-1], 0.1)
            await b.run(work, used[-1], 0.01)

        async def check_and_call():
            await check()
            with trio.fail_after(1):  # The caller's line for the key is free, too.
                await b.run(work, used[-1])

        await cancel_at_each_pass(run, check_and_call)


async def test_cancelled_call_to_all(autojump_clock):
    async with open_workers() as (_a, b, check):
        await cancel_at_each_pass(lambda: b.run_all(count_keys), check)


@pytest.mark.slow
async def test_cancelled_cordon(autojump_clock):
    key = key_of(A, [A, B])
    async with open_workers() as (a, b, check), trio.open_nursery() as calls:

        async def run():
            calls.start_soon(b.run, work, key, 0.1)
            await trio.sleep(0.05)
            await a.cordon()

        async def uncordon_and_check():
            await a.uncordon()
            await check()

        await cancel_at_each_pass(run, uncordon_and_check)
