"""Follow the manual's recipe for using an `aio` node from a thread."""

import asyncio
import re

import pytest
import trio

from barnacle_trio import aio
from tests.aio.loops import in_loop
from tests.support.beam import COOKIE, unique
from tests.support.pages import PAGES


def follow_recipe(function, loop):
    page = PAGES["docs/reference/functions.md"]
    [recipe] = re.findall(r"With `aio`, make the call .* run that with `(.*?)`", page)
    namespace = {"asyncio": asyncio, "function": function, "loop": loop}
    return eval(recipe, namespace)  # noqa: S307 - the manual's own code


@in_loop
async def test_thread_sees_errors_and_loses_no_message():
    messages = [(number, bytes(10_000)) for number in range(200)]  # more than a send queue holds
    unsent = iter(messages)

    async def send_nowait():
        sender.send_nowait(box.pid, "the nodes are not connected yet")

    async def send_next():
        await sender.send(box.pid, next(unsent))

    def in_thread(loop):
        with pytest.raises(trio.WouldBlock):
            follow_recipe(send_nowait, loop)
        for _ in messages:
            follow_recipe(send_next, loop)

    async with (
        aio.open_node(unique("sender"), cookie=COOKIE) as sender,
        aio.open_node(unique("receiver"), cookie=COOKIE) as receiver,
        receiver.open_mailbox() as box,
    ):
        await asyncio.to_thread(in_thread, asyncio.get_running_loop())
        assert [await box.receive() for _ in messages] == messages
