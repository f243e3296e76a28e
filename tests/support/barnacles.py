"""Shared helpers for tests that run a barnacle on a fake transport."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import trio

from barnacle_trio import open_barnacle
from barnacle_trio.testing import HANG, EventRecorder, FakeTransport, ScriptedStrategy

A, B, C = "a@10.0.0.1", "b@10.0.0.2", "c@10.0.0.3"


class Leaving(ScriptedStrategy):
    """A strategy whose `leave` records its calls and takes ``duration`` seconds."""

    def __init__(self, *answers, error=None, duration=1):
        super().__init__(*answers)
        self.left = []
        self.error = error
        self.duration = duration

    async def leave(self, _local):
        self.left.append(trio.current_time())
        await trio.sleep(self.duration)
        if self.error is not None:
            raise self.error


def clean_up_in(seconds):
    """Return an async function that hangs, and takes ``seconds`` to end after its cancellation."""

    async def hang(*_args):
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(seconds)

    return hang


@asynccontextmanager
async def open_world(*names, silent=(), strategy=None, transport=None, **options):
    """Open a barnacle whose strategy lists the nodes. Dials to the ``silent`` nodes hang."""
    strategy = strategy or ScriptedStrategy([*names, *silent])
    transport = transport or FakeTransport(reachable=names)
    for name in silent:
        transport.peer(name).on_connect = HANG
    recorder = EventRecorder()
    async with open_barnacle(strategy, transport, listener=recorder.send, **options) as barnacle:
        yield SimpleNamespace(
            strategy=strategy, transport=transport, recorder=recorder, barnacle=barnacle
        )


@asynccontextmanager
async def open_connected(*names, **options):
    """Like `open_world`, but wait until all the nodes are connected."""
    async with open_world(*names, **options) as world:
        await world.barnacle.wait_for_nodes(len(names))
        yield world


async def settle():
    await trio.testing.wait_all_tasks_blocked()
