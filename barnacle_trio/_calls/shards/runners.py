"""Runs the user's code for shards on the user's own loop, or in a thread if it is not async."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import trio

from barnacle_trio._base.callables import function_name, is_async, redacted_repr
from barnacle_trio._base.workarounds.mock_clock import follow_real_time
from barnacle_trio._execution.executors import Executors, unwrap_in_asyncio
from barnacle_trio._execution.failure import Failure
from barnacle_trio._execution.failure_log import report_cleanup_failure
from .listing import collect

if TYPE_CHECKING:
    import asyncio


class BlockCancelled(BaseException):
    """Raised at the ``yield`` of a plain block where an async one would be cancelled."""


class Life(Protocol):
    """One run of a key's block or task, as its runner sees it."""

    key: Any
    scope: trio.CancelScope  # It encloses `Runner.run`.

    def opened(self, state: Any, request_exit: Callable[[], object]) -> None:
        """Report that the entry has ended. ``request_exit`` makes the runner end normally."""

    def ending(self) -> None:
        """Report that the state may no longer be used."""


class Runner(Protocol):
    name: str  # of the user's function

    async def run(self, life: Life) -> Failure | None:
        """Run the user's code for a key until it has ended, also if cancelled."""


class BlockRunner:
    """Enters the context manager of a key, and exits it on request."""

    def __init__(
        self,
        open_key: Callable[[Any], Any],
        executors: Executors,
        loop: asyncio.AbstractEventLoop | None,
    ) -> None:
        self.name = function_name(open_key)
        self._open_key = open_key
        self._is_known_async = _returns_async_manager(open_key)
        self._new_event: Callable[[], Any] = trio.Event
        if loop is not None:
            import asyncio

            self._new_event = asyncio.Event

        def executor_for(step: Callable[..., Any]) -> Callable[..., Awaitable[Any]]:
            return executors.create(_named(step, self.name), loop=loop).run

        self._run_async = executor_for(self._hold_async)
        self._enter_in_thread = executor_for(_PlainBlock.enter)
        self._exit_in_thread = executor_for(_PlainBlock.exit)

    async def run(self, life: Life) -> Failure | None:
        create_manager = partial(self._open_key, life.key)
        if self._is_known_async:
            return _as_failure(await self._run_async(life, create_manager))

        block = _PlainBlock(self.name, create_manager)
        try:
            if failure := _as_failure(await self._enter_in_thread(block)):
                return failure
            if not block.is_entered:  # A lambda, for example, has returned an async manager.
                return _as_failure(await self._run_async(life, lambda: block.manager))

            await _stay_open(life, block.state, trio.Event())
            await trio.lowlevel.checkpoint_if_cancelled()
            return _as_failure(await self._exit_in_thread(block, None))
        finally:
            if block.is_entered:
                with trio.CancelScope(shield=True):
                    result = await self._exit_in_thread(block, BlockCancelled())
                if failure := _as_failure(result):
                    report_cleanup_failure(self.name, failure)

    async def _hold_async(self, life: Life, create_manager: Callable[[], Any]) -> None:
        async with create_manager() as state:
            await _stay_open(life, state, self._new_event())


async def _stay_open(life: Life, state: Any, exit_requested: Any) -> None:
    try:
        life.opened(state, exit_requested.set)
        await exit_requested.wait()
    finally:
        life.ending()


class _PlainBlock:
    """The two steps of a plain context manager. No thread is occupied between them."""

    def __init__(self, name: str, create_manager: Callable[[], Any]) -> None:
        self.manager: Any = None
        self.state: Any = None
        self.is_entered = False
        self._name = name
        self._create_manager = create_manager
        self._context = copy_context()  # The exit may reset a variable that the entry has set.

    def enter(self) -> None:
        self.manager = self._context.run(self._create_manager)
        if hasattr(self.manager, "__aenter__"):
            return
        if not hasattr(self.manager, "__enter__"):
            raise TypeError(
                f"{self._name} must return a context manager, got {redacted_repr(self.manager)}: "
                "let it yield the state, and decorate it with @contextmanager"
            )
        self.state = self._context.run(self.manager.__enter__)
        self.is_entered = True

    def exit(self, error: BlockCancelled | None) -> None:
        self.is_entered = False
        with suppress(BlockCancelled):
            self._context.run(self.manager.__exit__, error and type(error), error, None)


class TaskRunner:
    """Runs the task of a key for `Node.run_sharded`. To close the key is to cancel the task."""

    def __init__(
        self,
        task: Callable[[Any], Any],
        executors: Executors,
        loop: asyncio.AbstractEventLoop | None,
    ) -> None:
        self.name = function_name(task)
        self._run_task = _in_own_thread_unless_async(task, executors, loop)

    async def run(self, life: Life) -> Failure | None:
        life.opened(None, partial(life.scope.cancel, "the key is no longer run on this node"))
        return _as_failure(await self._run_task(life.key))


class KeysRunner:
    """Calls the function that lists keys."""

    def __init__(
        self,
        function: Callable[[], Any],
        executors: Executors,
        loop: asyncio.AbstractEventLoop | None,
    ) -> None:
        self.name = function_name(function)
        self._call = _in_own_thread_unless_async(function, executors, loop)
        # The result may be lazy, as a generator or a query is.
        self._collect = executors.create(_named(collect, self.name)).run

    async def run(self) -> list[Any] | Failure:
        result = await self._call()
        keys: list[Any] | Failure = _as_failure(result) or await self._collect(result)
        return keys


def _in_own_thread_unless_async(
    function: Callable[..., Any], executors: Executors, loop: asyncio.AbstractEventLoop | None
) -> Callable[..., Awaitable[Any]]:
    """Return an async function that calls ``function``, and returns its result or a `Failure`.

    A task may run for ever, so it must not take one of the threads that serve calls.
    """
    if is_async(function):
        return executors.create(function, loop=loop).run

    name = function_name(function)
    finish = executors.create(_named(_await, name), loop=loop or unwrap_in_asyncio(function)[1])

    async def call_in_thread(*args: Any) -> Any:
        has_ended = trio.Event()
        follow_real_time(has_ended.is_set)
        try:
            limiter = trio.CapacityLimiter(1)
            result = await trio.to_thread.run_sync(
                function, *args, limiter=limiter, thread_name=name
            )
        finally:
            has_ended.set()
        # A lambda, for example, may have returned a coroutine.
        return await finish.run(result) if inspect.isawaitable(result) else result

    return executors.create(_named(call_in_thread, name)).run


async def _await(awaitable: Awaitable[Any]) -> Any:
    return await awaitable


def _named(function: Callable[..., Any], name: str) -> Callable[..., Any]:
    """Return a wrapper for a helper, so that an executor's messages name the user's function."""

    async def call_async(*args: Any) -> Any:
        return await function(*args)

    def call(*args: Any) -> Any:
        return function(*args)

    wrapper = call_async if is_async(function) else call
    wrapper.__qualname__ = name
    return wrapper


def _as_failure(result: object) -> Failure | None:
    return result if type(result) is Failure else None


def _returns_async_manager(function: Any) -> bool:
    """Return whether that is known without a call, which could block the loop otherwise."""
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, type):
        return hasattr(function, "__aenter__")
    return inspect.isasyncgenfunction(inspect.unwrap(function))
