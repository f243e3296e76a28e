"""Typed topics and the notices of missed messages, beside a released node."""

from typing import TypedDict

import pydantic
import pytest

from barnacle_trio import Atom, MissedMessages, Topic, open_node, open_pubsub
from tests.compatibility.releases import MARKS, RELEASES
from tests.support.beam import COOKIE, unique

pytestmark = MARKS

# It answers each message on "there" with the next offset on "back".
ECHO = """
import sys, pydantic, trio
from barnacle_trio import MissedMessages, from_term, open_node, open_pubsub, to_term

class Progress(pydantic.BaseModel, extra="forbid"):
    file: str
    offset: int = 0

async def main(name, cookie):
    async with (
        open_node(name, cookie=cookie) as node,
        open_pubsub(node, "App") as pubsub,
        pubsub.subscribe("there") as messages,
    ):
        print("ready", flush=True)
        async for message in messages:
            if isinstance(message, MissedMessages):
                continue
            progress = from_term(message, Progress)
            progress.offset += 1
            await pubsub.broadcast("back", to_term(progress, Progress))

trio.run(main, *sys.argv[1:])
"""


class Progress(pydantic.BaseModel):
    file: str
    offset: int = 0


@pytest.mark.parametrize("release", RELEASES)
async def test_released_node_reads_typed_messages_also_after_a_reconnect(run_version, release):
    name = unique("echo")
    async with (
        run_version(release, ECHO, name, COOKIE) as echo,
        open_node(unique("today"), cookie=COOKIE) as node,
        open_pubsub(node, "App") as pubsub,
        pubsub.subscribe(Topic("back", Progress)) as messages,
    ):
        await echo.line("ready")
        for is_reconnect in (False, True):
            await node.connect(name)
            await node.wait_for_members("Elixir.Phoenix.PubSub", Atom("Elixir.App.Adapter"), 2)
            if is_reconnect:
                assert await messages.receive() == MissedMessages(0)

            await pubsub.broadcast(Topic("there", Progress), Progress(file="app.log"))
            assert await messages.receive() == Progress(file="app.log", offset=1)
            await node.disconnect(name)


# It publishes before it has met anyone. Then it sends back each message, or prints "missed".
TYPED_ECHO = """
import sys, typing, trio
from barnacle_trio import MissedMessages, Topic, open_node, open_pubsub

class Paid(typing.TypedDict, total=False):
    order: int
    cents: int

async def main(name, cookie):
    async with (
        open_node(name, cookie=cookie) as node,
        open_pubsub(node, "App") as pubsub,
        pubsub.subscribe(Topic("there", Paid)) as messages,
    ):
        await pubsub.broadcast("back", "early")
        print("ready", flush=True)
        async for message in messages:
            if isinstance(message, MissedMessages):
                print("missed", message.count, flush=True)
            else:
                await pubsub.broadcast(Topic("back", Paid), message)

trio.run(main, *sys.argv[1:])
"""


class Paid(TypedDict, total=False):
    order: int
    cents: int


@pytest.mark.parametrize("release", RELEASES)
async def test_first_meeting_and_changed_fields_beside_a_released_node(run_version, release):
    name, there = unique("echo"), Topic("there", Paid)
    renamed = TypedDict("Paid", {"order": int, "amount": int}, total=False)  # noqa: UP013
    async with (
        open_node(unique("today"), cookie=COOKIE) as node,
        open_pubsub(node, "App") as pubsub,
        pubsub.subscribe(Topic("back", Paid)) as messages,
        pubsub.subscribe(Topic("back", renamed)) as renamed_messages,
        run_version(release, TYPED_ECHO, name, COOKIE) as echo,
    ):
        await echo.line("ready")
        await pubsub.broadcast(there, {"order": 0})
        await node.connect(name)
        await node.wait_for_members("Elixir.Phoenix.PubSub", Atom("Elixir.App.Adapter"), 2)

        # Each node notifies the other's subscribers of its early broadcast.
        for subscription in (messages, renamed_messages):
            assert await subscription.receive() == MissedMessages(0)
        await echo.line("missed 0")

        await pubsub.broadcast(there, {"order": 1})
        assert await messages.receive() == await renamed_messages.receive() == {"order": 1}
        await pubsub.broadcast(there, {"order": 2, "cents": 500})
        assert await messages.receive() == {"order": 2, "cents": 500}
        assert await renamed_messages.receive() == MissedMessages(1)

        await pubsub.broadcast(Topic("there", renamed), {"order": 3, "amount": 500})
        await echo.line("missed 1")
