"""barnacle-trio: the remote functions, their workers, and the three kinds of client."""

import asyncio
import platform
from collections.abc import AsyncIterator, Iterator
from functools import partial
from itertools import chain, islice
from pathlib import Path

import numpy as np
import trio

import barnacle_trio
from barnacle_trio import aio, blocking, local_epmd, remote
from barnacle_trio.etf._speed import COMPILED
from tests.benchmarks.compare.clients import AsyncClient, BlockingClient, OnTrio
from tests.benchmarks.compare.programs import COOKIE, HOST, START_TIMEOUT
from tests.benchmarks.compare.settings import SETTING, start_tracing, with_bare_spans
from tests.benchmarks.compare.values import (
    ORDER,
    Invoice,
    InvoiceModel,
    Model,
    Order,
    Row,
    discount,
    orders,
)
from tests.benchmarks.compare.workloads import CHUNK_SIZE

OPTIONS = {"cookie": COOKIE, "max_message": 256 << 20}

if SETTING == "tracing":
    start_tracing()


@remote
def plain(order: Order) -> Order:
    return discount(order)


@remote
async def coroutine(order: Order) -> Order:
    return discount(order)


@remote(in_process=True)
def process(order: Order) -> Order:
    return discount(order)


@remote
def plain_chunk(chunk: list[Order]) -> list[Order]:
    return [discount(order) for order in chunk]


@remote(in_process=True)
def process_chunk(chunk: list[Order]) -> list[Order]:
    return [discount(order) for order in chunk]


@remote
def plain_length(data: bytes) -> int:
    return len(data)


@remote
async def coroutine_length(data: bytes) -> int:
    return len(data)


@remote
def rows(value: list[Row]) -> list[Row]:
    return value


@remote
def models(value: list[Model]) -> list[Model]:
    return value


@remote
def invoices(value: list[Invoice]) -> list[Invoice]:
    return value


@remote
def invoice_models(value: list[InvoiceModel]) -> list[InvoiceModel]:
    return value


@remote
def array(value: np.ndarray) -> np.ndarray:
    return value


@remote
def plain_items(count: int) -> Iterator[Order]:
    yield from orders(count)


@remote
async def coroutine_items(count: int) -> AsyncIterator[Order]:
    for order in orders(count):
        yield order


FUNCTIONS = {
    function.__name__: function
    for function in (
        plain,
        coroutine,
        process,
        plain_chunk,
        process_chunk,
        plain_length,
        coroutine_length,
        rows,
        models,
        invoices,
        invoice_models,
        array,
    )
}
STREAMS = {"plain": plain_items, "coroutine": coroutine_items}


def chunks_of(iterator):
    while chunk := list(islice(iterator, CHUNK_SIZE)):
        yield chunk


class AsyncioClient(AsyncClient):
    api = aio

    async def main(self):
        async with (
            self.api.open_node(f"caller@{HOST}", **OPTIONS) as self.node,
            self.api.open_barnacle(local_epmd(), self.node, poll_interval=2),
        ):
            await self.node.run(plain, ORDER)
            await self.obey()

    def caller(self, function):
        call = partial(self.node.run, FUNCTIONS[function])
        return with_bare_spans(call) if SETTING == "bare spans" else call

    async def many(self, function, arguments):
        async with self.node.run_many(FUNCTIONS[function], arguments) as done:
            return [job.result.cents async for job in done]

    async def many_in_chunks(self, function, arguments):
        async with self.node.run_many(FUNCTIONS[function], chunks_of(arguments)) as done:
            return [order.cents async for job in done for order in job.result]

    async def lengths(self, function, payloads):
        async with self.node.run_many(FUNCTIONS[function], payloads) as done:
            return [job.result async for job in done]

    async def items(self, function, count):
        async with self.node.stream(STREAMS[function], count) as items:
            return [order.cents async for order in items]


class TrioClient(OnTrio, AsyncioClient):
    api = barnacle_trio


class Client(BlockingClient):
    def __init__(self, client):
        self.client = client

    def caller(self, function):
        return partial(self.client.run, FUNCTIONS[function])

    def many(self, function, arguments):
        with self.client.run_many(FUNCTIONS[function], arguments) as done:
            for job in done:
                yield job.result

    def many_in_chunks(self, function, arguments):
        return chain.from_iterable(self.many(function, chunks_of(arguments)))

    def lengths(self, function, payloads):
        return list(self.many(function, payloads))

    def items(self, function, count):
        with self.client.stream(STREAMS[function], count) as items:
            yield from items


async def serve(api):
    async with api.open_node(f"worker@{HOST}", **OPTIONS) as node:
        await node.serve(*FUNCTIONS.values(), *STREAMS.values())


def trio_worker():
    trio.run(serve, barnacle_trio)


def asyncio_worker():
    asyncio.run(serve(aio))


def trio_client():
    trio.run(TrioClient().main)


def asyncio_client():
    asyncio.run(AsyncioClient().main())


def blocking_client():
    client = blocking.Client(local_epmd(), connect_timeout=START_TIMEOUT, **OPTIONS)
    client.run(plain, ORDER)
    Client(client).obey()


def print_version():
    kind = "compiled" if COMPILED else "pure Python"
    print(f"{Path(barnacle_trio.__file__).parent} ({kind}), Python {platform.python_version()}")
