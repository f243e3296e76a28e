"""What calls add to the conversion of values: defaults, the node's limits, and logs."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest
import trio
from pydantic import PositiveInt

from barnacle_trio import (
    ConfigurationError,
    ConversionError,
    ProcessDown,
    RemoteError,
    etf,
    open_node,
    remote,
)
from tests.conversion.values import Point, atom_map
from tests.remote.shop import open_cluster, read
from tests.support.beam import COOKIE, unique

Points = Point | list["Points"]


def huge():
    """Return a value of a few bytes, whose term would have terabytes."""
    return [["x" * 2**20] * 1000] * 5000


async def test_ordinary_annotations():
    @remote
    async def show(numbers: Iterable[int], points: Points, note: str = None) -> str:  # noqa: RUF013
        return repr((numbers, points, note))

    async with open_cluster(show) as (caller, _):
        shown = await caller.run(show, iter([1]), [[[Point(1, 2)]]], None)
    assert shown == "([1], [[[Point(x=1, y=2)]]], None)"


async def test_result_cannot_be_an_iterable():
    async def numbers() -> Iterable[int]: ...

    async with open_cluster(workers=()) as (caller,):
        with pytest.raises(ConfigurationError, match="annotate it as list"):
            await caller.run(remote(numbers))


async def test_caller_and_worker_check_constraints():
    @remote
    async def pay(cents: PositiveInt) -> None: ...

    async with open_cluster(pay) as (caller, worker):
        with pytest.raises(ConversionError, match="cents: invalid int: Input should be greater"):
            await caller.run(pay, -5)
        with pytest.raises(RemoteError, match="greater than 0"):
            await caller.rpc(worker.name, "python", "pay", -5)


async def test_value_is_neither_logged_nor_sent_back(caplog):
    @dataclass
    class Pin:
        digits: str

        def __post_init__(self):
            int(self.digits)

    @remote
    async def log_in(pin: Pin) -> None: ...

    secret = "hunter" + "2"
    async with open_cluster(log_in) as (caller, worker):
        for term in (secret, atom_map(digits=secret)):
            with pytest.raises(RemoteError, match="pin") as caught:
                await caller.rpc(worker.name, "python", "log_in", term)
            assert secret not in repr(vars(caught.value)) + str(caught.value)
    assert "pin" in caplog.text
    assert secret not in caplog.text


async def test_result_is_not_expanded_beyond_the_limits():
    @remote(raises=(ValueError,))
    async def give() -> Any:
        return huge()

    async with open_cluster(give) as (caller, _):
        with pytest.raises(RemoteError, match=r"EncodeError.*max_message"):
            await caller.run(give)


async def test_arguments_are_not_expanded_beyond_the_limits():
    @remote
    async def take(*values: Any) -> None: ...

    @remote
    def repeat(value: Any) -> Iterator[None]: ...

    async with open_cluster(take) as (caller, _):
        with pytest.raises(etf.EncodeError, match="max_message"):
            await caller.run(take, *["x" * 2**20] * 100_000)
        with pytest.raises(etf.EncodeError, match="max_message"):
            await read(caller, repeat, huge())
        async with caller.run_many(take, [huge()]) as jobs:
            (job,) = [job async for job in jobs]
        with pytest.raises(etf.EncodeError, match="max_message"):
            _ = job.result


async def test_argument_beyond_the_limit_of_an_idle_worker_fails():
    @remote
    async def measure(data: bytes) -> int:
        return len(data)

    async with (
        open_node(unique("small"), cookie=COOKIE, max_message=100) as worker,
        open_node(unique("caller"), cookie=COOKIE) as caller,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(worker.serve, measure)
        call = measure.options(node=worker.name, timeout=10)
        assert await caller.run(call, b"x") == 1
        with pytest.raises(ProcessDown, match="system_limit"):
            await caller.run(call, bytes(66_000))
        nursery.cancel_scope.cancel()


async def test_concurrent_calls_together_exceed_the_limit_of_their_worker():
    @remote
    async def measure(data: bytes) -> int:
        return len(data)

    async def call():
        assert await caller.run(function, bytes(10_000)) == 10_000

    async with (
        open_node(unique("small"), cookie=COOKIE, max_message=20_000) as worker,
        open_node(unique("caller"), cookie=COOKIE) as caller,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(worker.serve, measure)
        function = measure.options(node=worker.name, timeout=10)
        await call()
        async with trio.open_nursery() as calls:
            for _ in range(30):
                calls.start_soon(call)
        nursery.cancel_scope.cancel()
