"""Casty's side of `shards` and `stored`, with default settings: a virtual actor for each key."""

import asyncio
import logging
import os
import signal
import time
from dataclasses import dataclass

from casty import ActorSystem, Askable, Client, Cluster, Context, actor
from casty.stores import SQL

from tests.benchmarks.compare.programs import HOST, reply

FIRST_PORT = 7400

# The benchmark stops workers on purpose.
logging.getLogger("casty").setLevel(logging.ERROR)


@dataclass(frozen=True)
class GetPid(Askable[int]):
    pass


@actor(initial=0)
async def entity(context: Context[int, GetPid]) -> None:
    async for message in context.inbox:
        message.reply_to.tell(os.getpid())


@dataclass(frozen=True)
class Add(Askable[int]):
    amount: int


@actor(initial=0, durable="write")
async def counter(context: Context[int, Add]) -> None:
    async for message in context.inbox:
        if message.amount:
            await context.state.set(context.state.value + message.amount)
        message.reply_to.tell(context.state.value)


def address_of(number):
    return f"{HOST}:{FIRST_PORT + number}"


async def serve(number, other_numbers):
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    cluster = Cluster(bind=address_of(number), seeds=tuple(map(address_of, other_numbers)))
    async with ActorSystem(cluster=cluster):
        reply(time.monotonic())
        await stopping.wait()


def main(number, other_numbers):
    asyncio.run(serve(number, other_numbers))
    reply(time.process_time())


async def serve_durably(url):
    async with SQL(url) as store, ActorSystem(cluster=Cluster(bind=address_of(0)), store=store):
        reply()
        await asyncio.Event().wait()


def open_client(numbers):
    return Client(seeds=tuple(map(address_of, numbers)))


async def call(client, key):
    return await client.ref(entity, key).ask(GetPid())


async def add(client, amount, key):
    return await client.ref(counter, key).ask(Add(amount))
