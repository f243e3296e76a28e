"""Each annotation of `forms` works on every way that a value can take."""

import json

import pytest
import trio.testing

from barnacle_trio import Topic, open_pubsub, remote
from barnacle_trio.testing import open_client, open_memory_nodes
from tests.calls.remote.shop import open_cluster, read
from tests.conversion import forms
from tests.conversion.forms import EVERYTHING, FORMS, Stream
from tests.conversion.values import assert_arrives
from tests.support.cli_lab import output, serving
from tests.support.memory_pairs import A, B

each_form = pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)


@each_form
@pytest.mark.parametrize("style", ["elixir", "gleam"])
def test_terms(form, style):
    assert_arrives(form.value, form.annotation, style)


@each_form
async def test_calls_and_streams(form):
    @remote
    async def echo(value: form.annotation) -> form.annotation:
        return value

    @remote
    async def repeat(value: form.annotation) -> Stream[form.annotation]:
        yield value

    async with open_cluster(echo, repeat) as (caller, _):
        assert repr(await caller.run(echo, form.value)) == repr(form.value)
        assert repr(await read(caller, repeat, form.value)) == repr([form.value])


@each_form
async def test_topics(form):
    topic = Topic("forms", form.annotation)
    async with (
        open_memory_nodes(A, B) as (one, other),
        open_pubsub(one, "bus") as publisher,
        open_pubsub(other, "bus") as subscriber,
        subscriber.subscribe(topic) as messages,
    ):
        await one.connect(other.name)
        await trio.testing.wait_all_tasks_blocked()
        await publisher.broadcast(topic, form.value)
        assert repr(await messages.receive()) == repr(form.value)


@pytest.mark.slow
def test_worker_processes():
    with open_client(forms.echo_in_process, forms.stream_in_process) as client:
        assert repr(client.run(forms.echo_in_process, EVERYTHING)) == repr(EVERYTHING)
        with client.stream(forms.stream_in_process, EVERYTHING) as items:
            assert repr(list(items)) == repr([EVERYTHING])


@pytest.mark.slow
@pytest.mark.real_time
async def test_command_line():
    argument = json.dumps([form.json for form in FORMS.values()])
    async with serving(f"{forms.__name__}:show") as worker:
        printed = await output("call", "--node", worker.name, "show", argument)
    assert json.loads(printed) == repr(EVERYTHING)
