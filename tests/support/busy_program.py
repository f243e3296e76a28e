"""A worker or a caller that is busy with every kind of remote function, until Ctrl-C.

``python -m tests.support.busy_program ROLE LOOP NAME PEER`` prints "ready" once it is connected,
and if it is a caller, has used each function.
"""

import asyncio
import os
import signal
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from itertools import cycle

import trio

import barnacle_trio
from barnacle_trio import aio, blocking, current_node, remote


def compute(seconds):
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        pass


async def sleep(seconds):
    await (trio if trio.lowlevel.in_trio_task() else asyncio).sleep(seconds)


@remote
async def computes(number: int) -> int:
    compute(0.0005)
    return number


@remote
async def waits(number: int) -> int:
    await sleep(0.001)
    compute(0.0005)
    return number


@remote
def in_thread(number: int) -> int:
    return number


@remote
async def nests(number: int) -> int:
    return await current_node().run(in_thread, number)


@remote
def batched(number: int) -> int:
    raise NotImplementedError


@remote
async def async_items(count: int) -> AsyncIterator[int]:
    for item in range(count):
        yield item


@remote
def plain_items(count: int) -> Iterator[int]:
    yield from range(count)


CALLED = (computes, waits, in_thread, nests, batched)
STREAMED = (async_items, plain_items)
USED = (*CALLED, *STREAMED)
SERVED = (*CALLED[:-1], batched.implement(lambda number: number, batch=8), *STREAMED)
COUNT = 20  # Of the arguments of `run_many`, and of the items of a stream.


async def use(node, function):
    """Call a function in every way."""
    if function in STREAMED:
        async with node.stream(function, COUNT) as items:
            assert [item async for item in items] == list(range(COUNT))
    else:
        assert await node.run(function, 1) == 1
        async with node.run_many(function, range(COUNT)) as results:
            assert len([result async for result in results]) == COUNT


async def keep_using(node, function):
    while True:
        await use(node, function)


async def start(role, node, peer, start_soon):
    await node.connect(peer)
    if role == "worker":
        start_soon(node.serve, *SERVED)
    else:
        for function in USED:
            await use(node, function)
        for function in USED:
            start_soon(keep_using, node, function)
    print("ready", flush=True)


async def on_trio(role, name, peer):
    async with barnacle_trio.open_node(name) as node, trio.open_nursery() as nursery:
        await start(role, node, peer, nursery.start_soon)


async def on_asyncio(role, name, peer):
    async with aio.open_node(name) as node, asyncio.TaskGroup() as tasks:
        await start(role, node, peer, lambda function, *args: tasks.create_task(function(*args)))


def call_blocking(peer):
    with blocking.Client(barnacle_trio.epmd([peer])) as client:
        for index, function in enumerate(cycle(USED)):
            if index == len(USED):
                print("ready", flush=True)
            if function in STREAMED:
                with client.stream(function, COUNT) as items:
                    assert list(items) == list(range(COUNT))
            else:
                assert client.run(function, 1) == 1
                with client.run_many(function, range(COUNT)) as results:
                    assert len(list(results)) == COUNT


def repeat_discarded_interrupt(unraisable):
    """Send Ctrl-C again, as a user would, if Python discarded it inside a finalizer."""
    if unraisable.exc_type is KeyboardInterrupt:
        # Without the delay, it would be raised in this hook, and be discarded again.
        threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGINT)).start()
    else:
        sys.__unraisablehook__(unraisable)


def main(role, loop, name, peer):
    sys.unraisablehook = repeat_discarded_interrupt
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores it.
    try:
        if loop == "trio":
            trio.run(on_trio, role, name, peer)
        elif loop == "asyncio":
            asyncio.run(on_asyncio(role, name, peer))
        else:
            call_blocking(peer)
    except* KeyboardInterrupt:
        print("interrupted")


if __name__ == "__main__":
    main(*sys.argv[1:])
