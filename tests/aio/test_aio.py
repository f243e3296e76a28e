"""Nodes and barnacles in asyncio programs."""

import asyncio
import gc
import signal
import socket
import struct
import sys
import time
from collections import Counter
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from contextvars import ContextVar
from itertools import combinations
from threading import Timer, get_ident

import pytest
import sniffio
import trio
import trio.testing
from aiohttp import ClientSession, web

import barnacle_trio
from barnacle_trio import Atom, ConnectError, ProcessDown, RemoteError, RestartPolicy, aio, epmd
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.frames import frame
from tests.aio.loops import in_loop
from tests.support.beam import COOKIE, unique
from tests.support.intruder import open_intruder, reachable_node


def open_node(**options):
    return aio.open_node(unique("web"), cookie=COOKIE, **options)


@asynccontextmanager
async def two_nodes():
    async with open_node() as node, open_node() as worker:
        yield node, worker


async def fail():
    await trio.lowlevel.checkpoint()
    raise ZeroDivisionError


@in_loop
async def test_node_barnacle_and_mailbox():
    async with two_nodes() as (node, worker), worker.open_mailbox("box") as box:
        async with aio.open_barnacle(epmd([worker.name]), node) as barnacle:
            assert await barnacle.wait_for_nodes(1) == {worker.name}
            assert barnacle.nodes.value == {worker.name}
            await node.send(("box", worker.name), "hello")
            assert await box.receive() == b"hello"
            with barnacle.open_listener() as events:
                with pytest.raises(RuntimeError, match="another asyncio loop"):
                    await asyncio.to_thread(asyncio.run, events.receive())
                assert (await events.receive()).node == worker.name
            assert node.status().headline.level == "whole"
            with pytest.raises(RuntimeError, match="async def"):
                await asyncio.to_thread(lambda: node.status().headline)
        with pytest.raises(ProcessDown):
            await node.call(("nobody", worker.name), 1)


@in_loop
async def test_iterate_over_changes():
    async with open_node() as node, node.open_mailbox() as mailbox:
        mailbox.join_group("pg", Atom("workers"))
        async for change in node.group_changes("pg", Atom("workers")):
            if not change.members:
                break
            mailbox.leave_group("pg", Atom("workers"))
        async with aclosing(node.nodes.eventual_values()) as values:
            assert await anext(values) == frozenset()
        assert [value async for value in values] == []


@in_loop
async def test_partial_frames_and_disconnects():
    async def reset(peer):
        peer.stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await trio.aclose_forcefully(peer.stream)

    async def break_protocol(peer):
        await peer.send(b"no signal")
        with pytest.raises(EOFError):
            await peer.receive()

    async def receive_frames():
        async with reachable_node() as (node, port), node.open_mailbox("box") as box:
            for end in (reset, break_protocol, lambda peer: peer.stream.aclose()):
                async with open_intruder(node, port) as peer:
                    message = control.RegSend(peer.pid(1), Atom("box"), b"x" * 1000)
                    data = frame(bytes(control.encode(message, peer.flags)))
                    for part in (data[:3], data[3:500], data[500:] + data):
                        await peer.stream.send_all(part)
                        await trio.testing.wait_all_tasks_blocked(0.01)
                    assert [await box.receive(), await box.receive()] == [b"x" * 1000] * 2
                    await end(peer)
                    await node.hidden_nodes.wait_value(lambda there: not there)

    await aio.run(receive_frames)


@in_loop
async def test_members_share_a_lock(caplog):
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(open_node(member=True)) for _ in range(5)]
        await asyncio.gather(*(one.connect(two.name) for one, two in combinations(nodes, 2)))
        for node in nodes:
            await node.members.wait_value(lambda members: len(members) == 4)
        async with nodes[0].lock("one"), nodes[1].lock("one", wait=False) as is_mine:
            assert not is_mine
        assert [len(node.nodes.value) for node in nodes] == [4] * 5
    assert "bug" not in caplog.text


