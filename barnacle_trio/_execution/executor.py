"""The interface through which calls, jobs and streams run user functions.

There is one implementation for each place where a function can run: a Trio task, a thread, a worker
process and an asyncio task. `Executors.create` chooses among them. All follow the same rules:

- An exception is captured where it is raised, and returned as a `Failure`. Only the caller's own
  cancellation and Ctrl-C are raised.
- A result or an item is encoded before any other user code can change it.
- A cancellation reaches the function at any stage, and the caller waits until the function ends.
- Each thread and process counts against a `CapacityLimit`.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextvars import Context
from time import perf_counter
from typing import Any

import trio

from .disposable_task import run_in_disposable_task
from .failure import Failure, attach_context
from .item_buffer import ItemBuffer
from .running import track_coroutine
from .shared_tasks import SharedTasks, first_step

CANCELLED: Any = object()  # The result of a submitted call that was cancelled.

type Encoder = Callable[[Any], Any]
# The arguments of a call, and the context in which it runs. No other call may use that context.
type CallSpec = tuple[Sequence[Any], Context]


class Executor(ABC):
    """Runs the calls of one user function. Subclasses run them in tasks, threads or processes.

    Args:
      name: the function's name, for logs.
      tasks: the pool of Trio tasks that runs the calls from `submit` and `submit_serial`.
      encode: applied to each result as soon as the function has returned it, possibly in another
        thread. Callers get what it returns. If it raises, the call fails.
    """

    def __init__(self, name: str, tasks: SharedTasks, encode: Encoder | None) -> None:
        self.name = name
        self.tasks = tasks
        self.encode = encode

    @abstractmethod
    def run_inline(self, args: Sequence[Any]) -> Coroutine[Any, Any, Any]:
        """Call the function without starting a new task, and return its result or a `Failure`.

        The calling task must have been started by `run_in_disposable_task`, because the function
        may leave a nursery open. In that case the task has a new entry in ``child_nurseries``, and
        should exit promptly. Other callers use `run`.
        """

    @abstractmethod
    async def iterate(self, args: Sequence[Any], buffer: ItemBuffer) -> Failure | None:
        """Run a generator function and put its items into ``buffer``, waiting while that is full.

        Return a `Failure` if the generator raises, and otherwise None. To stop early, close the
        buffer and cancel this call, which closes the generator. The calling task must have been
        started by `run_in_disposable_task`.
        """

    async def run(self, *args: Any) -> Any:
        """Call the function from any task, and return its result or a `Failure`."""
        return await run_in_disposable_task(self.run_inline, args)

    def submit(
        self, args: Sequence[Any], context: Context, on_done: Callable[[Any], object]
    ) -> Submission:
        """Start one call in the background, and pass its result to ``on_done``.

        See `submit_serial` for the possible results.
        """
        return self.submit_serial([(args, context)], lambda _index, result: on_done(result))

    def submit_serial(
        self, calls: Sequence[CallSpec], on_done: Callable[[int, Any], object]
    ) -> Submission:
        """Start calls that run one after the other, without waiting for them.

        ``on_done`` is called once for each call, in order, with the call's index and its result, a
        `Failure` or `CANCELLED`. It runs in the event loop, and must not raise.
        """
        submission = Submission(self, calls, on_done)
        submission.schedule_next()
        return submission


class Submission:
    """A handle for calls that `Executor.submit_serial` runs one after the other.

    Attributes:
      is_serial: true while every call has run in the event loop without ever suspending, and so
        cannot have overlapped with other calls.
      on_wait: called when ``is_serial`` becomes false because a call has suspended.
    """

    def __init__(
        self, executor: Executor, calls: Sequence[CallSpec], on_done: Callable[[int, Any], object]
    ) -> None:
        self._executor = executor
        self._calls = list(calls)
        self._on_done = on_done
        self._index = 0  # The first call whose result has not been delivered.
        self._cancelled: set[int] = set()
        self._scope: trio.CancelScope | None = None  # Set while that call is suspended.
        self._was_extended = False
        self._timed_calls = 0
        self._timed_seconds = 0.0
        self.is_serial = True
        self.on_wait: Callable[[], object] = lambda: None

    @property
    def seconds_per_call(self) -> float:
        """The average run time of the finished calls, excluding queueing and thread switches.

        It is infinite if no call has finished, or if one of the finished calls was not timed.
        """
        if self._timed_calls < max(1, self._index):
            return math.inf
        return self._timed_seconds / self._timed_calls

    def cancel(self, index: int | None = None) -> None:
        """Cancel the call at ``index``, or all calls if it is None.

        A call that finishes despite the cancellation still delivers its result.
        """
        indexes = range(self._index, len(self._calls)) if index is None else (index,)
        for cancelled in indexes:
            self._cancel(cancelled)

    def extend(self, call: CallSpec) -> None:
        """Add a call, from within ``on_done`` for the last one. Only valid while ``is_serial``."""
        self._calls.append(call)
        self._was_extended = True

    def withdraw(self) -> int:
        """Drop the calls that are queued behind the current one, without calling ``on_done``.

        Return the number of calls that were not dropped, including the finished ones.
        """
        del self._calls[self._settle_current_call() + 1 :]
        return len(self._calls)

    def schedule_next(self) -> None:
        """Queue the next call, if there is one, to run in the executor's `SharedTasks`."""
        if self._index == len(self._calls):
            return

        # Calls that never wait run in a row, so that their results can be sent together. Added
        # calls take turns with others, since nothing limits their number.
        continues = self.is_serial and self._index > 0 and not self._was_extended
        try:
            self._executor.tasks.add(self._start, first=continues)
        except RuntimeError:  # The node's nursery is closed.
            trio.lowlevel.current_trio_token().run_sync_soon(self._finish, CANCELLED)

    def _cancel(self, index: int) -> None:
        self._cancelled.add(index)
        if self._scope is not None and index == self._settle_current_call():
            self._scope.cancel("the call was cancelled")

    def _settle_current_call(self) -> int:
        """Return the index of the call that is running or is about to run.

        A subclass whose worker starts calls on its own must first stop the worker from starting
        more, so that the index stays correct.
        """
        return self._index

    def _make_coroutine(self) -> Coroutine[Any, Any, Any] | None:
        """Return the coroutine that runs the next call, or None if that call was cancelled."""
        if self._index in self._cancelled:
            return None
        args, _context = self._calls[self._index]
        return self._executor.run_inline(args)

    def _start(self, scope: trio.CancelScope) -> Awaitable[None] | None:
        _args, context = self._calls[self._index]
        coroutine = self._make_coroutine()
        if coroutine is None:
            self._finish(CANCELLED)
            return None

        context.run(track_coroutine, coroutine)
        start = perf_counter()
        try:
            rest = first_step(coroutine, context)
        except StopIteration as stop:
            self._record_time(perf_counter() - start)
            self._finish(stop.value)
            return None

        self._record_wait()
        self._scope = scope
        if self._index in self._cancelled:
            self._cancel(self._index)
        return self._wait(rest)

    async def _wait(self, rest: Awaitable[Any]) -> None:
        result = CANCELLED
        try:
            result = await rest
        finally:
            self._scope = None
            self._finish(result)
            del result  # The traceback of a failure may refer to this frame.

    def _record_time(self, seconds: float, calls: int = 1) -> None:
        self._timed_calls += calls
        self._timed_seconds += seconds

    def _record_wait(self) -> None:
        if self.is_serial:
            self.is_serial = False
            self.on_wait()

    def _finish(self, result: Any) -> None:
        self._deliver(result)
        self.schedule_next()

    def _deliver(self, result: Any) -> None:
        if type(result) is Failure and result.exception is not None:
            _args, context = self._calls[self._index]
            attach_context(result.exception, context)
        self._index += 1
        self._on_done(self._index - 1, result)
