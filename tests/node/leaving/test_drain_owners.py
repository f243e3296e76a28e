"""No peer takes over from a leaving node before all code under that node's locks has ended."""

import asyncio
import threading
from contextlib import suppress
from functools import partial

import pytest
import trio

from barnacle_trio import Shards, aio, remote
from barnacle_trio._owners import exclusive_work
from barnacle_trio.testing import MemoryNetwork
from tests.support.beam import COOKIE, unique
from tests.support.memory_pairs import A, B
from tests.support.process import WAIT_TIMEOUT, until

KEYS = Shards("accounts", str)


async def under_lock(node, work):
    with suppress(trio.ClosedResourceError):
        async with node.lock("accounts"):
            await work()


async def as_singleton(node, work):
    is_on_trio = trio.lowlevel.in_trio_task()
    await node.run_singleton("accounts", work if is_on_trio else aio.in_asyncio(work))


async def under_shard(node, work):
    @remote(shards=KEYS, name="work")
    async def by_key(key: str) -> None:
        await work()

    with suppress(Exception):  # The call fails if its worker leaves.
        async with trio.open_nursery() as nursery:
            await nursery.start(node.serve, by_key)
            with suppress(Exception):
                await node.run(by_key, "key")


@pytest.mark.parametrize(
    ("own", "label"), [(under_lock, "lock"), (as_singleton, "singleton"), (under_shard, "shards")]
)
@pytest.mark.parametrize("how", ["drain", "cancelled drain", "close"])
async def test_peer_waits_for_code_that_outlasts_the_grace_period(
    autojump_clock, caplog, own, label, how
):
    network = MemoryNetwork()
    events = []
    has_started = trio.Event()

    async def old_work():
        has_started.set()
        with trio.CancelScope(shield=True):  # as in a thread
            await trio.sleep(60)
        events.append("old ends")

    async def new_work():
        events.append("new begins")

    async with network.open_node(B, member=True) as new, trio.open_nursery() as nursery:
        async with network.open_node(A, member=True) as old:
            await old.connect(B)
            nursery.start_soon(own, old, old_work)
            await has_started.wait()
            nursery.start_soon(own, new, new_work)
            await trio.sleep(1)
            if how != "close":
                with trio.move_on_after(2 if how == "cancelled drain" else 100):
                    await old.drain(5)
        await trio.sleep(5)
        nursery.cancel_scope.cancel()

    assert events == ["old ends", "new begins"]
    assert f"cannot leave before the cancelled code under the {label} 'accounts'" in caplog.text


async def test_drain_waits_for_a_thread_under_a_shard(monkeypatch, caplog):
    monkeypatch.setattr(exclusive_work, "LOG_WAIT_AFTER", 0)
    network = MemoryNetwork()
    has_started, may_end = threading.Event(), threading.Event()

    @remote(shards=KEYS, name="deposit")
    def deposit(account: str) -> None:
        has_started.set()
        may_end.wait(WAIT_TIMEOUT)

    async def call():
        with suppress(Exception):
            await caller.run(deposit, "acme")

    async with (
        network.open_node(A) as worker,
        network.open_node(B) as caller,
        trio.open_nursery() as nursery,
    ):
        await worker.connect(B)
        await nursery.start(worker.serve, deposit)
        nursery.start_soon(call)
        await until(has_started.is_set)
        nursery.start_soon(worker.drain, 0)
        await until(lambda: "cannot leave" in caplog.text)
        assert A in caller.nodes.value
        assert "under the shards" in worker.status().headline.findings[0].text
        may_end.set()
        await caller.nodes.wait_value(frozenset())
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_in_child", [False, True])
async def test_drain_inside_a_lock_waits_only_for_other_locks(autojump_clock, is_in_child):
    events = []

    async def other_work():
        with trio.CancelScope(shield=True):
            await trio.sleep(30)
        events.append("other ends")

    async def drain():
        with trio.fail_after(60, shield=True):
            await node.drain(5)
        events.append("drained")

    async with MemoryNetwork().open_node(A) as node, trio.open_nursery() as nursery:
        nursery.start_soon(under_lock, node, other_work)
        await trio.sleep(1)
        with suppress(trio.ClosedResourceError):
            async with node.lock("job"), trio.open_nursery() as inner:
                if is_in_child:
                    inner.start_soon(drain)
                else:
                    await drain()
    assert events == ["other ends", "drained"]


async def test_cleanup_in_a_child_task_does_not_wait_for_the_end_of_the_drain(autojump_clock):
    async def child():
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await under_lock(node, trio.lowlevel.checkpoint)

    async def parent():
        with suppress(trio.ClosedResourceError):
            async with node.lock("job"), trio.open_nursery() as inner:
                inner.start_soon(child)

    async with MemoryNetwork().open_node(A) as node, trio.open_nursery() as nursery:
        nursery.start_soon(parent)
        await trio.sleep(1)
        with trio.fail_after(5):
            await node.drain(60)


@pytest.mark.parametrize("own", [under_lock, as_singleton])
@pytest.mark.parametrize("cleanup", ["is slow", "drains", "drains in a task"])
def test_drain_waits_for_a_cleanup_on_asyncio_unless_that_drains(own, cleanup):
    events = []

    async def main():
        async def clean_up():
            if cleanup == "is slow":
                await asyncio.sleep(0.5)
            elif cleanup == "drains":
                await node.drain(0)
            else:
                await asyncio.gather(node.drain(0))

        async def work():
            has_started.set()
            while not events:  # It ignores each cancellation, as a shielded cleanup on Trio does.
                with suppress(asyncio.CancelledError):
                    await may_clean_up.wait()
                    await clean_up()
                    events.append("cleaned up")

        has_started, may_clean_up = asyncio.Event(), asyncio.Event()
        open_node = partial(aio.open_node, cookie=COOKIE, member=True)
        async with asyncio.timeout(WAIT_TIMEOUT), open_node(unique("owner")) as node:
            task = asyncio.create_task(own(node, work))
            await has_started.wait()
            may_clean_up.set()
            await node.drain(0)
            if cleanup == "is slow":
                assert events == ["cleaned up"]
            await task

    asyncio.run(main())
    assert events == ["cleaned up"]
