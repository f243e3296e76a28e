"""`open_client_node`, which opens the node of a blocking client for Trio and asyncio programs."""

import asyncio

import pytest
import trio

from barnacle_trio import (
    ConfigurationError,
    DiscoveryError,
    Node,
    aio,
    local_epmd,
    open_barnacle,
    open_client_node,
    open_node,
)
from barnacle_trio._client import quiet_start
from barnacle_trio._core.strategy import SERVE_MODE, ServeMode
from barnacle_trio.testing import ScriptedStrategy
from tests.blocking.worker import COOKIE, double
from tests.support.beam import unique

pytestmark = pytest.mark.real_time


async def test_hidden_nodes_with_unique_names_call_a_worker(client_env, nursery):
    async with (
        open_node(unique("worker")) as worker,
        open_client_node() as first,
        open_client_node(local_epmd(), cookie=COOKIE) as second,
    ):
        await nursery.start(worker.serve, double)
        for node in first, second:
            assert isinstance(node, Node)
            assert await node.run(double, 21) == 42
        assert worker.hidden_nodes.value == {first.name, second.name}
        assert first.name != second.name


async def test_waiting_call_makes_a_lonely_client_poll_every_second(autojump_clock):
    polls = []

    async def nobody(local):
        polls.append(trio.current_time())
        return []

    async with open_client_node(nobody, cookie=COOKIE) as node:
        await trio.sleep(20)
        assert len(polls) <= 6
        with pytest.raises(TimeoutError):
            await node.run(double.options(timeout=20), 1)
        assert len(polls) >= 22


async def test_only_a_node_that_listens_advises_to_dial_it(autojump_clock, single_node, caplog):
    async with (
        open_client_node(ScriptedStrategy([]), cookie=COOKIE) as client,
        open_barnacle(ScriptedStrategy([]), single_node),
    ):
        await trio.sleep(30)

    [of_client] = [line for line in caplog.messages if f"{client.name} is alone" in line]
    [of_node] = [line for line in caplog.messages if f"{single_node.name} is alone" in line]
    assert of_client.endswith("found no peers. Checking again every 5 s.")
    assert of_node.endswith(f"epmd:{single_node.name}")


async def test_unannounced_client_waits_for_no_replies(autojump_clock):
    strategy = ScriptedStrategy([])
    strategy.announces = True
    async with open_client_node(strategy, cookie=COOKIE) as node:
        assert await node.workers(double) == []
        assert trio.current_time() == 0


def test_asyncio_client_calls_a_worker(client_env, worker):
    async def main():
        async with aio.open_client_node() as node:
            return await node.run(double, 21)

    assert asyncio.run(main()) == 42


async def test_only_the_barnacle_of_the_client_is_unannounced_and_quiet():
    send_mode, modes = trio.open_memory_channel(1)

    class Served:
        async def __call__(self, local):
            return []

        async def serve(self, local, *, changed, task_status):
            send_mode.send_nowait(SERVE_MODE.get())
            task_status.started()
            await trio.sleep_forever()

    async with open_client_node(Served(), cookie=COOKIE, host="10.1.2.3") as node:
        assert node.name.host == "10.1.2.3"
        assert await modes.receive() is ServeMode.QUERY
        assert (SERVE_MODE.get(), quiet_start._current.get()) == (ServeMode.CLUSTER, None)


@pytest.mark.parametrize(
    ("answer", "warning"),
    [(DiscoveryError("forbidden"), "discovery failed"), (["w@a..b"], "cannot connect to w@a..b")],
    ids=["discovery", "dial"],
)
async def test_held_warning_is_logged_when_the_block_ends(answer, warning, autojump_clock, caplog):
    async with open_client_node(ScriptedStrategy(answer), cookie=COOKIE):
        await trio.sleep(2)
        assert warning not in caplog.text
    assert caplog.text.count(warning) == 1


async def test_warning_that_no_worker_resolves_is_not_held(autojump_clock, caplog):
    async with open_client_node(ScriptedStrategy(["127.0.0.8"]), cookie=COOKIE):
        await trio.sleep(2)
        assert "not node names: 127.0.0.8" in caplog.text


async def test_exception_from_the_block_is_not_wrapped():
    with pytest.raises(KeyError):
        async with open_client_node(local_epmd(), cookie=COOKIE):
            raise KeyError


@pytest.mark.parametrize("function", [open_client_node, aio.open_client_node], ids=["trio", "aio"])
def test_arguments_are_checked_at_the_call(function):
    with pytest.raises(ConfigurationError, match="host must be"):
        function(host="a b")
    with pytest.raises(ConfigurationError, match="strategy"):
        function("web@127.0.0.1")
