"""A burst of typed messages to three subscribers, each in a process of its own.

An order without a customer ends a burst. Each subscriber answers it with a receipt, which has the
number of orders that it has received since the last one.
"""

import asyncio
import json
import subprocess
from contextlib import ExitStack, contextmanager
from itertools import batched
from time import perf_counter

import trio

import barnacle_trio
from barnacle_trio import Topic, aio, local_epmd
from tests.benchmarks.compare.clients import AsyncClient, BlockingClient
from tests.benchmarks.compare.programs import COOKIE, HOST, read_reply, reply, start, wait_for_port
from tests.benchmarks.compare.values import Order, orders

SUBSCRIBERS = 3
REDIS_PORT = 28007
PIPELINE_SIZE = 100
END = Order("", 0)
ORDERS = Topic("orders", Order)
RECEIPTS = Topic("receipts", int)


@contextmanager
def start_subscribers(function, *arguments):
    with ExitStack() as stack:
        for number in range(SUBSCRIBERS):
            read_reply(stack.enter_context(start(function, *arguments, number)))
        yield


# -- barnacle-trio --------------------------------------------------------------------------------


class Publisher(AsyncClient):
    def __init__(self, api):
        self.api = api
        if api is barnacle_trio:
            self.run_in_thread = trio.to_thread.run_sync

    async def main(self):
        async with (
            self.api.open_node(f"publisher@{HOST}", cookie=COOKIE) as node,
            self.api.open_barnacle(local_epmd(), node),
            self.api.open_pubsub(node, "Shop") as self.pubsub,
            self.pubsub.subscribe(RECEIPTS) as self.receipts,
        ):
            await self.obey()

    async def burst(self, _function, count):
        started_at = perf_counter()
        for order in [*orders(count), END]:
            await self.pubsub.broadcast(ORDERS, order)
        for _ in range(SUBSCRIBERS):
            assert await self.receipts.receive() == count
        return (perf_counter() - started_at) / count


async def subscribe(api, number):
    async with (
        api.open_node(f"subscriber{number}@{HOST}", cookie=COOKIE) as node,
        api.open_pubsub(node, "Shop") as pubsub,
        pubsub.subscribe(ORDERS) as messages,
    ):
        reply()
        count = 0
        async for order in messages:
            assert type(order) is Order, order
            if order.customer:
                count += 1
            else:
                await pubsub.broadcast(RECEIPTS, count)
                count = 0


def trio_subscriber(number):
    trio.run(subscribe, barnacle_trio, number)


def asyncio_subscriber(number):
    asyncio.run(subscribe(aio, number))


def trio_publisher():
    with start_subscribers("topics.trio_subscriber"):
        trio.run(Publisher(barnacle_trio).main)


def asyncio_publisher():
    with start_subscribers("topics.asyncio_subscriber"):
        asyncio.run(Publisher(aio).main())


# -- Redis, with the blocking client, which is faster than the one for asyncio --------------------


class RedisPublisher(BlockingClient):
    """Publishes each message as it comes, as `Publisher` does."""

    def __init__(self, port):
        self.redis, self.receipts = subscribe_to_redis(port, RECEIPTS.name)

    def burst(self, _function, count):
        started_at = perf_counter()
        self.publish([*orders(count), END])
        for _ in range(SUBSCRIBERS):
            assert next(self.receipts) == count
        return (perf_counter() - started_at) / count

    def publish(self, messages):
        for order in messages:
            self.redis.publish(ORDERS.name, json.dumps(vars(order)))


class PipelinePublisher(RedisPublisher):
    """Collects messages for one round trip, which a program can do if it has them beforehand."""

    def publish(self, messages):
        for batch in batched(messages, PIPELINE_SIZE, strict=False):
            with self.redis.pipeline(transaction=False) as pipeline:
                for order in batch:
                    pipeline.publish(ORDERS.name, json.dumps(vars(order)))
                pipeline.execute()


def subscribe_to_redis(port, channel):
    """Return a client, and an iterator over the values that are published on the channel."""
    from redis import Redis

    redis = Redis(host=HOST, port=port, socket_timeout=None)
    pubsub = redis.pubsub()
    pubsub.subscribe(channel)
    messages = pubsub.listen()
    assert next(messages)["type"] == "subscribe"
    return redis, (json.loads(message["data"]) for message in messages)


def redis_subscriber(port, _number):
    redis, values = subscribe_to_redis(port, ORDERS.name)
    reply()
    count = 0
    for fields in values:
        if Order(**fields).customer:
            count += 1
        else:
            redis.publish(RECEIPTS.name, count)
            count = 0


def run_with_redis(publisher, port):
    command = ["redis-server", "--bind", HOST, "--port", str(port), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            wait_for_port(port)
            with start_subscribers("topics.redis_subscriber", port):
                publisher(port).obey()
        finally:
            server.kill()


def redis_publisher():
    run_with_redis(RedisPublisher, REDIS_PORT)


def pipeline_publisher():
    run_with_redis(PipelinePublisher, REDIS_PORT + 1)
