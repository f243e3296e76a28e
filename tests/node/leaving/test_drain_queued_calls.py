"""A drain answers each call that has reached the node, or leaves it to another worker."""

import selectors
import time
from collections.abc import AsyncIterator
from functools import partial
from types import SimpleNamespace

import anyio
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Atom, open_node, remote
from barnacle_trio._beam.connections.writer import BURST_WRITE_GAP
from barnacle_trio._beam.protocol import control
from barnacle_trio._execution.shared_tasks import TIME_SLICE
from barnacle_trio.testing import open_memory_nodes
from tests.calls.remote.test_generator_nurseries import for_this_library, on_each_library
from tests.node.leaving.test_drain import collect_reply, open_busy
from tests.support.beam import COOKIE, unique
from tests.support.memory_pairs import A, B
from tests.support.process import WAIT_TIMEOUT

CALLS = 3
REPEATS = 8  # Trio runs tasks in a random order, and only some orders lose a call.


def use_up_time_slice():
    """Block the event loop, because a mock clock does not end a time slice."""
    time.sleep(2 * TIME_SLICE)


async def echo_slowly(number):
    """Outlast a drain that does not wait. Passes of the loop do that at any speed of a machine."""
    for _ in range(50):
        await anyio.lowlevel.checkpoint()
    use_up_time_slice()
    return number


class Desk:
    """Offers one handler in each way. Each `serve_` method returns a function that calls it."""

    def __init__(self, caller, tasks):
        self.caller = caller
        self.tasks = tasks
        self.started = []
        self.is_open = anyio.Event()

    async def answer(self, number: int) -> int:
        self.started.append(number)
        await self.is_open.wait()
        return await echo_slowly(number)

    async def generate(self, number: int) -> AsyncIterator[int]:
        yield await self.answer(number)

    async def read(self, source, number):
        async with self.caller.stream(source, number) as items:
            [item] = [item async for item in items]
        return item

    async def serve_process(self, node, slots):
        serve = partial(node.serve_process, max_concurrent=slots)
        pid = await self.tasks.start(serve, None, for_this_library(self.answer))
        return partial(self.caller.call, pid)

    async def serve_singleton(self, node, slots):
        serve = partial(node.serve_singleton, max_concurrent=slots)
        await self.tasks.start(serve, Atom("desk"), for_this_library(self.answer))
        return partial(self.caller.call, await node.whereis_name(Atom("desk")))

    async def serve_rpc(self, node, _slots):
        async def expose(task_status):
            with node.expose({("desk", "answer"): for_this_library(self.answer)}):
                task_status.started()
                await anyio.sleep_forever()

        await self.tasks.start(expose)
        return partial(self.caller.rpc, node.name, "desk", "answer")

    async def serve_stream(self, node, _slots):
        await self.tasks.start(node.serve_stream, "desk", for_this_library(self.generate))
        return partial(self.read, ("desk", node.name))

    async def serve_jobs(self, node, slots):
        serve = partial(node.serve_jobs, max_concurrent=slots)
        await self.tasks.start(serve, "desk", for_this_library(self.answer))
        return partial(self.caller.run_job, "desk")

    async def serve_function(self, node, slots):
        function = remote(name="answer", max_concurrent=slots)(self.answer)
        await self.tasks.start(node.serve, function)
        return partial(self.caller.run, function)

    async def serve_generator(self, node, slots):
        function = remote(name="generate", max_concurrent=slots)(self.generate)
        await self.tasks.start(node.serve, function)
        return partial(self.read, function)


@on_each_library
@pytest.mark.real_time
@pytest.mark.parametrize(
    ("serve", "slots", "needs_successor"),
    [
        (Desk.serve_process, 1, False),
        (Desk.serve_process, 2, False),
        (Desk.serve_singleton, 1, False),
        (Desk.serve_rpc, CALLS, False),
        (Desk.serve_stream, CALLS, False),
        (Desk.serve_jobs, 1, True),
        (Desk.serve_function, 1, True),
        (Desk.serve_generator, 1, True),
    ],
)
def test_each_call_is_answered(library, serve, slots, needs_successor):
    async def main():
        replies = []

        async def collect(number):
            replies.append(await call(number))

        async with (
            open_memory_nodes(A, B, member=True) as (caller, server),
            anyio.create_task_group() as callers,
            anyio.create_task_group() as servers,
        ):
            await caller.connect(B)
            desk = Desk(caller, servers)
            call = await serve(desk, server, slots)
            for number in range(CALLS):
                callers.start_soon(collect, number)
            await wait_for_length(desk.started, slots)
            assert await caller.ping(B)  # The ping follows the calls that have to wait.

            desk.is_open.set()
            await server.drain(WAIT_TIMEOUT)
            if needs_successor:
                await serve(desk, caller, slots)
                await wait_for_length(replies, CALLS)
            servers.cancel_scope.cancel()

        assert sorted(replies) == sorted(desk.started) == list(range(CALLS))

    for _ in range(REPEATS):
        anyio.run(main, backend=library)


