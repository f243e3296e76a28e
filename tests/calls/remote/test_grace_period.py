"""What each client reports when a worker's grace period ends during a call or a stream."""

import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from anyio.from_thread import start_blocking_portal

from barnacle_trio import Atom, ProcessDown, open_node, remote
from tests.calls.remote.clients import COOKIE, Worker, in_each_client
from tests.support.beam import unique

pytestmark = pytest.mark.real_time

is_running = threading.Event()


@remote
async def hang() -> None:
    is_running.set()
    await trio.sleep_forever()


@remote
async def hang_after_one_item() -> AsyncIterator[int]:
    yield 1
    await trio.sleep_forever()


@asynccontextmanager
async def open_draining_worker():
    """Open a worker that drains with a short grace period once `is_running` is set."""

    async def drain():
        await trio.to_thread.run_sync(is_running.wait, abandon_on_cancel=True)
        await node.drain(0.1)

    async with open_node(unique("worker"), cookie=COOKIE) as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve, hang, hang_after_one_item)
        nursery.start_soon(drain)
        yield node
        is_running.set()


@pytest.fixture
def worker():
    is_running.clear()
    with (
        start_blocking_portal("trio") as portal,
        portal.wrap_async_context_manager(open_draining_worker()) as node,
    ):
        yield Worker("trio", portal, node)


def assert_names_the_drain(error, worker):
    assert error.reason == Atom("noconnection")
    assert str(error) == (
        f"the worker at {worker.name} is down: noconnection (it was shutting down, and its grace "
        "period ended or was cut short)"
    )


@in_each_client
async def test_call_names_the_drain(client):
    with pytest.raises(ProcessDown) as caught:
        await client.run(hang)
    assert_names_the_drain(caught.value, client.worker)


@in_each_client
async def test_stream_names_the_drain(client):
    async with client.stream(hang_after_one_item) as items:
        assert await anext(items) == 1
        is_running.set()
        with pytest.raises(ProcessDown) as caught:
            await anext(items)
    assert_names_the_drain(caught.value, client.worker)
