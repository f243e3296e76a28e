"""A worker outlives a caller that disconnects while several of its calls by key share a turn."""

import time
from contextlib import suppress

import pytest
import trio

from barnacle_trio import BarnacleError, Shards, remote
from barnacle_trio._node.node import runtime_of
from barnacle_trio.testing import MemoryNetwork
from tests.support.few_shards import few_shards

pytestmark = pytest.mark.slow

KEYS = Shards("keys", int)
BURST = range(100, 130)


@remote(shards=KEYS, max_concurrent=1)
def touch(key: int) -> int: ...


@pytest.mark.parametrize("_attempt", range(3))  # On a busy machine, calls may not share a turn.
async def test_worker_outlives_caller_in_the_middle_of_a_turn(nursery, _attempt):
    token = trio.lowlevel.current_trio_token()
    has_disconnected = trio.Event()

    def disconnect():
        runtime_of(worker).peers.get(caller.name).close("silent")
        has_disconnected.set()

    def touch_or_disconnect(key: int) -> int:
        if key == BURST[5]:
            token.run_sync_soon(disconnect)
            time.sleep(0.1)  # The later calls of this turn must not start yet.
        return key

    async def call(key):
        with suppress(BarnacleError):
            await caller.run(touch, key)

    network = MemoryNetwork()
    with few_shards():
        async with (
            network.open_node("worker@memory") as worker,
            network.open_node("caller@memory", hidden=True) as caller,
        ):
            await nursery.start(worker.serve, touch.implement(touch_or_disconnect))
            await caller.connect(worker.name)
            for key in range(100):  # The worker learns that the calls are short.
                await caller.run(touch, key)

            async with trio.open_nursery() as calls:
                for key in BURST:
                    calls.start_soon(call, key)
                await has_disconnected.wait()
                assert await worker.run(touch, 7) == 7
                calls.cancel_scope.cancel()
