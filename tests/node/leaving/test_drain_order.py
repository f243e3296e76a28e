"""The shutdown in the manual: cancel the tasks that call other nodes, drain, cancel the rest.

The parts that Trio and asyncio share use AnyIO.
"""

import asyncio
import gc
import itertools
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial

import anyio
import pytest
import trio

from barnacle_trio import (
    Atom,
    ChildSpec,
    GlobalName,
    ProcessDown,
    RestartPolicy,
    aio,
    barnacle_child,
    current_node,
    epmd,
    open_barnacle,
    remote,
    supervise,
)
from barnacle_trio.testing import MemoryNetwork, open_memory_nodes
from tests.beam.processes.test_gen_server_ends import exit_signal
from tests.support.memory_pairs import A, B
from tests.support.process import WAIT_TIMEOUT

NO_RESTARTS = RestartPolicy(max_restarts=0)


async def poll(condition):
    while not condition():  # noqa: ASYNC110 - the node has no event for these conditions
        await anyio.sleep(0.01)


@remote(name="endless")
async def endless(_argument: int) -> None:
    await anyio.sleep_forever()


@remote(name="endless_stream")
async def endless_stream() -> AsyncIterator[int]:
    yield 1
    await anyio.sleep_forever()


@remote(name="last_call")
async def last_call() -> str:
    """Reply once the drain has begun."""
    await poll(lambda: current_node().status().barnacles[0].state == "draining")
    return "answered"


async def never_reply(_request):
    await trio.sleep_forever()  # On asyncio too, such a handler runs on Trio.


async def keep_sending(node):
    while True:
        await node.send(("nobody", B), 1)
        await anyio.sleep(0.001)


async def hold_lock(node):
    async with node.lock("held"):
        await anyio.sleep_forever()


async def read_all(block):
    async with block as items:
        async for _ in items:
            pass


async def receive(node):
    async with node.open_mailbox() as mailbox:
        await mailbox.receive()


CALLING_TASKS = {
    "run": lambda node: node.run(endless, 1),
    "run with retries": lambda node: node.run(endless.options(retries=2), 1),
    "run_many": lambda node: read_all(node.run_many(endless, itertools.count())),
    "run_job": lambda node: node.run_job("job", 1),
    "stream": lambda node: read_all(node.stream(endless_stream)),
    "call": lambda node: node.call(("server", B), 1),
    "global name": lambda node: node.call(GlobalName(Atom("singleton")), 1),
    "rpc": lambda node: node.rpc(B, "module", "function", 1),
    "send": keep_sending,
    "lock": hold_lock,
}


@asynccontextmanager
async def open_nodes_with_silent_peer():
    """Yield a node, and a peer that accepts all calls of `CALLING_TASKS` but never replies."""
    async with (
        open_memory_nodes(A, B, member=True) as (node, peer),
        anyio.create_task_group() as tasks,
    ):
        await node.connect(B)
        await tasks.start(peer.serve, endless, endless_stream)
        await tasks.start(peer.serve_jobs, "job", never_reply)
        await tasks.start(peer.serve_process, "server", never_reply)
        await tasks.start(peer.serve_singleton, Atom("singleton"), never_reply)
        await node.wait_for_process(GlobalName(Atom("singleton")))

        with peer.expose({("module", "function"): never_reply}):
            yield node, peer
        tasks.cancel_scope.cancel()


@asynccontextmanager
async def open_service():
    """Yield a node whose peer calls `last_call`. At the end, wait for that call's result."""

    async def call_service():
        assert await peer.run(last_call) == "answered"

    async with open_nodes_with_silent_peer() as (node, peer), anyio.create_task_group() as tasks:
        tasks.start_soon(call_service)
        yield node


async def wait_until_serving_a_call(node):
    await poll(lambda: list(node._runtime.executors.running))
    await anyio.sleep(0.05)  # The calling task gets its own call in flight.


async def run_in_scope(scope, function, *args):
    with scope:
        await function(*args)


def child(name, function, *args):
    async def run(task_status):
        task_status.started()
        await function(*args)

    return ChildSpec(name, run)


