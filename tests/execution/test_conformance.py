"""The contract that holds for each use of a function, in each place where it can run."""

import asyncio
import inspect
import signal
import traceback
from contextlib import asynccontextmanager, suppress
from functools import partial, wraps

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Atom, ProcessDown, RemoteError, aio, in_process
from barnacle_trio._base.errors import leaf_exceptions
from barnacle_trio._calls.streams import window
from barnacle_trio._execution import process_executor
from barnacle_trio.testing import open_memory_nodes
from tests.execution import scripted
from tests.support.memory_pairs import A, B
from tests.support.platforms import WINDOWS
from tests.support.process import is_running, until

pytestmark = pytest.mark.real_time

USES = ("call", "job", "batch", "stream")
PLACES = ("task", "thread", "process", "asyncio")

SHAPES = {"call": "single", "job": "single", "batch": "batch", "stream": "stream"}
PYTHON_ERROR = Atom("python_error")

# What `scripted.raise_error` raises, and the type and text that the caller must get.
ERRORS = {
    "ValueError": ("ValueError", "on purpose"),
    "SystemExit": ("SystemExit", "on purpose"),
    "KeyboardInterrupt": ("KeyboardInterrupt", "on purpose"),
    "GeneratorExit": ("GeneratorExit", "on purpose"),
    "SyntaxError": ("SyntaxError", "invalid syntax (rule, line 1)"),
    "UnicodeDecodeError": (
        "UnicodeDecodeError",
        "'utf-8' codec can't decode byte 0xff in position 0: invalid start byte",
    ),
    "Uncopyable": ("tests.execution.scripted.Uncopyable", "price is missing"),
    "Unprintable": ("tests.execution.scripted.Unprintable", "<exception str() failed>"),
    "ExceptionGroup": ("ExceptionGroup", "two (2 sub-exceptions)"),
    "single member": ("KeyError", "'fig'"),
}


def make_function(place, shape):
    if place in scripted.SLEEP:
        function = partial(getattr(scripted, f"async_{shape}"), scripted.SLEEP[place])
        return aio.in_asyncio(function) if place == "asyncio" else function

    function = getattr(scripted, f"blocking_{shape}")
    if place == "process":
        return in_process(partial(function, scripted.never_cancelled))
    return partial(function, trio.from_thread.check_cancelled)


class Service:
    """A scripted function on one node, and the way in which another node uses it."""

    def __init__(self, use, place, client, server, nursery, directory):
        self.use = use
        self.place = place
        self.client = client
        self.server = server
        self.nursery = nursery
        self.directory = directory

    async def serve(self, task_status):
        function = make_function(self.place, SHAPES[self.use])
        if self.use == "call":
            with self.server.expose({("m", "f"): function}):
                task_status.started()
                await trio.sleep_forever()
        elif self.use == "stream":
            await self.server.serve_stream("f", function, task_status=task_status)
        else:
            batch = 3 if self.use == "batch" else 1
            await self.server.serve_jobs(
                "f", function, max_concurrent=2, batch=batch, task_status=task_status
            )

    async def ask(self, action, value=None):
        argument = (action, value)
        if self.use == "call":
            return await self.client.rpc(B, "m", "f", argument)
        if self.use != "stream":
            return await self.client.run_job("f", argument)

        [item] = await self.read([argument])
        return item

    async def read(self, arguments):
        async with self.client.stream(("f", B), arguments) as items:
            return [item async for item in items]

    async def reason(self, action, value=None):
        with pytest.raises(RemoteError) as caught:
            await self.ask(action, value)
        return caught.value.reason

    async def start_waiting(self, action="wait"):
        """Start an action that waits, and return it once it is running."""
        waiting = self.new_waiting()
        self.nursery.start_soon(waiting.run, self, action)
        await until(waiting.has_started)
        return waiting

    def new_waiting(self):
        directory = self.directory / str(len(list(self.directory.iterdir())))
        directory.mkdir()
        return Waiting(directory)


class Waiting:
    """One request that keeps the function waiting until `proceed`."""

    def __init__(self, directory):
        self.directory = directory
        self.scope = trio.CancelScope()
        self.outcome = None

    async def run(self, service, action="wait"):
        with self.scope:
            try:
                self.outcome = await service.ask(action, str(self.directory))
            except (RemoteError, ProcessDown) as error:
                self.outcome = error

    def proceed(self):
        (self.directory / "proceed").touch()

    def has_started(self):
        return (self.directory / "started").exists()

    def has_stopped(self):
        """Return whether the function has ended, or its process was killed."""
        pid = int((self.directory / "started").read_text())
        return (self.directory / "ended").exists() or not is_running(pid)


