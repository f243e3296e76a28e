"""Runs Trio functions on behalf of the tasks of an asyncio loop."""

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from threading import get_ident
from typing import Any

import trio

from barnacle_trio._base.platform.processes import after_fork_in_child
from barnacle_trio._base.user_code import proxied_task
from ._signals import defer_interrupts
from ._trio_run import TrioRun

# A cancellation repeats itself if it hits this many further waits in a row. One is not enough,
# because a timeout can expire just after a task was cancelled.
REPEATED_CANCELLATIONS = 3


class StatusRelay:
    """Forwards a Trio task's ``task_status.started()`` call to an AnyIO task group.

    The Trio task cannot make the call itself: AnyIO requires it to come from the asyncio task that
    the group started.
    """

    def __init__(self, task_status: Any) -> None:
        self._task_status = task_status
        self._value: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def started(self, value: Any = None) -> None:
        self._value.set_result(value)

    async def forward(self, done: asyncio.Future[Any]) -> None:
        """Wait until the Trio task calls `started`, and forward that call to AnyIO.

        Return without forwarding if ``done``, the future for the task's result, completes first.
        """
        await asyncio.wait([self._value, done], return_when=asyncio.FIRST_COMPLETED)
        if self._value.done():
            self._task_status.started(self._value.result())


