"""`Client.broadcast`."""

import os
import sys
import threading
import time
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
import trio

from barnacle_trio import (
    Atom,
    ConfigurationError,
    ConversionError,
    MissedMessages,
    PeerUnreachable,
    Topic,
    blocking,
    epmd,
    open_node,
    open_pubsub,
    remote,
    testing,
)
from barnacle_trio._node.leaving import delivery
from barnacle_trio._pubsub import publish_only
from tests.pubsub.test_pubsub import NAME as PHOENIX_NAME
from tests.pubsub.test_pubsub import start_adapter
from tests.support.beam import COOKIE, unique
from tests.support.process import WAIT_TIMEOUT, until

pytestmark = pytest.mark.real_time

KEYS = Topic("keys", str)

SCRIPT = """
import os, sys
from barnacle_trio import Topic, blocking, epmd

ending, cookie, *nodes = sys.argv[1:]
cluster = blocking.Client(epmd(nodes), cookie=cookie)
if ending == "fork":
    cluster.broadcast("Cache", "unrelated", 1)
    if os.fork():
        os.wait()
        sys.exit()
cluster.broadcast("Cache", Topic("keys", str), "x" * 5_000_000)
if ending == "fork":
    os._exit(0)
"""


async def in_thread(function, *args, **kwargs):
    return await trio.to_thread.run_sync(partial(function, *args, **kwargs))


@asynccontextmanager
async def open_subscribers(count):
    """Yield a dict with the channel of each node."""
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(2 * WAIT_TIMEOUT))
        channels = {}
        for _ in range(count):
            node = await stack.enter_async_context(open_node(unique("cache"), cookie=COOKIE))
            pubsub = await stack.enter_async_context(open_pubsub(node, "Cache"))
            channels[node] = await stack.enter_async_context(pubsub.subscribe(KEYS))
        yield channels


@asynccontextmanager
async def open_client(nodes):
    client = blocking.Client(epmd([node.name for node in nodes]), cookie=COOKIE)
    try:
        yield client
    finally:
        with trio.CancelScope(shield=True):
            await in_thread(client.close)


async def test_first_broadcasts_reach_all_nodes_in_order():
    async with open_subscribers(3) as channels, open_client(channels) as client:
        await in_thread(client.broadcast, "Cache", KEYS, "a")
        await in_thread(client.broadcast, "Cache", KEYS, "b")
        for node, messages in channels.items():
            assert [await messages.receive(), await messages.receive()] == ["a", "b"]

            # The client is no receiver, so it cannot slow down other publishers.
            group = Atom("Elixir.Cache.Adapter")
            assert len(await node.group_members("Elixir.Phoenix.PubSub", group)) == 1
    assert not publish_only._senders


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["exit", "fork"])
async def test_broadcast_just_before_the_exit_arrives(ending):
    if ending == "fork" and not hasattr(os, "fork"):
        pytest.skip("it needs fork")
    async with open_subscribers(2) as channels:
        names = [node.name for node in channels]
        await trio.run_process([sys.executable, "-c", SCRIPT, ending, COOKIE, *names])
        for messages in channels.values():
            assert len(await messages.receive()) == 5_000_000


@pytest.mark.slow
async def test_close_delivers_unconfirmed_broadcast(monkeypatch):
    async def do_not_wait(_self, _connection):
        pass

    monkeypatch.setattr(publish_only._Sender, "_wait_for_receipt", do_not_wait)
    async with open_subscribers(1) as channels, open_client(channels) as client:
        await in_thread(client.broadcast, "Cache", "unrelated", 1)

        # These calls block the subscriber's loop, for longer than a mere goodbye would wait.
        client.broadcast("Cache", KEYS, "x" * 30_000_000)
        threading.Thread(target=client.close).start()
        time.sleep(1.5)  # noqa: ASYNC251

        [messages] = channels.values()
        assert len(await messages.receive()) == 30_000_000


@pytest.mark.slow
@pytest.mark.parametrize("expected", [PeerUnreachable, KeyError])
async def test_lost_broadcast_fails_the_block_unless_it_has_raised(expected, monkeypatch):
    async def do_not_wait(_self, _connection):
        pass

    monkeypatch.setattr(publish_only._Sender, "_wait_for_receipt", do_not_wait)
    monkeypatch.setattr(delivery, "STALL_TIMEOUT", 0.2)
    async with open_subscribers(1) as channels, open_client(channels) as client:
        await in_thread(client.broadcast, "Cache", "unrelated", 1)

        with pytest.raises(expected), client:  # noqa: PT012 - it blocks the subscriber's loop
            client.broadcast("Cache", KEYS, "x" * 30_000_000)
            if expected is KeyError:
                raise KeyError


async def test_subscriber_learns_of_a_lost_connection():
    async with open_subscribers(1) as channels, open_client(channels) as client:
        [(node, messages)] = channels.items()
        await in_thread(client.broadcast, "Cache", KEYS, "a")
        assert await messages.receive() == "a"

        [name] = node.hidden_nodes.value
        await node.disconnect(name)
        assert await messages.receive() == MissedMessages(0)


@pytest.mark.slow
async def test_phoenix_subscriber_gets_the_message(beam):
    await start_adapter(beam, 4)
    async with open_client([beam]) as client:
        await in_thread(client.broadcast, f"Elixir.{PHOENIX_NAME}", "room:1", (Atom("hi"), 1))

    async def has_arrived():
        return await beam.eval("pubsub_adapter:seen()") == '[{<<"room:1">>,{hi,1}}]'

    await until(has_arrived)


async def test_current_client_reaches_subscribers_of_its_own_node(nursery):
    @remote
    def invalidate(key: str) -> None:
        blocking.current_client().broadcast("Cache", KEYS, key)

    async with open_subscribers(2) as channels:
        first, second = channels
        await first.connect(second.name)
        await nursery.start(first.serve, invalidate)
        await second.run(invalidate, "a")
        assert [await messages.receive() for messages in channels.values()] == ["a", "a"]


def test_broadcast_without_any_node_raises():
    with blocking.Client(epmd([]), cookie=COOKIE, connect_timeout=0.05) as client:
        with pytest.raises(blocking.ClusterUnreachable, match="found no nodes"):
            client.broadcast("Cache", KEYS, "a")
        with pytest.raises(TimeoutError, match="a node of the pubsub 'Cache'"):
            client.broadcast("Cache", KEYS, "a", timeout=0.01)


def test_bad_arguments_are_refused():
    with testing.open_client() as client:
        with pytest.raises(ConfigurationError, match="pubsub must be a module name"):
            client.broadcast(KEYS, "Cache", "a")
        with pytest.raises(ConfigurationError, match="topic must be a Topic or a str"):
            client.broadcast("Cache", 7, "a")
        with pytest.raises(ConversionError):
            client.broadcast("Cache", KEYS, 7)
