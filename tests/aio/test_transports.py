"""A node of asyncio as a barnacle's transport, or as the base of a custom transport."""

import asyncio
from functools import partial
from unittest import mock

import anyio
import pytest
import trio

from barnacle_trio import (
    Atom,
    ConfigurationError,
    Node,
    NodeUp,
    PeerUnreachable,
    aio,
    barnacle_child,
    custom_transport,
    epmd,
    metrics,
    open_barnacle,
    peers_of,
    run_once,
    supervise,
)
from barnacle_trio.page import serve_page
from barnacle_trio.testing import FakeTransport, check_transport, open_memory_nodes
from tests.aio.loops import in_loop

LOCAL, PEER, ABSENT = "local@h", "peer@h", "absent@h"
STRATEGY = epmd([PEER])


def unwrapped_pool_functions(sleep):
    connected = set()

    async def connect(name):
        await sleep(0)
        connected.add(name)

    async def disconnect(name):
        await sleep(0)
        connected.discard(name)

    async def list_nodes():
        await sleep(0)
        return set(connected)

    return {"connect": connect, "disconnect": disconnect, "list_nodes": list_nodes}


def pool_functions():
    functions = unwrapped_pool_functions(asyncio.sleep)
    return {part: aio.in_asyncio(function) for part, function in functions.items()}


def step_before(node):
    async def ask_first(name):
        await asyncio.sleep(0)
        await node.connect(name)

    return ask_first


def plain_node(node):
    return node


def pool(node):
    return custom_transport(node, **pool_functions())


def added_step(node):
    return custom_transport(node, connect=aio.in_asyncio(step_before(node)))


def nested(node):
    return custom_transport(added_step(node), disconnect=aio.in_asyncio(node.disconnect))


def each_function_wrapped(node):
    return custom_transport(
        node,
        connect=aio.in_asyncio(step_before(node)),
        disconnect=aio.in_asyncio(node.disconnect),
        list_nodes=aio.in_asyncio(node.list_nodes),
    )


def whole_transport_wrapped(node):
    return aio.in_asyncio(custom_transport(node, connect=step_before(node)))


async def assert_drained(node):
    # Until the node has closed, only the task that drained it gets `ClosedResourceError`.
    errors = (trio.ClosedResourceError, PeerUnreachable)
    with pytest.raises(errors, match=r"this node (was closed|is shutting down)"):
        await node.connect(PEER)


@pytest.mark.parametrize(
    "build",
    [pool, added_step, nested, each_function_wrapped, whole_transport_wrapped],
)
@in_loop
async def test_barnacle_connects_and_drains(build):
    async with (
        open_memory_nodes(LOCAL, PEER) as (node, _),
        aio.open_barnacle(STRATEGY, build(node)) as barnacle,
    ):
        assert await barnacle.wait_for_nodes(1) == {PEER}
        await barnacle.drain(1)
        await assert_drained(node)


@in_loop
async def test_barnacle_with_pool_serves_its_registered_name():
    async with (
        open_memory_nodes(LOCAL, PEER) as (node, peer),
        aio.open_barnacle(STRATEGY, pool(node), registered_name="pool") as barnacle,
    ):
        await barnacle.wait_for_nodes(1)
        assert await peer.call(("pool", LOCAL), Atom("nodes")) == (Atom("ok"), [Atom(PEER)])


@pytest.mark.parametrize("build", [plain_node, added_step])
@pytest.mark.parametrize("strategy", [STRATEGY, peers_of([PEER])], ids=["epmd", "peers_of"])
@in_loop
async def test_run_once_connects(build, strategy):
    async with open_memory_nodes(LOCAL, PEER) as (node, _):
        await aio.run(partial(run_once, strategy, build(node)))
        assert set(await node.list_nodes()) == {PEER}


@pytest.mark.parametrize("build", [plain_node, added_step, pool])
@in_loop
async def test_child_connects(build):
    listener, events = trio.open_memory_channel(100)

    async def wait_for_node_up():
        while True:
            event = await events.receive()
            if isinstance(event, NodeUp):
                return event.node

    async with open_memory_nodes(LOCAL, PEER) as (node, _), anyio.create_task_group() as tasks:
        child = barnacle_child(STRATEGY, build(node), listener=listener)
        tasks.start_soon(aio.run, supervise, child)
        assert await aio.run(wait_for_node_up) == PEER
        tasks.cancel_scope.cancel()


@pytest.mark.parametrize("build", [plain_node, added_step])
@in_loop
async def test_transport_passes_the_check(build):
    async with open_memory_nodes(LOCAL, PEER) as (node, _):
        await aio.run(check_transport, build(node), reachable=PEER, unreachable=ABSENT)
        await aio.run(partial(check_transport, build(node), reachable=PEER, unreachable=ABSENT))


