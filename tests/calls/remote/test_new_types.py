"""`frozendict`, sentinels and ``extra_items`` on each way that a value can take."""

import importlib
import json

import pytest

from barnacle_trio import Topic, open_pubsub
from tests.calls.remote.shop import ONE, open_cluster, read
from tests.support.cli_lab import output, serving
from tests.support.platforms import needs_python_3_15

pytestmark = needs_python_3_15("frozendict, sentinel and extra_items")


@pytest.fixture
def module():
    return importlib.import_module("tests.calls.remote.new_types")


async def test_call_and_stream(module):
    async with open_cluster(module.echo, module.repeat) as (caller, _):
        assert repr(await caller.run(module.echo, *module.VALUES)) == repr(module.VALUES)
        assert repr(await read(caller, module.repeat, module.VALUES)) == repr([module.VALUES])


@pytest.mark.slow
@pytest.mark.real_time
async def test_call_in_a_process(module):
    async with open_cluster(module.echo_in_process) as (caller, _):
        assert repr(await caller.run(module.echo_in_process, module.VALUES)) == repr(module.VALUES)


async def test_topic(module):
    topic = Topic("values", module.Values)
    async with (
        open_cluster(module.echo) as (publisher, subscriber),
        open_pubsub(publisher, "App") as there,
        open_pubsub(subscriber, "App") as here,
        here.subscribe(topic) as messages,
    ):
        await there.broadcast(topic, module.VALUES)
        assert repr(await messages.receive()) == repr(module.VALUES)


async def test_plain_message(module):
    async with (
        open_cluster(module.echo) as (sender, receiver),
        receiver.open_mailbox("inbox") as inbox,
    ):
        await sender.send(("inbox", ONE), module.LIMITS)
        assert await inbox.receive() == {b"a": 1}


@pytest.mark.real_time
async def test_command_line(module):
    arguments = [{"a": 1}, "not_given", {"shop": "a", "figs": 3}, {"note": None}]
    async with serving(module.__name__):
        printed = await output("call", "echo", *map(json.dumps, arguments))
    assert json.loads(printed) == arguments