@in_loop
async def test_pubsub():
    async with (
        two_nodes() as (node, worker),
        aio.open_pubsub(node, "My.PubSub") as here,
        aio.open_pubsub(worker, "My.PubSub") as there,
        there.subscribe("room:1") as messages,
    ):
        await node.connect(worker.name)
        await node.wait_for_members("Elixir.Phoenix.PubSub", Atom("Elixir.My.PubSub.Adapter"), 2)
        await here.broadcast("room:1", "hello")
        assert await messages.receive() == b"hello"


@in_loop
async def test_timeout_loses_no_message():
    async with two_nodes() as (node, worker), worker.open_mailbox("box") as box:
        await node.connect(worker.name)
        received = []
        for number in range(300):
            node.send_nowait(("box", worker.name), number)
            with suppress(TimeoutError):
                async with asyncio.timeout(0.0002 * (number % 7)):
                    received.append(await box.receive())
        while len(received) < 300:
            received.append(await box.receive())
        assert received == list(range(300))


@in_loop
async def test_cancelled_receiver_passes_message():
    async with open_node() as node, node.open_mailbox("box") as box:
        first, second = (asyncio.create_task(box.receive()) for _ in range(2))
        await asyncio.sleep(0.1)
        node.send_nowait(("box", node.name), "hello")
        first.cancel()
        assert await second == b"hello"


@in_loop
async def test_cancelled_receivers_keep_order():
    async with open_node() as node, node.open_mailbox() as box:
        for queued, matches in ((0, [None] * 3), (2, [lambda number: number == 2])):
            for number in range(4):
                if number == queued:
                    tasks = [asyncio.create_task(box.receive(match)) for match in matches]
                    await asyncio.sleep(0)
                node.send_nowait(box.pid, number)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            assert [await box.receive() for _ in range(4)] == [0, 1, 2, 3]


@in_loop
async def test_cancelled_block_exits_as_shutdown():
    async def own(node, there):
        async with node.open_mailbox("own"):
            there.set()
            await asyncio.sleep(30)

    reasons = Counter()
    async with open_node() as node, node.open_mailbox() as watcher:
        for _ in range(200):
            there = asyncio.Event()
            owner = asyncio.create_task(own(node, there))
            await there.wait()
            watcher.monitor(("own", node.name))
            owner.cancel()
            reasons[(await watcher.receive()).reason] += 1
            with suppress(asyncio.CancelledError):
                await owner
    assert reasons == {Atom("shutdown"): 200}


@in_loop
async def test_cancellation_reaches_trio():
    waiting = asyncio.Event()
    seen = []

    async def wait():
        try:
            waiting.set()
            await trio.sleep_forever()
        finally:
            seen.append("cancelled")

    task = asyncio.create_task(aio.run(wait))
    await waiting.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert seen == ["cancelled"]


@in_loop
async def test_exceptions_propagate_unchanged():
    with pytest.raises(KeyError, match="mine"):
        async with open_node():
            raise KeyError("mine")
    with pytest.raises(ValueError, match="not a node name"):
        async with aio.open_node("no node name", cookie=COOKIE):
            pass
    with pytest.raises(ZeroDivisionError):
        await aio.run(fail)


@in_loop
async def test_trio_failure_cancels_block():
    async def strategy(_local):
        raise ValueError("a bug")

    once = RestartPolicy(max_restarts=0)
    async with open_node() as node:
        with pytest.raises(barnacle_trio.BarnacleCrashed):
            async with aio.open_barnacle(strategy, node, restart_policy=once):
                await asyncio.sleep(30)
        await asyncio.sleep(0)  # would raise if the cancellation were still pending
        assert not asyncio.current_task().cancelling()
        assert await node.list_nodes() == frozenset()


