"""Lifespans for the tests of `barnacle serve`. They work on Trio and on asyncio."""

import asyncio
import logging.config
import os
import signal
import threading
import warnings
from contextlib import asynccontextmanager
from contextvars import ContextVar
from functools import partial
from pathlib import Path

import trio

from barnacle_trio import remote
from tests.cli import served

tenant = ContextVar("tenant", default="unset")


async def sleep(seconds):
    await (trio if trio.lowlevel.in_trio_task() else asyncio).sleep(seconds)


async def wait_for_crash_file():
    while not Path("crash").exists():  # noqa: ASYNC240 - it runs on either loop
        await sleep(0.01)


@remote
def search() -> str:
    return "declaration"


@remote
def tenant_in_thread() -> str:
    return tenant.get()


async def query(pool):
    await sleep(0)
    return f"{pool} for {tenant.get()}"


@asynccontextmanager
async def lifespan():
    tenant.set("ann")
    await sleep(0)
    print("opened")
    yield [search.implement(partial(query, "pool")), served.wait_in_thread]
    await sleep(0)
    print("closed")


@asynccontextmanager
async def crashing():
    """A task fails when the file `crash` appears."""

    async def crash():
        await wait_for_crash_file()
        raise KeyError("lost the broker")

    if trio.lowlevel.in_trio_task():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(crash)
            yield
    else:
        async with asyncio.TaskGroup() as group:
            group.create_task(crash())
            yield


@asynccontextmanager
async def failing_start():
    raise SystemExit("no database")
    yield


@asynccontextmanager
async def for_asyncio():
    await asyncio.sleep(1)
    yield


@asynccontextmanager
async def failing_exit():
    yield served.move
    raise KeyError("cannot flush")


@asynccontextmanager
async def slow_start():
    try:
        print("connecting")
        await sleep(600)
    finally:
        print("cancelled")
    yield


@asynccontextmanager
async def signalled_in_a_thread():
    """Like a signal that arrives just before the event loop waits, this interrupts no wait."""
    threading.Timer(0.2, signal.raise_signal, [signal.SIGTERM]).start()
    async with slow_start():
        yield


@asynccontextmanager
async def slow_exit():
    yield
    print("closing")
    await sleep(600)


@asynccontextmanager
async def configuring():
    logging.config.dictConfig({"version": 1})
    signal.signal(signal.SIGTERM, lambda *_: None)
    yield


@asynccontextmanager
async def with_signal_callback():
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, print, "got SIGTERM")
    yield


@asynccontextmanager
async def with_nested_loop():
    """Run the loop from a callback, as nest_asyncio does, while a signal's wake-up is unread."""
    loop = asyncio.get_running_loop()
    signal.signal(signal.SIGUSR1, lambda *_: None)

    def run_nested():
        loop._run_once()
        # The outer iteration still expects the callbacks that the nested one has run.
        for _ in range(100):
            loop.call_soon(lambda: None)

    signal.raise_signal(signal.SIGUSR1)
    loop.call_soon(run_nested)
    yield


@asynccontextmanager
async def with_signalled_fork():
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, print, "got SIGUSR1")
    warnings.filterwarnings("ignore", ".* is multi-threaded", DeprecationWarning)
    pid = os.fork()
    if pid == 0:
        signal.raise_signal(signal.SIGUSR1)
        os._exit(0)
    await asyncio.to_thread(os.waitpid, pid, 0)
    yield


@asynccontextmanager
async def with_state():
    yield {"pool": None}


@asynccontextmanager
async def for_fastapi(app):
    yield


async def undecorated():
    yield


@asynccontextmanager
async def crashing_at_the_signal():
    """A task fails in the instant after SIGTERM, as when the signal also ends its subprocess."""

    async def crash():
        await wait_for_crash_file()
        signal.raise_signal(signal.SIGTERM)
        raise KeyError("lost the subprocess")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(crash)
        yield


@asynccontextmanager
async def cancelling():
    """The lifespan cancels itself when the file `crash` appears."""

    async def cancel():
        await wait_for_crash_file()
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(cancel)
        yield


@asynccontextmanager
async def expiring():
    """The deadline of the lifespan is just after the file `crash` appears."""

    async def set_deadline():
        await wait_for_crash_file()
        nursery.cancel_scope.relative_deadline = 0.01

    async with trio.open_nursery() as nursery:
        nursery.start_soon(set_deadline)
        yield
