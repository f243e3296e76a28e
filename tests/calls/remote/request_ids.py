"""Remote functions that return a context variable. The tests register it, and not this module."""

import logging
from collections.abc import AsyncIterator, Iterator
from contextvars import ContextVar

from barnacle_trio import blocking, current_node, remote

request_id = ContextVar("request_id", default="-")


@remote
def plain(_number: int = 0) -> str:
    return request_id.get()


@remote
async def in_task(_number: int = 0) -> str:
    return request_id.get()


@remote(in_process=True, max_concurrent=1)
def in_worker_process(_number: int = 0) -> str:
    return request_id.get()


@remote
async def nested_in_task(_number: int = 0) -> str:
    return await current_node().run(plain)


@remote
def nested_in_thread(_number: int = 0) -> str:
    return blocking.current_client().run(in_task)


@remote
def plain_stream() -> Iterator[str]:
    for _ in range(100):
        yield request_id.get()


@remote
async def async_stream() -> AsyncIterator[str]:
    for _ in range(100):
        yield request_id.get()


@remote(in_process=True, max_concurrent=1)
def process_stream() -> Iterator[str]:
    for _ in range(100):
        yield request_id.get()


@remote
def fail() -> None:
    logging.getLogger("shop").warning("failing")
    raise KeyError


@remote(in_process=True, max_concurrent=1)
def fail_in_worker_process() -> None:
    fail()


FUNCTIONS = plain, in_task, nested_in_task, nested_in_thread
STREAMS = plain_stream, async_stream