@in_loop
async def test_lock_is_held_until_block_ends():
    steps = []
    is_held = asyncio.Event()

    async def own(node):
        async with node.lock("one"):
            steps.append(node.name)
            is_held.set()
            try:
                await asyncio.sleep(30)
            finally:
                await asyncio.sleep(0.2)
                steps.append("end")

    async with two_nodes() as (node, other):
        await node.connect(other.name)
        owners = [asyncio.create_task(own(node))]
        await is_held.wait()
        owners.append(asyncio.create_task(own(other)))
        await node.drain(5)
        while len(steps) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert steps == [node.name, "end", other.name, "end"]
    results = await asyncio.gather(*owners, return_exceptions=True)
    assert {type(error) for error in results} == {trio.ClosedResourceError}


@in_loop
async def test_closing_node_fails_waiters():
    called = asyncio.Event()

    async def answer(_request):
        called.set()
        await asyncio.sleep(30)

    async with open_node() as node:
        waiting = [
            asyncio.create_task(node.serve_process("slow", aio.in_asyncio(answer))),
            asyncio.create_task(node.nodes.wait_value(len)),
        ]
        await node.wait_for_process(("slow", node.name))
        waiting.append(asyncio.create_task(node.call(("slow", node.name), 1)))
        await called.wait()
    for error in await asyncio.gather(*waiting, return_exceptions=True):
        assert isinstance(error, Exception), repr(error)
        assert "Cancelled" not in repr(error)


@in_loop
async def test_calls_during_close_raise():
    async def ask(node):
        while True:
            await node.list_nodes()

    for _ in range(20):
        async with open_node() as node:
            asking = [asyncio.create_task(ask(node)) for _ in range(5)]
            await asyncio.sleep(0.005)
        results = await asyncio.gather(*asking, return_exceptions=True)
        assert {type(error) for error in results} == {trio.ClosedResourceError}
        with pytest.raises(trio.ClosedResourceError):
            node.status()


@pytest.fixture
def _long_deferral(monkeypatch):
    """Keep a pause between the signals of `interrupt` from counting as a blocked loop."""
    monkeypatch.setattr("barnacle_trio.aio._signals.MAX_DEFERRAL", 60)


async def interrupt(number=signal.SIGINT):
    for _ in range(3):
        signal.raise_signal(number)


@pytest.mark.usefixtures("_long_deferral")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("handler", [signal.default_int_handler, lambda *_: sys.exit()])
def test_signal_stops_loop_but_not_node(number, handler):
    """As in IPython, the loop runs only while a cell runs. The node is never closed."""
    before = signal.signal(number, handler)
    with asyncio.Runner() as runner:
        run = runner.get_loop().run_until_complete
        opened = open_node()
        node = run(opened.__aenter__())
        for _ in range(2):
            with pytest.raises((KeyboardInterrupt, SystemExit)):
                run(asyncio.wait_for(aio.run(interrupt, number), 10))
            assert run(node.list_nodes()) == frozenset()
    assert signal.signal(number, before) is handler


@pytest.mark.usefixtures("_long_deferral")
def test_second_ctrl_c_ends_program():
    async def main():
        async with asyncio.timeout(10), open_node():
            await aio.run(interrupt)

    with pytest.raises(KeyboardInterrupt):
        asyncio.run(main())
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_ctrl_c_cancels_later_runner_task():
    """A guest run that outlives `Runner.run` must not keep that call's SIGINT handler."""
    cancelled = []

    async def interrupted():
        try:
            signal.raise_signal(signal.SIGINT)
            await asyncio.sleep(10)
        except asyncio.CancelledError:
            cancelled.append(True)
            raise

    opened = open_node()
    with asyncio.Runner() as runner:
        node = runner.run(opened.__aenter__())
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler

        with pytest.raises(KeyboardInterrupt):
            runner.run(interrupted())
        assert cancelled
        assert runner.run(node.list_nodes()) == frozenset()

        runner.run(opened.__aexit__(None, None, None))
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_exit_from_task_restores_sigint():
    async def exit_program():
        sys.exit()

    async def main():
        async with open_node():
            await asyncio.gather(exit_program(), return_exceptions=True)

    with pytest.raises(SystemExit):
        asyncio.run(main())
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


@pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot send a signal to a thread")
def test_other_signal_errors_propagate():
    def is_loop_idle(thread):
        frame = sys._current_frames()[thread]
        return frame.f_code.co_name == "select" and frame.f_locals["timeout"]

    def send_signal(thread):
        # Inside one of its callbacks, the loop would only log the exception.
        while not is_loop_idle(thread):
            time.sleep(0.01)
        signal.pthread_kill(thread, signal.SIGTERM)

    async def main():
        async with open_node():
            Timer(0.1, send_signal, [get_ident()]).start()
            await asyncio.sleep(10)

    before = signal.signal(signal.SIGTERM, lambda *_: [][0])
    with pytest.raises(IndexError):
        asyncio.run(main())
    signal.signal(signal.SIGTERM, before)


@in_loop
async def test_back_to_back_guest_runs():
    async def run_repeatedly(delay):
        for _ in range(50):
            await aio.run(trio.lowlevel.checkpoint)
            await asyncio.sleep(delay)

    async with asyncio.TaskGroup() as group:
        for number in range(3):
            group.create_task(run_repeatedly(number * 0.0001))


@asynccontextmanager
async def open_worker(name):
    async def double(number):
        await asyncio.sleep(0.001)
        return 2 * number

    async with aio.open_node(name, cookie=COOKIE) as node:
        serving = asyncio.create_task(node.serve_process("double", aio.in_asyncio(double)))
        yield
    await serving


NODE = web.AppKey("node", object)
BARNACLE = web.AppKey("barnacle", object)


@asynccontextmanager
async def open_site(worker):
    """Run a typical web application, and yield its URL and its barnacle."""

    async def cluster(app):
        async with (
            open_node() as app[NODE],
            aio.open_barnacle(epmd([worker]), app[NODE], poll_interval=0.2) as app[BARNACLE],
        ):
            yield

    async def answer(request):
        try:
            async with asyncio.timeout(30):
                doubled = await request.app[NODE].call(("double", worker), int(request.query["n"]))
                return web.json_response(doubled)
        except ConnectError, ProcessDown:
            return web.Response(status=503)

    app = web.Application()
    app.cleanup_ctx.append(cluster)
    app.router.add_get("/", answer)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        yield f"http://127.0.0.1:{runner.addresses[0][1]}/", app[BARNACLE]
    finally:
        await runner.cleanup()


@in_loop
async def test_web_server_survives_worker_restart():
    name = unique("worker")
    outcomes = Counter()

    async def ask():
        for number in range(10):
            async with session.get(address, params={"n": number}) as answer:
                outcomes[answer.status] += 1
                if answer.status == 200:
                    assert await answer.json() == 2 * number

    async with ClientSession() as session, open_site(name) as (address, barnacle):
        async with asyncio.TaskGroup() as clients, open_worker(name):
            await barnacle.wait_for_nodes(1)
            for _ in range(20):
                clients.create_task(ask())
            await asyncio.sleep(0.05)
        assert outcomes.total() == 200
        assert set(outcomes) <= {200, 503}
        async with open_worker(name):
            await barnacle.wait_for_nodes(1)
            outcomes.clear()
            await ask()
            assert outcomes == {200: 10}
    assert len(asyncio.all_tasks()) == 1


class Sum:
    """A handler with one async method and one sync method."""

    def __init__(self):
        self.sum = 0

    async def call(self, request, _sender):
        await asyncio.sleep(0)
        return self.sum if request is None else sys.exit("no such request")

    def cast(self, number):
        self.sum += number


@in_loop
async def test_handler_with_sync_method_and_exit():
    async with two_nodes() as (node, worker):
        handler = aio.in_asyncio(Sum())
        serving = asyncio.create_task(worker.serve_process("sum", handler, reply_errors=True))
        await worker.wait_for_process(("sum", worker.name))
        await node.cast(("sum", worker.name), 5)
        assert await node.call(("sum", worker.name), None) == 5
        kind, (_, name, text) = await node.call(("sum", worker.name), 1)
        assert (kind, name, text) == (Atom("error"), b"SystemExit", b"no such request")
        assert await node.call(("sum", worker.name), None) == 5, "the process keeps its state"
        serving.cancel()
        with pytest.raises(asyncio.CancelledError):
            await serving
        assert await aio.run(aio.in_asyncio(Sum().call), None, None) == 0


