"""`current_client`: a client that makes its calls through the node that is running the caller."""

import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, copy_context
from typing import Any, NoReturn

import trio

from barnacle_trio._calls.remote.call import Call
from barnacle_trio._calls.remote.caller import Caller
from barnacle_trio._calls.remote.function import RemoteFunction
from barnacle_trio._node.node import Node, runtime_of
from barnacle_trio._node.serving_node import ServingNode, require_serving_node, serving_node
from ._client import Client
from ._loop import WAKE_INTERVAL
from ._operation import run_blocking
from ._reachability import HasWorker, Reachability
from ._session import Session


def current_client() -> Client:
    """Return a client for the node that is running this plain function, so that it can call others.

    ::

        @remote
        def checkout(order: Order) -> Order:
            return blocking.current_client().run(discount, order, percent=5)

    This works in every function or handler that a node runs in a thread, on Trio and on asyncio.
    The function gives up its slot while it waits, as in `Node.run`. If it is cancelled, the call
    for which it waits is cancelled too, and raises `trio.Cancelled`; do not catch that.

    The client can be passed to other threads. It has no connections of its own, so it never raises
    `ClusterUnreachable`, and closing it does nothing. An async function uses `current_node`.

    Raises:
      RuntimeError: no node is running this function, or it runs in the node's event loop or in a
        worker process.
    """
    serving = require_serving_node("current_client")
    _check_not_in_loop(serving)
    return _NodeClient(serving)


def _check_not_in_loop(serving: ServingNode) -> None:
    if threading.get_ident() == serving.thread_id:
        raise RuntimeError(
            "current_client() is for plain functions, and would block the node's event loop here. "
            "In an async function, use current_node()"
        )


class _NodeClient(Client):
    """The client that `current_client` returns. It uses a running node instead of starting one."""

    def __init__(self, serving: ServingNode) -> None:
        self._serving = serving
        self._context = copy_context()

    def __getstate__(self) -> NoReturn:
        raise TypeError(
            "the result of current_client() belongs to this process's node, and cannot be "
            "pickled: pass a blocking.Client instead"
        )

    def run(self, function: RemoteFunction[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Like `Client.run`, for a served function that makes a nested call.

        The function gives up its concurrency slot while it waits. The call runs in a Trio task,
        which waits to get the slot back.
        """
        loop = self._loop()
        with loop.run_as_caller(Call, loop.get_caller(), "run", function, args, kwargs) as call:
            return call.result(run_blocking(loop, lambda _session: call.create_job().wait()))

    def close(self) -> None:
        """Do nothing, because the node belongs to the program."""

    def __repr__(self) -> str:
        return f"<Client of {self._serving.node.name}>"

    def _running_node(self) -> Node:
        node: Node = self._serving.node
        return node

    def _loop(self) -> _NodeLoop:
        # A thread that the function has started acts for the call that asked for this client.
        has_own_call = serving_node.get() is self._serving
        return _NodeLoop(self._serving, copy_context() if has_own_call else self._context.copy())


class _NodeLoop:
    """Lets a thread run one operation in a running node's event loop. It implements `Loop`.

    The operation runs with the context variables in ``context``.
    """

    def __init__(self, serving: ServingNode, context: Context) -> None:
        self._serving = serving
        self._runtime = runtime_of(serving.node)
        self._context = context
        self._is_idle = threading.Event()
        self._is_idle.set()

    @property
    def has_ended(self) -> bool:
        return self._runtime.phase.is_closed

    def end_error(self) -> Exception:
        return trio.ClosedResourceError("this node was closed")

    def check_caller(self) -> None:
        _check_not_in_loop(self._serving)
        with suppress(RuntimeError):  # Trio has not started this thread.
            trio.from_thread.check_cancelled()

    def get_caller(self) -> Caller:
        self.check_caller()
        return self._runtime.caller

    def run_as_caller[T](self, function: Callable[..., T], *args: Any) -> T:
        return self._context.copy().run(function, *args)

    def start_task(self, function: Callable[[Session], Awaitable[None]]) -> None:
        async def run() -> None:
            try:
                await function(Session(self._serving.node, _AlwaysReachable()))
            finally:
                self._is_idle.set()

        def start() -> None:
            with suppress(RuntimeError):  # The node was closed, which the caller is watching for.
                self._context.run(self._runtime.nursery.start_soon, run)

        self.check_caller()
        self._is_idle.clear()
        self.call_soon(start)

    def call_soon(self, function: Callable[[], object]) -> None:
        with suppress(trio.RunFinishedError):
            self._serving.token.run_sync_soon(function)

    def wait_for_cleanup(self) -> None:
        """Block until the operation's task has ended, after it was cancelled.

        The task reacquires the calling function's concurrency slot, without which the function must
        not continue.
        """
        if threading.get_ident() != self._serving.thread_id:  # A finalizer can run in any thread.
            while not self.has_ended and not self._is_idle.wait(WAKE_INTERVAL):
                pass


class _AlwaysReachable(Reachability):
    """A `Reachability` that never times out, because a node can always call itself."""

    def __init__(self) -> None:
        self._calls = {}

    @contextmanager
    def required(self, has_worker: HasWorker = lambda: False) -> Iterator[trio.CancelScope]:
        yield trio.CancelScope()

    async def refresh(self) -> None:
        await trio.lowlevel.checkpoint()

    wait_for_connection = wait_for_first_round = join = refresh