@in_loop
async def test_transport_can_be_built_in_a_thread():
    async with open_memory_nodes(LOCAL) as (node,):
        transport = await asyncio.to_thread(custom_transport, node, **pool_functions())
        assert set((await aio.run(run_once, STRATEGY, transport)).connected) == {PEER}


def trio_pool(node):
    return custom_transport(node, **unwrapped_pool_functions(trio.sleep))


@in_loop
async def test_barnacle_of_pool_can_run_in_another_thread():
    async def keep_pool(node):
        async with open_barnacle(STRATEGY, trio_pool(node)) as barnacle:
            return await barnacle.wait_for_nodes(1)

    async with open_memory_nodes(LOCAL) as (node,):
        assert await asyncio.to_thread(trio.run, keep_pool, node) == {PEER}
        result = await asyncio.to_thread(trio.run, run_once, STRATEGY, trio_pool(node))
        assert result.nodes == {PEER}


@in_loop
async def test_child_with_pool_can_be_built_in_a_thread():
    started = asyncio.get_running_loop().create_future()
    async with open_memory_nodes(LOCAL) as (node,), anyio.create_task_group() as tasks:
        child = await asyncio.to_thread(
            barnacle_child, STRATEGY, trio_pool(node), on_start=started.set_result
        )
        tasks.start_soon(aio.run, supervise, child)
        barnacle = await started
        assert await aio.run(barnacle.wait_for_nodes, 1) == {PEER}
        tasks.cancel_scope.cancel()


@in_loop
async def test_asyncio_code_can_call_the_transport():
    async with open_memory_nodes(LOCAL, PEER) as (node, _):
        transport = custom_transport(node, connect=step_before(node))
        await transport.connect(PEER)
        assert set(await transport.list_nodes()) == {PEER}
        await transport.disconnect(PEER)
        assert not await transport.list_nodes()


@in_loop
async def test_asyncio_code_can_drain_the_transport_after_a_barnacle():
    async with open_memory_nodes(LOCAL, PEER) as (node, _):
        transport = pool(node)
        await aio.run(run_once, STRATEGY, transport)
        await transport.drain(0.1)
        await assert_drained(node)


@in_loop
async def test_replaced_method_of_transport_is_kept():
    drain = mock.AsyncMock()
    async with open_memory_nodes(LOCAL) as (node,):
        transport = pool(node)
        transport.drain = drain
        async with aio.open_barnacle(STRATEGY, transport) as barnacle:
            await barnacle.drain(1)

    drain.assert_awaited_once()


@in_loop
async def test_transport_can_be_patched_while_barnacle_runs():
    outage = OSError("the back end is down")
    async with open_memory_nodes(LOCAL) as (node,):
        transport = pool(node)
        async with aio.open_barnacle(STRATEGY, transport) as barnacle:
            await barnacle.wait_for_nodes(1)
            with mock.patch.object(transport, "connect", mock.AsyncMock(side_effect=outage)):
                await aio.run(transport.disconnect, PEER)
                assert (await barnacle.refresh()).failed == {PEER: outage}


@in_loop
async def test_patched_method_of_node_is_used():
    async with open_memory_nodes(LOCAL, PEER) as (node, _):
        await node.connect(PEER)
        with mock.patch.object(Node, "disconnect", autospec=True) as disconnect:
            await aio.run(run_once, epmd([ABSENT]), added_step(node), prune="all")

    disconnect.assert_awaited_once_with(node, PEER)


@in_loop
async def test_mocks_with_a_spec_are_accepted():
    async with open_memory_nodes(LOCAL) as (node,):
        for base in (
            mock.AsyncMock(spec=["name", "connect", "disconnect", "list_nodes"]),
            mock.create_autospec(Node, instance=True),
            mock.Mock(wraps=node),
        ):
            base.name = LOCAL
            assert custom_transport(base, **pool_functions()).name == LOCAL
            assert barnacle_child(STRATEGY, base).name == "barnacle"


@in_loop
async def test_page_and_metrics_accept_the_node():
    async with open_memory_nodes(LOCAL) as (node,), anyio.create_task_group() as tasks:
        assert await tasks.start(partial(aio.run, serve_page, node, port=0)) > 0
        assert "barnacle_peers" in await asyncio.to_thread(metrics.prometheus_text, node)
        tasks.cancel_scope.cancel()


@in_loop
async def test_queue_as_listener_is_refused_with_the_remedy():
    async with open_memory_nodes(LOCAL, PEER) as (node, _):
        with pytest.raises(ConfigurationError, match=r"On asyncio, call .*open_listener\(\)"):
            aio.open_barnacle(STRATEGY, node, listener=asyncio.Queue())


def test_receiving_end_as_listener_gets_no_advice_for_asyncio():
    with pytest.raises(ConfigurationError, match=r"got the receiving end$"):
        open_barnacle(STRATEGY, FakeTransport(LOCAL), listener=trio.open_memory_channel(1)[1])