@in_loop
async def test_handlers_use_serving_context():
    variable = ContextVar("variable", default="unset")

    async def read_variable(_request):
        return variable.get()

    async def items(_request):
        yield variable.get()

    async with open_node() as node:
        variable.set("served")
        serving = [
            asyncio.create_task(serve(name, aio.in_asyncio(function)))
            for serve, name, function in [
                (node.serve_process, "process", read_variable),
                (node.serve_jobs, "job", read_variable),
                (node.serve_stream, "stream", items),
            ]
        ]
        variable.set("called")
        for name in ("process", "stream"):
            await node.wait_for_process((name, node.name))
        assert await node.call(("process", node.name), 1) == b"served"
        assert await node.run_job("job", 1) == b"served"
        async with node.stream(("stream", node.name), 1) as found:
            assert await anext(found) == b"served"
        for task in serving:
            task.cancel()


@in_loop
async def test_eager_tasks_start_outside_trio():
    async def library():
        await asyncio.sleep(0)
        return sniffio.current_async_library()

    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    async with two_nodes() as (node, worker):
        with worker.expose({("m", "library"): aio.in_asyncio(library)}):
            assert await node.rpc(worker.name, "m", "library") == b"asyncio"


@in_loop
async def test_run_unwraps_proxies():
    async def name_of(node):
        await trio.lowlevel.checkpoint()
        return type(node), node.name

    async with open_node() as node:
        assert await aio.run(name_of, node) == (barnacle_trio.Node, node.name)


@in_loop
async def test_misuse_errors(caplog):
    opened = open_node()
    with pytest.raises(AttributeError, match="async with"):
        opened.ping  # noqa: B018 - the attribute access raises
    with pytest.raises(TypeError, match="async with"):
        await opened
    async with opened as node:
        with pytest.raises(TypeError, match="callable"):
            node.nodes()
        with node.expose({("m", "f"): asyncio.sleep}), pytest.raises(RemoteError, match="asyncio"):
            await node.rpc(node.name, "m", "f", 1)
        assert "aio.in_asyncio(" in caplog.text
        waiting = node.list_nodes()
        assert waiting.__qualname__ == "Node.list_nodes"
        await waiting
    with pytest.raises(TypeError, match="an object with async methods"):
        aio.in_asyncio(7)
    with pytest.raises(RuntimeError, match=r"barnacle_trio\.aio"):
        async with barnacle_trio.open_node(unique("web"), cookie=COOKIE):
            pass
    with pytest.raises(RuntimeError, match="no running event loop"):
        await asyncio.to_thread(aio.in_asyncio, fail)


@in_loop
async def test_call_from_other_loop_is_refused():
    """This happens when a sync handler, which runs in a thread, calls `asyncio.run`."""
    orders = []

    async def order(item):
        orders.append(item)
        return len(orders)

    async with open_node() as node:
        serving = asyncio.create_task(node.serve_process("orders", aio.in_asyncio(order)))
        dest = ("orders", node.name)
        loop = asyncio.get_running_loop()
        while not orders:
            with suppress(ProcessDown):  # not registered yet
                await node.call(dest, "plum")

        def endpoint():
            with pytest.raises(RuntimeError, match="run_coroutine_threadsafe"):
                asyncio.run(node.call(dest, "apple"))
            with pytest.raises(RuntimeError, match="run_coroutine_threadsafe"):
                asyncio.run(node.open_mailbox().__aenter__())
            with pytest.raises(RuntimeError, match="run_coroutine_threadsafe"):
                asyncio.run(aio.run(barnacle_trio.Node.ping, node, node.name))
            with pytest.raises(RuntimeError, match="run_coroutine_threadsafe"):
                node.send_nowait(dest, "apple")
            return asyncio.run_coroutine_threadsafe(node.call(dest, "pear"), loop).result()

        assert await asyncio.to_thread(endpoint) == 2
        assert orders == [b"plum", b"pear"]
        serving.cancel()


