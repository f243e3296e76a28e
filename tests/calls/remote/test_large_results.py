"""The error for a result that is too large names the function, and says that it has run."""

from collections.abc import Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from barnacle_trio import DecodeError, RemoteError, open_node, remote
from tests.calls.remote.shop import read
from tests.support.beam import COOKIE, unique

LIMIT = 1_000_000


def create(kind):
    """Return a value that is refused either during its conversion, or only when it is encoded."""
    return bytes(2 * LIMIT) if kind == "bytes" else [0.5] * (LIMIT // 8)


def create_all(kinds):
    return [create(kind) for kind in kinds]


@remote
def export(kind: str) -> Any:
    return create(kind)


@remote
def export_parts(kind: str) -> Iterator[Any]:
    yield create(kind)


@asynccontextmanager
async def open_caller(function, *, caller_limit, worker_limit):
    async with (
        open_node(unique("caller"), cookie=COOKIE, max_message=caller_limit) as caller,
        open_node(unique("worker"), cookie=COOKIE, max_message=worker_limit) as worker,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(worker.serve, function)
        await caller.connect(worker.name)
        yield caller
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("in_process", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    "function",
    [export, export.implement(create_all, batch=4), export_parts],
    ids=["call", "batch", "stream"],
)
async def test_result_above_the_limit_of_the_worker(function, in_process):
    served = function.implement(function, in_process=in_process)
    async with open_caller(served, caller_limit=10 * LIMIT, worker_limit=LIMIT) as caller:
        for kind in ("bytes", "floats"):
            is_stream = function is export_parts
            with pytest.raises(RemoteError) as caught:
                await (read(caller, function, kind) if is_stream else caller.run(function, kind))
            assert caught.match(rf"EncodeError: {function.name}\(\) has run, but the worker cannot")


async def test_result_above_the_limit_of_the_caller():
    async with open_caller(export, caller_limit=LIMIT, worker_limit=10 * LIMIT) as caller:
        with pytest.raises(DecodeError, match=r"^export\(\) has run, but the caller.*max_message"):
            await caller.run(export, "bytes")
