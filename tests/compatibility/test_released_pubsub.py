"""Typed topics and the notice of a reconnect, beside a released node."""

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