@in_loop
async def test_error_after_cancel_is_not_logged():
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: errors.append(context))

    async def fail_on_cancel():
        try:
            await trio.sleep_forever()
        finally:
            raise ZeroDivisionError

    async with open_node():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(aio.run(fail_on_cancel), 0.05)
        gc.collect()
    assert errors == []


@in_loop
async def test_nested_jobs():
    """Calls keep the caller's context, which marks them as coming from a job."""
    async with open_node() as node:

        async def count(depth):
            return 1 + (await node.run_job("count", depth - 1) if depth else 0)

        server = asyncio.create_task(node.serve_jobs("count", aio.in_asyncio(count)))
        assert await node.run_job("count", 4) == 5
        server.cancel()


@in_loop
async def test_streams():
    closed = asyncio.Event()

    async def count(to):
        try:
            for number in range(sys.exit() if to is None else to):
                if number % 100 == 0:
                    await asyncio.sleep(0)
                yield number
            if to == 3:
                raise ZeroDivisionError
        finally:
            await asyncio.sleep(0)
            closed.set()

    async with two_nodes() as (node, worker):
        serving = asyncio.create_task(worker.serve_stream("count", aio.in_asyncio(count)))
        dest = ("count", worker.name)
        await node.wait_for_process(dest)
        async with node.stream(dest, 5000) as numbers:
            assert [number async for number in numbers] == [*range(5000)]
        async with node.stream(dest, 3) as numbers:
            assert [await anext(numbers) for _ in range(3)] == [0, 1, 2]
            with pytest.raises(RemoteError, match="ZeroDivisionError"):
                await anext(numbers)
        async with node.stream(dest, None) as numbers:
            with pytest.raises(RemoteError, match="SystemExit"):
                await anext(numbers)
        closed.clear()
        async with node.stream(dest, 10**9) as numbers:
            async for _ in numbers:
                break
        await closed.wait()
        serving.cancel()


@in_loop
async def test_stream_ends_with_its_reader(monkeypatch):
    closed = asyncio.Event()

    async def one_then_block(_argument):
        try:
            yield 1
            await asyncio.Event().wait()
        finally:
            closed.set()

    async def read(dest):
        closed.clear()
        async with asyncio.timeout(None) as limit, node.stream(dest, None) as items:
            assert await anext(items) == 1
            limit.reschedule(0)
            await anext(items)

    async with two_nodes() as (node, worker):
        serving = asyncio.create_task(worker.serve_stream("one", aio.in_asyncio(one_then_block)))
        await worker.wait_for_process(("one", worker.name))
        for dest in (("one", worker.name), "one"):  # the first call has to connect
            with pytest.raises(TimeoutError):
                await read(dest)
            await closed.wait()
        with pytest.raises(ConnectError):
            await read(("one", "nobody@127.0.0.1"))
        monkeypatch.delattr(type(node._guest), "start")
        with pytest.raises(TimeoutError):
            await read(("one", worker.name))
        assert not node.status().processes.mailboxes
        serving.cancel()


@in_loop
async def test_stream_outlives_its_node():
    has_yielded = asyncio.Event()

    async def two(_argument):
        yield 1
        yield 2
        has_yielded.set()
        await trio.sleep_forever()

    async with AsyncExitStack() as stack:
        async with open_node() as node:  # the only one, so that nothing else keeps Trio running
            serving = asyncio.create_task(node.serve_stream("two", two))
            items = await stack.enter_async_context(node.stream("two", None))
            await has_yielded.wait()
            await aio.run(trio.testing.wait_all_tasks_blocked)
            serving.cancel()
            await asyncio.wait([serving])
        assert [await anext(items), await anext(items)] == [1, 2]
        with pytest.raises(ProcessDown):
            await anext(items)
        with pytest.raises(trio.ClosedResourceError):
            await stack.enter_async_context(node.stream("two", None))
