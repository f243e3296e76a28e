"""Gives Trio, asyncio and the blocking client one interface, so that one test can run in each.

The worker has its own event loop in another thread, and is reached through TCP.
"""

import _thread
import inspect
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from contextvars import copy_context

import anyio
import pytest
from anyio.from_thread import start_blocking_portal

from barnacle_trio import aio, blocking, epmd, open_node
from tests.support.beam import unique

COOKIE = "a_cookie_for_tests_only"
WORKER_MAX_MESSAGE = 1_000_000
CLIENT_MAX_MESSAGE = 2_000_000
POLL_INTERVAL = 0.002
OPEN_NODE = {"trio": open_node, "asyncio": aio.open_node}


def in_thread(function, *args):
    """Call a function with the current context variables. Portals refuse calls from Trio."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(copy_context().run, function, *args).result()


class Worker:
    def __init__(self, library, portal, node):
        self.library = library
        self.name = node.name
        self._portal = portal
        self._node = node

    @contextmanager
    def serving(self, functions):
        @asynccontextmanager
        async def serve():
            async with anyio.create_task_group() as tasks:
                await tasks.start(self._node.serve, *functions)
                yield
                tasks.cancel_scope.cancel()

        with self._portal.wrap_async_context_manager(serve()):
            yield

    @contextmanager
    def calling(self, function, *args):
        """Have the worker call itself during the block."""
        future = in_thread(self._portal.start_task_soon, self._node.run, function, *args)
        yield
        in_thread(future.cancel)


@pytest.fixture(scope="module", params=["trio", "asyncio"], ids="worker on {}".format)
def worker(request):
    node = OPEN_NODE[request.param](unique("worker"), cookie=COOKIE, max_message=WORKER_MAX_MESSAGE)
    with (
        start_blocking_portal(request.param) as portal,
        portal.wrap_async_context_manager(node) as opened,
    ):
        yield Worker(request.param, portal, opened)


class AsyncClient:
    """A node on Trio or asyncio, with the helpers that the tests need."""

    sleep = staticmethod(anyio.sleep)

    def __init__(self, library, node, worker, stack):
        self.library = library
        self.node = node
        self.worker = worker
        self._stack = stack

    def __getattr__(self, name):
        return getattr(self.node, name)

    def serve(self, *functions):
        """Have the worker serve functions until the test ends."""
        in_thread(self._stack.enter_context, self.worker.serving(functions))

    async def until(self, condition):
        while not condition():
            await self.sleep(POLL_INTERVAL)

    async def cancel_when(self, condition, function):
        """Call an async function, and cancel it as soon as a condition holds."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(function)
            await self.until(condition)
            tasks.cancel_scope.cancel()


class BlockingClient(AsyncClient):
    """Its async methods block instead of suspending, so a test runs without any event loop."""

    async def sleep(self, seconds):
        time.sleep(seconds)  # noqa: ASYNC251

    async def run(self, *args, **kwargs):
        return self.node.run(*args, **kwargs)

    async def run_all(self, *args, **kwargs):
        return self.node.run_all(*args, **kwargs)

    async def workers(self, function):
        return self.node.workers(function)

    def run_many(self, *args):
        return _AsyncBlock(self.node.run_many(*args))

    def stream(self, *args, **kwargs):
        return _AsyncBlock(self.node.stream(*args, **kwargs))

    async def cancel_when(self, condition, function):
        """Like the overridden method, with Ctrl-C."""

        def interrupt():
            while not condition():
                time.sleep(POLL_INTERVAL)
            _thread.interrupt_main()

        previous = signal.signal(signal.SIGINT, signal.default_int_handler)
        self._stack.callback(signal.signal, signal.SIGINT, previous)
        with suppress(KeyboardInterrupt):
            threading.Thread(target=interrupt, daemon=True).start()
            await function()


class _AsyncBlock:
    def __init__(self, block):
        self._block = block

    async def __aenter__(self):
        self._items = self._block.__enter__()
        return self

    async def __aexit__(self, *exc_info):
        return self._block.__exit__(*exc_info)

    def __aiter__(self):
        return self

    async def __anext__(self):
        try:
            return next(self._items)
        except StopIteration:
            raise StopAsyncIteration from None


def in_each_client(test):
    """Run ``test(client, ...)`` in each kind of client, against each kind of worker."""
    options = {"cookie": COOKIE, "max_message": CLIENT_MAX_MESSAGE}

    async def run_async(library, worker, stack, fixtures):
        async with OPEN_NODE[library](unique("caller"), hidden=True, **options) as node:
            await node.connect(worker.name)
            await test(AsyncClient(library, node, worker, stack), **fixtures)

    @pytest.mark.parametrize("library", ["trio", "asyncio", "blocking"])
    def run(library, worker, **fixtures):
        with ExitStack() as stack:
            if library != "blocking":
                anyio.run(run_async, library, worker, stack, fixtures, backend=library)
                return

            node = blocking.Client(epmd([worker.name]), connect_timeout=60, **options)
            coroutine = test(BlockingClient(library, node, worker, stack), **fixtures)
            with node, pytest.raises(StopIteration):
                copy_context().run(coroutine.send, None)

    own = list(inspect.signature(run).parameters.values())[:-1]
    _client, *fixtures = inspect.signature(test).parameters.values()
    run.__signature__ = inspect.Signature([*own, *fixtures])
    return run
