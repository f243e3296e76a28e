"""Casty's side of `keys`. As in ours, the state of a key is only in memory, and not replicated."""

import asyncio
import logging
from dataclasses import dataclass

from casty import ActorSystem, Askable, Client, Cluster, Context, actor

from tests.benchmarks.compare.key_callers import EVENT, Event, KeyCaller, Total
from tests.benchmarks.compare.programs import POLL_INTERVAL, reply

FIRST_PORT = 7500

# The workers start together, so their first dials fail.
logging.getLogger("casty").setLevel(logging.ERROR)


@dataclass(frozen=True)
class Book(Askable[Total]):
    event: Event


@dataclass(frozen=True)
class Peek(Askable[int]):
    pass


@dataclass(frozen=True)
class Relay(Askable[Total]):
    other: str
    event: Event


@actor(initial=0)
async def account(context: Context[int, Book | Peek | Relay]) -> None:
    count = amount = 0
    async for message in context.inbox:
        if isinstance(message, Book):
            count += 1
            amount += message.event.amount
            message.reply_to.tell(Total(count, amount))
        elif isinstance(message, Peek):
            message.reply_to.tell(count)
        else:
            other = context.system.ref(account, message.other)
            message.reply_to.tell(await other.ask(Book(message.event)))


def addresses_of(host, size):
    return tuple(f"{host}:{FIRST_PORT + number}" for number in range(size))


def worker(host, size, number):
    async def serve():
        addresses = addresses_of(host, size)
        cluster = Cluster(bind=addresses[number], seeds=addresses[:1] if number else ())
        async with ActorSystem(cluster=cluster) as system:
            while sum(member.status == "alive" for member in system.members) < size:  # noqa: ASYNC110
                await asyncio.sleep(POLL_INTERVAL)
            reply()
            await asyncio.Event().wait()

    asyncio.run(serve())


class Caller(KeyCaller):
    async def main(self, addresses):
        async with Client(seeds=addresses) as self.client:
            await self.obey()

    def book(self, key):
        return self.client.ref(account, key).ask(Book(EVENT))

    def peek(self, key):
        return self.client.ref(account, key).ask(Peek())

    def relay(self, key, other):
        return self.client.ref(account, key).ask(Relay(other, EVENT))


def caller(host, size):
    asyncio.run(Caller().main(addresses_of(host, size)))