@asynccontextmanager
async def open_service(use, place, directory):
    async with open_memory_nodes(A, B) as (client, server), trio.open_nursery() as nursery:
        service = Service(use, place, client, server, nursery, directory)
        await client.connect(B)
        await nursery.start(service.serve)
        yield service
        nursery.cancel_scope.cancel()


async def settle():
    """Let the nodes exchange their messages. On a busy machine, a sleep alone can end too early."""
    await trio.sleep(0.05)
    await wait_all_tasks_blocked()


def run_in_host_loop(place, function):
    """Run a Trio function. For the place "asyncio", Trio is a guest of an asyncio loop."""
    if place == "asyncio":
        asyncio.run(aio.run(function))
    else:
        trio.run(function)


def combinations(uses=USES, places=PLACES):
    """Return a parameter set for each place and use.

    Worker processes take long to start, so only one of their uses is in the default tier.
    """
    default_use = "job" if "job" in uses else uses[0]
    return [
        pytest.param(
            place, use, marks=pytest.mark.slow if place == "process" and use != default_use else ()
        )
        for place in places
        for use in uses
    ]


def contract(uses=USES, places=PLACES):
    """Run a test for each use and place. Its first parameter gets the `Service`."""

    def decorate(test):
        @wraps(test)
        def run(use, place, tmp_path, **fixtures):
            async def main():
                async with open_service(use, place, tmp_path) as service:
                    await test(service, **fixtures)

            run_in_host_loop(place, main)

        names = ["use", "place", "tmp_path", *list(inspect.signature(test).parameters)[1:]]
        kind = inspect.Parameter.KEYWORD_ONLY
        run.__signature__ = inspect.Signature([inspect.Parameter(name, kind) for name in names])
        del run.__wrapped__
        return pytest.mark.parametrize(("place", "use"), combinations(uses, places))(run)

    return decorate


@contract()
async def test_results(service):
    values = [None, 7, b"text", [1.5, (Atom("ok"), {b"key": []})], bytes(200_000)]
    results = {}

    async def ask(index):
        results[index] = await service.ask("echo", values[index])

    async with trio.open_nursery() as nursery:
        for index in range(len(values)):
            nursery.start_soon(ask, index)

    assert results == dict(enumerate(values))


@contract()
async def test_exception_fails_only_its_call(service, caplog):
    bystander = None
    if service.place != "process":  # There may be only one core.
        bystander = await service.start_waiting()

    for kind, (type_name, text) in ERRORS.items():
        reason = await service.reason("raise", kind)
        assert reason == (PYTHON_ERROR, type_name.encode(), text.encode())

    assert await service.reason("raise", "RemoteError") == (Atom("out_of_stock"), 3)
    assert await service.reason("raise", "ProcessExit") == Atom("enough")
    assert (await service.reason("unencodable"))[1].endswith(b"EncodeError")
    assert await service.ask("echo", 1) == 1

    if bystander is not None:
        assert not bystander.has_stopped()
        bystander.proceed()
        await until(lambda: bystander.outcome == b"finished")

    logged = {
        record.exc_info[0]: record.exc_info[2] for record in caplog.records if record.exc_info
    }
    for error_type in (ValueError, SyntaxError, UnicodeDecodeError):
        assert traceback.extract_tb(logged[error_type])[-1].name == "raise_error"


@contract()
async def test_cancel_while_running(service):
    waiting = await service.start_waiting()
    waiting.scope.cancel()

    await until(waiting.has_stopped)
    assert await service.ask("echo", 1) == 1


@contract()
async def test_cancel_at_each_early_stage(service):
    """The request and its cancellation arrive together, or a few scheduler ticks apart."""
    assert await service.ask("echo", 1) == 1

    attempts = []
    for ticks in range(20):
        waiting = service.new_waiting()
        attempts.append(waiting)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(waiting.run, service)
            for _ in range(ticks):
                await trio.lowlevel.checkpoint()
            waiting.scope.cancel()

    assert await service.ask("echo", 2) == 2
    await until(lambda: all(a.has_stopped() for a in attempts if a.has_started()))


@contract(uses=("job", "batch"))
async def test_cancel_while_queued(service):
    running = [await service.start_waiting()]
    second = service.new_waiting()
    service.nursery.start_soon(second.run, service)
    await settle()

    queued = service.new_waiting()
    with trio.move_on_after(0.05):
        await queued.run(service)
    await settle()

    for waiting in (*running, second):
        waiting.proceed()
    assert await service.ask("echo", 1) == 1
    assert not queued.has_started()