class GuestRun:
    """Runs Trio functions for the tasks of one asyncio loop, using Trio's guest mode.

    Each asyncio loop has its own `GuestRun` with its own nursery. All loops of a thread share one
    underlying `TrioRun`.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._thread_id: int | None = get_ident()
        self.user_count = 0
        self.is_ending = False
        self.ready: asyncio.Future[None] = loop.create_future()  # done once tasks can be started
        self.ended: asyncio.Future[BaseException | None] = loop.create_future()

        # Read the handlers first, because Trio may replace the one for SIGINT.
        handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
        self._run = TrioRun.attach(loop, self._main, self._on_end)
        self._signal_restorers = [
            defer_interrupts(loop, number, handler) for number, handler in handlers.items()
        ]

    async def _main(self) -> None:
        async with trio.open_nursery() as self._nursery:
            self.ready.set_result(None)
            await trio.sleep_forever()

    def _on_end(self, error: BaseException | None) -> None:
        for restore in self._signal_restorers:
            restore()
        self.ended.set_result(error)
        if not self.ready.done():  # Trio has crashed as it started.
            self.ready.set_exception(error or _closed_error())

    async def end(self) -> None:
        """Stop the guest run and wait for it to end, even if the caller is cancelled."""
        self.is_ending = True
        await wait_uncancellable(self.ready, already_cancelled=True)
        if not self.ended.done():
            self.cancel(self._nursery.cancel_scope)
        await wait_uncancellable(self.ended)
        if (error := self.ended.result()) is not None:
            raise error

    def forget_thread(self) -> None:
        """Make `check_loop` fail from now on, as it must in a forked child."""
        self._thread_id = None

    def is_current_thread(self) -> bool:
        return get_ident() == self._thread_id

    def check_loop(self, *, is_async: bool = True) -> None:
        """Raise if the guest run has ended, or if the caller is not in its asyncio loop.

        With ``is_async=False``, the caller only has to be in the loop's thread.
        """
        if self.ended.done():
            raise _closed_error()

        is_same_thread = self.is_current_thread()
        if not is_same_thread or (is_async and asyncio.get_running_loop() is not self.loop):
            self._run.check_process()
            raise RuntimeError(
                "this object belongs to another asyncio loop, so the call was not made. In a "
                "plain function that the node serves, use blocking.current_client(). Elsewhere, "
                "make the call in an `async def` function, such as an async endpoint. Another "
                "thread can run that with asyncio.run_coroutine_threadsafe(..., loop).result()"
            )

    def start[T](
        self, function: Callable[[], Awaitable[T]], scope: trio.CancelScope
    ) -> asyncio.Future[T | None]:
        """Run ``function`` in a new Trio task, inside ``scope``. Return a future for its result."""
        done: asyncio.Future[T | None] = self.loop.create_future()
        caller = asyncio.current_task(self.loop)

        async def run_function(done: asyncio.Future[T | None]) -> None:
            if caller is not None:
                proxied_task.set((trio.lowlevel.current_task(), caller))

            value: T | None = None
            try:
                with scope:
                    value = await function()
            except BaseException as error:  # noqa: ASYNC103 - re-raised in asyncio
                done.set_exception(_without_trio_cancelled(error))
            else:
                done.set_result(value)
            finally:
                proxied_task.set(None)  # break the reference cycle between the task and its context
                del done  # and the one between an exception and this frame

        try:
            self._nursery.start_soon(run_function, done)  # It inherits the caller's context.
        except RuntimeError:  # The run is ending.
            done.set_exception(_closed_error())
        return done

    def cancel(self, scope: trio.CancelScope) -> None:
        with suppress(trio.RunFinishedError):
            self._run.token.run_sync_soon(scope.cancel)

    async def call[T](
        self,
        function: Callable[[], Awaitable[T]],
        *,
        on_unclaimed: Callable[[T], None] = lambda _value: None,
        status: StatusRelay | None = None,
    ) -> T:
        """Run ``function`` in a Trio task, and return its result.

        If the caller is cancelled, this cancels the function and waits for it to end. If the
        function had already returned, its result is passed to ``on_unclaimed``.
        """
        self.check_loop()
        scope = trio.CancelScope()
        done = self.start(function, scope)
        try:
            if status is not None:
                await status.forward(done)
            await asyncio.wait([done])  # unlike `asyncio.shield`, this leaves the outcome to us
        except asyncio.CancelledError:
            self.cancel(scope)
            await wait_uncancellable(done, already_cancelled=True)
            if done.exception() is None and not scope.cancelled_caught:
                on_unclaimed(done.result())  # type: ignore[arg-type]
            raise

        try:
            return done.result()  # type: ignore[return-value]
        finally:
            del done  # An exception would form a cycle with this frame, and keep the arguments.


def _without_trio_cancelled(error: BaseException) -> BaseException:
    """Remove `trio.Cancelled` from an exception, because asyncio cannot handle it.

    A `trio.Cancelled` only occurs here if the guest run ends while asyncio is waiting for a result.
    """
    if isinstance(error, BaseExceptionGroup):
        _cancelled, rest = error.split(trio.Cancelled)
        if rest is not None:
            return rest
    elif not isinstance(error, trio.Cancelled):
        return error
    return _closed_error()


def _closed_error() -> Exception:
    return trio.ClosedResourceError("the node or the object in use was closed")


async def wait_uncancellable(
    future: asyncio.Future[Any], *, already_cancelled: bool = False
) -> None:
    """Wait until a future is done, even if this task is cancelled meanwhile.

    The cancellation is raised afterwards, unless ``already_cancelled`` says that the caller is
    about to raise one itself.
    """
    cancelled: asyncio.CancelledError | None = None
    while not future.done():
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None and not already_cancelled:
        raise cancelled


async def wait_and_raise_single_cancellation(future: asyncio.Future[Any]) -> None:
    """Like `wait_uncancellable`, but leave a cancellation that repeats itself to the next wait.

    AnyIO cancels every wait, so its cancellation cannot be lost. Raising it here would only skip
    the code that follows ``await generator.aclose()``. A cancellation of asyncio comes only once.
    It must not be postponed either, because the next wait is usually cleanup code.
    """
    try:
        await wait_uncancellable(future)
    except asyncio.CancelledError:
        if not await _is_every_wait_cancelled():
            raise


async def _is_every_wait_cancelled() -> bool:
    for _ in range(REPEATED_CANCELLATIONS):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0)
            return False
    return True


_guests: dict[asyncio.AbstractEventLoop, GuestRun] = {}


def _disable_inherited_guests() -> None:
    for guest in _guests.values():
        guest.forget_thread()


after_fork_in_child(_disable_inherited_guests)


@asynccontextmanager
async def open_guest() -> AsyncIterator[GuestRun]:
    """Yield the Trio guest run of the current asyncio loop, starting one if necessary.

    All ``open_guest`` blocks in a loop share one run, which ends when the last block exits.
    """
    loop = asyncio.get_running_loop()
    while (guest := _guests.get(loop)) is not None and guest.is_ending:
        await asyncio.wait([guest.ended])  # a loop can have only one at a time
    if guest is None:
        guest = GuestRun(loop)
        _guests[loop] = guest

    guest.user_count += 1
    try:
        await asyncio.shield(guest.ready)
        yield guest
    finally:
        guest.user_count -= 1
        if not guest.user_count:
            try:
                await guest.end()
            finally:
                del _guests[loop]