async def shut_down_on_trio(call_peer):
    async with (
        open_service() as node,
        open_barnacle(epmd([B]), node) as barnacle,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(node.serve, last_call)
        nursery.start_soon(receive, node)
        calling = trio.CancelScope()
        nursery.start_soon(run_in_scope, calling, call_peer, node)
        await wait_until_serving_a_call(node)

        calling.cancel()
        await barnacle.drain(WAIT_TIMEOUT)
        nursery.cancel_scope.cancel()


async def shut_down_under_supervise(call_peer):
    supervise_strictly = partial(supervise, restart_policy=NO_RESTARTS)
    barnacles = []
    async with open_service() as node, trio.open_nursery() as nursery:
        await nursery.start(
            supervise_strictly,
            barnacle_child(epmd([B]), node, on_start=barnacles.append),
            ChildSpec("server", partial(node.serve, last_call), restart="transient"),
            child("receiver", receive, node),
        )
        calling = trio.CancelScope()
        caller = child("caller", call_peer, node)
        nursery.start_soon(run_in_scope, calling, supervise_strictly, caller)
        await wait_until_serving_a_call(node)

        calling.cancel()
        await barnacles[-1].drain(WAIT_TIMEOUT)
        nursery.cancel_scope.cancel()


async def shut_down_on_asyncio(call_peer):
    async def call_peer_in_task():
        await call_peer(node)

    async with (
        asyncio.timeout(WAIT_TIMEOUT),
        open_service() as node,
        aio.open_barnacle(epmd([B]), node) as barnacle,
        asyncio.TaskGroup() as tasks,
    ):
        serving = tasks.create_task(node.serve(last_call))
        receiving = tasks.create_task(receive(node))
        calling = tasks.create_task(call_peer_in_task())
        await wait_until_serving_a_call(node)

        calling.cancel()
        await barnacle.drain(WAIT_TIMEOUT)
        serving.cancel()
        receiving.cancel()


@pytest.mark.parametrize("kind", CALLING_TASKS)
@pytest.mark.parametrize(
    "shut_down", [shut_down_on_trio, shut_down_under_supervise, shut_down_on_asyncio]
)
def test_no_task_fails_and_the_served_call_is_answered(
    shut_down, kind, autojump_clock, monkeypatch
):
    """A task that fails ends the program with its error. The peer checks the served call."""
    # As on a very slow machine, the last tasks' delay is over before the drain has returned.
    monkeypatch.setattr("barnacle_trio._node.leaving.drain.DRAIN_CANCEL_DELAY", 0)

    if shut_down is shut_down_on_asyncio:
        asyncio.run(shut_down(CALLING_TASKS[kind]))
    else:
        trio.run(shut_down, CALLING_TASKS[kind], clock=autojump_clock)


@pytest.mark.parametrize("kind", ["run", "stream", "call", "rpc"])
@pytest.mark.parametrize(
    ("closer", "hint"), [(A, "this node closed the connection"), (B, "the connection was lost")]
)
async def test_call_in_flight_says_who_closed_the_connection(closer, hint, kind, autojump_clock):
    async def close_connection():
        await trio.sleep(1)
        await (node.drain() if closer == A else peer.disconnect(A))

    async with open_nodes_with_silent_peer() as (node, peer), trio.open_nursery() as nursery:
        nursery.start_soon(close_connection)
        with pytest.raises(ProcessDown, match=hint) as caught:
            await CALLING_TASKS[kind](node)

    assert caught.value.reason == Atom("noconnection")


@pytest.mark.parametrize("reason", ["silent", "left"])
async def test_node_is_not_blamed_for_a_silent_or_departed_peer(reason, autojump_clock, nursery):
    network = MemoryNetwork()

    async def run_peer(task_status):
        async with network.open_node(B) as peer:
            with peer.expose({("module", "function"): never_reply}):
                task_status.started()
                await trio.sleep(1)
                if reason == "silent":
                    network.cut(A, B)
                    await trio.sleep_forever()

    await nursery.start(run_peer)
    async with network.open_node(A) as node:
        with pytest.raises(ProcessDown, match="the connection was lost"):
            await CALLING_TASKS["rpc"](node)


async def test_failed_rpc_frees_its_caller_without_the_garbage_collector(autojump_clock):
    class LocalVariable:
        pass

    async def close_connection():
        await trio.sleep(1)
        await node.disconnect(B)

    async def call():
        variable = LocalVariable()
        with suppress(ProcessDown):
            await CALLING_TASKS["rpc"](node)
        return weakref.ref(variable)

    async with open_nodes_with_silent_peer() as (node, _peer), trio.open_nursery() as nursery:
        nursery.start_soon(close_connection)
        gc.disable()
        try:
            reference = await call()
            await trio.sleep(1)
            assert reference() is None
        finally:
            gc.enable()


async def test_stream_does_not_blame_an_earlier_disconnect(a, b, nursery):
    async def stall_after_one_item(_argument):
        yield 1
        await trio.sleep_forever()

    server = await nursery.start(b.serve_stream, "items", stall_after_one_item)
    await a.connect(B)
    await a.disconnect(B)

    async with a.stream(server, None) as items:
        await anext(items)
        await exit_signal(b, server, Atom("noconnection"))  # as from a link to a third node
        with pytest.raises(ProcessDown, match="the connection was lost"):
            await anext(items)


async def wait_for_lock(node):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(hold_lock, node)
        nursery.start_soon(hold_lock, node)


WAITING_TASKS = {
    "mailbox": lambda node, _barnacle: receive(node),
    "lock": lambda node, _barnacle: wait_for_lock(node),
    "job": lambda node, _barnacle: node.run_job("unserved", 1),
    "wait_for_nodes": lambda _node, barnacle: barnacle.wait_for_nodes(1),
}


@pytest.mark.parametrize("kind", WAITING_TASKS)
@pytest.mark.parametrize("drained", ["node", "barnacle"])
@pytest.mark.parametrize("seconds_per_pass", [0.05, 0.25])
async def test_slow_event_loop_leaves_time_to_cancel_waiting_tasks(
    seconds_per_pass, drained, kind, single_node, autojump_clock
):
    async def compute():
        while True:
            autojump_clock.jump(seconds_per_pass)
            await trio.lowlevel.checkpoint()

    async def wait():
        try:
            await WAITING_TASKS[kind](single_node, barnacle)
        except* trio.ClosedResourceError:
            has_failed.set()

    has_failed = trio.Event()
    async with open_barnacle(epmd([]), single_node) as barnacle, trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        await trio.sleep(1)
        nursery.start_soon(compute)

        await (single_node if drained == "node" else barnacle).drain(10)
        await trio.lowlevel.checkpoint()  # Tasks that are woken together run in a random order.
        assert not has_failed.is_set()

        await has_failed.wait()  # A task that is not cancelled still gets its error.
        nursery.cancel_scope.cancel()


class SlowToStop:
    """A strategy whose background task awaits ``clean_up`` when the barnacle ends."""

    def __init__(self, clean_up):
        self._clean_up = clean_up

    async def __call__(self, _local):
        return []

    async def serve(self, _local, *, changed, task_status):
        task_status.started()
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await self._clean_up()


@pytest.mark.parametrize("kind", WAITING_TASKS)
async def test_no_task_fails_before_a_slow_drain_has_returned(kind, single_node, autojump_clock):
    strategy = SlowToStop(partial(trio.sleep, 1))
    async with open_barnacle(strategy, single_node) as barnacle, trio.open_nursery() as nursery:
        nursery.start_soon(WAITING_TASKS[kind], single_node, barnacle)
        await trio.sleep(1)

        await barnacle.drain(10)
        assert nursery.child_tasks
        nursery.cancel_scope.cancel()


async def test_drain_ends_if_a_strategy_waits_for_the_node_to_close(single_node, autojump_clock):
    async def receive_until_closed():
        with pytest.raises(trio.ClosedResourceError):
            await receive(single_node)

    async with open_barnacle(SlowToStop(receive_until_closed), single_node) as barnacle:
        await trio.sleep(1)
        started_at = trio.current_time()
        await barnacle.drain(10)
        assert trio.current_time() - started_at < 3