@contract(places=("task", "thread", "asyncio"))
async def test_error_in_cleanup_is_contained(service, caplog):
    bystander = await service.start_waiting()
    failing = await service.start_waiting("fail in clean-up")
    failing.scope.cancel()
    await until(failing.has_stopped)

    assert await service.ask("echo", 1) == 1
    assert not bystander.has_stopped()
    bystander.proceed()
    await until(lambda: bystander.outcome == b"finished")


@contract()
async def test_reused_mutable_result(service):
    expected = [[number] for number in range(200)]
    if service.use == "stream":
        assert await service.read([("reuse", number) for number in range(200)]) == expected
        return

    results = [None] * 200

    async def ask(number):
        results[number] = await service.ask("reuse", number)

    async with trio.open_nursery() as nursery:
        for number in range(200):
            nursery.start_soon(ask, number)
    assert results == expected


@contract(uses=("stream",))
async def test_stalled_reader_pauses_generator(service, monkeypatch):
    monkeypatch.setattr(process_executor, "STOP_TIMEOUT", 60)  # A killed process cannot clean up.
    # How far the window grows during the fast reads depends on timing; see `test_window.py`.
    monkeypatch.setattr(window, "MAX_WINDOW_BYTES", window.MIN_WINDOW_BYTES)
    function = make_function(service.place, "endless")
    await service.nursery.start(service.server.serve_stream, "endless", function)
    count = service.directory / "count"

    async with service.client.stream(("endless", B), str(service.directory)) as items:
        await anext(items)
        await trio.sleep(0.3)
        assert count.stat().st_size <= 20

        for _ in range(50):
            await anext(items)
        await trio.sleep(0.1)
        assert count.stat().st_size <= 70

    await until((service.directory / "ended").exists)


@contract(places=("process",))
async def test_dead_process_fails_its_call(service):
    assert (b"15" if WINDOWS else b"SIGKILL") in (await service.reason("die"))[2]
    assert await service.ask("echo", 1) == 1


@contract()
async def test_lost_connection_stops_function(service):
    waiting = await service.start_waiting()
    await service.server.disconnect(A)
    await until(waiting.has_stopped)

    if service.use in ("call", "stream"):  # A job waits for another worker.
        await until(lambda: isinstance(waiting.outcome, ProcessDown))


@contract()
async def test_drain_waits_for_running_work(service):
    waiting = await service.start_waiting()
    drained = trio.Event()

    async def drain():
        await service.server.drain(60)
        drained.set()

    service.nursery.start_soon(drain)
    await settle()
    assert not drained.is_set()

    if service.use != "call":  # Calls are accepted during the first half of the grace period.
        late = service.new_waiting()
        with trio.move_on_after(0.1):
            await late.run(service)
        assert not late.has_started()

    waiting.proceed()
    await drained.wait()
    await until(lambda: waiting.outcome == b"finished")


@pytest.mark.parametrize(("place", "use"), combinations())
def test_ctrl_c_stops_function(use, place, tmp_path):
    started = []

    async def main():
        async with open_service(use, place, tmp_path) as service:
            started.append(await service.start_waiting())
            trio.lowlevel.current_trio_token().run_sync_soon(signal.raise_signal, signal.SIGINT)
            await trio.sleep_forever()

    with pytest.raises((KeyboardInterrupt, BaseExceptionGroup)) as caught:
        run_in_host_loop(place, main)

    assert [type(error) for error in leaf_exceptions(caught.value)] == [KeyboardInterrupt]
    assert started[0].has_stopped()


@pytest.mark.parametrize("use", USES)
def test_ctrl_c_before_the_first_await_ends_the_program(use, tmp_path, monkeypatch):
    def interrupt(_kind):
        signal.raise_signal(signal.SIGINT)

    async def main():
        async with open_service(use, "task", tmp_path) as service:
            with suppress(ProcessDown):  # The caller may see its worker end first.
                await service.ask("raise", "anything")

    monkeypatch.setattr(scripted, "raise_error", interrupt)
    with pytest.raises((KeyboardInterrupt, BaseExceptionGroup)) as caught:
        trio.run(main)

    assert [type(error) for error in leaf_exceptions(caught.value)] == [KeyboardInterrupt]


@pytest.mark.parametrize("method", ["serve_process", "serve_jobs", "serve_stream"])
def test_ctrl_c_raises_no_group(method):
    async def interrupt():
        await settle()
        signal.raise_signal(signal.SIGINT)

    async def main():
        async with open_memory_nodes(A) as (node,):
            trio.lowlevel.spawn_system_task(interrupt)
            await getattr(node, method)("idle", lambda argument: [argument])

    with pytest.raises(KeyboardInterrupt):
        trio.run(main)