async def wait_for_length(items, length):
    with anyio.fail_after(WAIT_TIMEOUT):
        while len(items) < length:  # noqa: ASYNC110 - a list has no event
            await anyio.sleep(0.001)


async def test_call_that_is_still_in_the_socket_is_answered():
    for _ in range(REPEATS):
        async with (
            open_node(unique("peer"), cookie=COOKIE) as peer,
            open_node(unique("py"), cookie=COOKIE) as node,
            peer.open_mailbox() as box,
            trio.open_nursery() as nursery,
        ):
            pid = await nursery.start(node.serve_process, None, echo_slowly)
            await peer.call(pid, 1)
            await wait_all_tasks_blocked(2 * BURST_WRITE_GAP)  # The next write is not deferred.

            peer.send_nowait(pid, (control.GEN_CALL, (box.pid, 0), 2))
            socket = node._runtime.peers.get(peer.name).stream.socket
            with selectors.DefaultSelector() as selector:  # This waits without running the node.
                selector.register(socket, selectors.EVENT_READ)
                assert selector.select(WAIT_TIMEOUT)

            await node.drain(WAIT_TIMEOUT)
            await peer.nodes.wait_value(frozenset())
            peer.send_nowait(box.pid, Atom("no_reply"))
            assert await box.receive() == (0, 2)
            nursery.cancel_scope.cancel()


async def test_call_that_waits_for_a_slot_is_answered_in_the_second_half(autojump_clock):
    for _ in range(REPEATS):
        async with open_busy(max_concurrent=2) as busy:
            for request in 2, 3:
                busy.call(request)
                await wait_all_tasks_blocked()
            busy.nursery.start_soon(busy.b.drain, 10)
            await trio.sleep(6)

            busy.server.release.set()
            busy.server.release = SimpleNamespace(wait=partial(trio.sleep, 1))
            await trio.sleep(2)
            assert set(busy.replies) == {1, 2, 3}


async def test_local_call_that_waits_for_a_slot_does_not_use_up_the_grace(autojump_clock):
    async def keep_calling(pid):
        while True:
            await node.call(pid, 1)

    async with open_memory_nodes(A) as (node,), trio.open_nursery() as nursery:
        pid = await nursery.start(partial(node.serve_process, None, trio.sleep, max_concurrent=2))
        for _ in range(8):
            nursery.start_soon(keep_calling, pid)
        await wait_all_tasks_blocked()
        await node.drain(200)
        nursery.cancel_scope.cancel()
    assert trio.current_time() < 200


class Recorder:
    """A gen_server's handler that takes as many seconds as each message says."""

    def __init__(self):
        self.finished = []

    async def call(self, seconds, _sender):
        await self.cast(seconds)

    async def cast(self, seconds):
        await trio.sleep(seconds)
        use_up_time_slice()
        self.finished.append(seconds)

    info = cast


@pytest.mark.parametrize("max_concurrent", [1, 2])
@pytest.mark.parametrize("method", ["cast", "send"])
async def test_last_message_of_a_server_is_finished(autojump_clock, method, max_concurrent):
    for _ in range(REPEATS):
        handler = Recorder()
        async with open_memory_nodes(A, B) as (a, b), trio.open_nursery() as nursery:
            serve = partial(b.serve_process, None, handler, max_concurrent=max_concurrent)
            pid = await nursery.start(serve)
            nursery.start_soon(a.call, pid, 1)
            await wait_all_tasks_blocked()
            for seconds in 2, 3:
                await getattr(a, method)(pid, seconds)
            with trio.fail_after(8):
                await b.drain(60)
            nursery.cancel_scope.cancel()
        assert handler.finished == [1, 2, 3]


async def test_endless_cast_holds_a_drain_for_half_of_grace(autojump_clock):
    async with open_memory_nodes(A, B) as (a, b), trio.open_nursery() as nursery:
        await a.cast(await nursery.start(b.serve_process, None, Recorder()), 1000)
        await wait_all_tasks_blocked()
        started = trio.current_time()
        await b.drain(10)
        assert 5 <= trio.current_time() - started < 6
        nursery.cancel_scope.cancel()


async def test_crash_in_the_last_call_of_a_singleton_is_reported(autojump_clock, caplog):
    async def fail(_request):
        await trio.sleep(1)
        raise ValueError("no stock")

    replies = []
    async with open_memory_nodes(A, B, member=True) as (a, b), trio.open_nursery() as nursery:
        await a.connect(B)
        await nursery.start(b.serve_singleton, Atom("desk"), fail)
        nursery.start_soon(collect_reply, a.call, await b.whereis_name(Atom("desk")), replies, 1)
        await wait_all_tasks_blocked()
        await b.drain(10)
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert "no stock" in str(replies)
    assert "no stock" in caplog.text
