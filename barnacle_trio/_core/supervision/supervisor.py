"""`supervise`, which restarts tasks independently of each other. `_Child.run` is its restart loop.

`supervise` owns this tree::

    nursery                     cancelled when a child cannot start, or crashes too often
    |-- (its body)              starts the children, and then runs `DrainWatch.wait_for_timeout`
    '-- `_Child.run`            one task for each child
        '-- nursery             one for each run; an exception in it is a crash of the child
            |-- (its body)      ``on_start``
            |-- the child's function
            '-- slow start warning
"""

import errno
import logging
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from inspect import iscoroutine
from typing import Any, Literal, Protocol, get_args

import trio

from barnacle_trio._base.background import require_trio, unwrap_exit
from barnacle_trio._base.callables import redacted_repr, signature_of
from barnacle_trio._base.errors import BarnacleCrashed, ConfigurationError, leaf_exceptions
from barnacle_trio._base.formatting import one_line, shorten
from barnacle_trio._base.logs import error_kind
from barnacle_trio._base.user_code import log_cleanup_error
from barnacle_trio._base.validation import check_choice
from .crashes import STEADY_RUN_TIME, CrashStreak, TaskName, describe_outcome, program_crashes
from .restarts import MAX_RESTART_DELAY, RestartPolicy, RestartTracker, is_cancelled
from .supervised import DRAINED_TIMEOUT, ChildContext, DrainWatch, is_closed_error

logger = logging.getLogger("barnacle_trio.supervisor")

SLOW_START_WARNING_DELAY = 5.0  # seconds that a child may take to become ready without a warning
MAX_BROKEN_RESTARTS = 3  # for a child that cannot be imported or configured
# A `ConfigurationError` with such a cause reports the state of the machine, which can change.
_OUTAGE_ERRNOS = {errno.EADDRINUSE, errno.EADDRNOTAVAIL, errno.EMFILE, errno.ENFILE, errno.ENOBUFS}

Restart = Literal["permanent", "transient", "temporary"]

_RETURN_ADVICE = '. If a child may return, give it restart="transient"'
_WRAP_ADVICE = ". Wrap it in `async def child(*, task_status)`, and call `task_status.started()`"


class ChildFunction(Protocol):
    """The async function that a supervised task runs."""

    def __call__(self, *, task_status: trio.TaskStatus[Any]) -> Awaitable[object]:
        """Call ``task_status.started(value)`` once when ready, then do the work."""


class HoldsResources(ABC):
    """A `ChildFunction` that needs something to stay open between its restarts."""

    @abstractmethod
    def open_for_restarts(self) -> AbstractContextManager[ChildFunction]:
        """Open the resources, and give the function to run in place of this one."""


class Stoppable(ABC):
    """A value of ``task_status.started`` that fails its users just before the child returns."""

    @abstractmethod
    def _was_stopped(self) -> bool:
        """Return whether the child is ending, so that an error of ``on_start`` is not a crash."""

    @abstractmethod
    def _stop_with_node(self) -> None:
        """Make the child return once its node has closed, so that `supervise` can return too."""


@dataclass(frozen=True, slots=True)
class ChildSpec:
    """A task to supervise.

    Args:
      name: used in logs and errors, and as the name of the task.
      run: an async function that takes ``task_status`` as a keyword argument, and calls
        ``task_status.started(value)`` when it is ready.
      restart: ``"permanent"`` restarts the child whenever it ends, ``"transient"`` only if it
        raised, and ``"temporary"`` never. After a drain, a child that needs the drained node is
        not restarted; see `supervise`.
      on_start: called after each start with the value that the child passed to
        ``task_status.started``. If it returns a coroutine, that is awaited while the child runs,
        and does not delay later children. If it raises, that counts as a crash of the child. It is
        cancelled when the child has crashed or is due to restart. If the child has ended for good,
        the coroutine may finish, and its exception is only logged. But if the child closes a
        channel as it ends, catch `trio.EndOfChannel`: it can arrive before the child has ended.
    """

    name: str
    run: ChildFunction = field(repr=False)  # The repr of a `partial` could show a secret.
    restart: Restart = "permanent"
    on_start: Callable[[Any], object] | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        if not callable(self.run):
            raise ConfigurationError(
                f"child {shorten(self.name)}: run must be an async function, "
                f"got {redacted_repr(self.run)}"
            )
        check_choice("restart", self.restart, get_args(Restart))


_DEFAULT_POLICY = RestartPolicy()


async def supervise(
    *children: ChildSpec,
    restart_policy: RestartPolicy = _DEFAULT_POLICY,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run tasks, and restart each one independently when it ends (like OTP's ``one_for_one``).

    The children are started in order, each after the previous one is ready. Then
    ``task_status.started()`` is called. This returns when no child is running or due to restart,
    and all ``on_start`` coroutines have finished.

    A restart is delayed by 0.1 s, doubling up to 5 s. A child that keeps crashing shows in the
    status and the metrics of the nodes that run in the same event loop.

    Once a node drains, a child that serves on it or finds it closed is not restarted, unless a
    child opened that node and can open it again. A child whose block of `Node.drain_on_signal` got
    a signal is never restarted. Its siblings have 10 s after the drain to end. Then they are
    cancelled, with a warning, and this returns.

    Cancellation cancels all children together, as in a nursery; OTP stops them in reverse order.
    Ctrl-C and `SystemExit` are raised without an exception group.

    Args:
      children: the tasks to run.
      restart_policy: how many restarts are tolerated, for all children together. By default, there
        is no limit. In a test, pass ``RestartPolicy(max_restarts=0)`` to fail at the first crash.
      task_status: for `trio.Nursery.start`.

    Raises:
      BarnacleCrashed: children had to be restarted more often than the policy allows. The cause is
        the last crash, or None if the child had returned. All children were cancelled. This is
        also raised if children are still running 10 s after the drain of the program's last node,
        although one of them has lost that node or keeps crashing, unless a signal caused the drain.
      ImportError, ConfigurationError: a child that has never run for a minute raised one of these
        four times in quick succession, so that a broken release exits. A port that is in use, or an
        address that is missing, does not count.
      ExceptionGroup: the exceptions that children raised while this call was being cancelled.
      Exception: any exception that a child raised before it was ready for the first time. A
        warning in the log names that child.
    """
    require_trio()
    if not children:
        raise ConfigurationError("supervise() needs at least one child")

    restarts = RestartTracker("supervise", restart_policy)
    for spec in children:
        if not isinstance(spec, ChildSpec):
            raise ConfigurationError(
                f"children must be ChildSpec objects, got {redacted_repr(spec)}: pass "
                "barnacle_child(strategy, node) for a strategy, or ChildSpec(name, function) for "
                "an async function"
            )

    await trio.lowlevel.checkpoint()
    failure: Exception | None = None
    drain_watch = DrainWatch()
    watch_scope = trio.CancelScope()
    remaining = dict(enumerate(spec.name for spec in children))

    def give_up(error: Exception) -> None:
        nonlocal failure
        failure = error
        nursery.cancel_scope.cancel("the supervisor gave up")

    async def run_child(index: int, child: _Child) -> None:  # noqa: ASYNC910 - `child.run` has a checkpoint
        try:
            await child.run()
        except Exception as error:
            if is_cancelled():
                raise
            give_up(error)
        finally:
            child.start_attempted.set()

        del remaining[index]
        if not remaining:
            watch_scope.cancel("all children have ended")

    def cancel_after_drain(name: str) -> None:
        text = _describe_outlasted_drain(name)
        if drain_watch.is_stopped_by_signal:
            logger.warning("%s", text)
            nursery.cancel_scope.cancel("a signal has stopped the program")
        else:
            give_up(BarnacleCrashed(text))

    try:
        with unwrap_exit("a supervised task"):
            async with trio.open_nursery() as nursery:
                for index, spec in enumerate(children):
                    child = _Child(spec, restarts.sibling(spec.name), drain_watch)
                    nursery.start_soon(run_child, index, child, name=f"supervise[{spec.name}]")
                    await child.start_attempted.wait()
                    if failure is not None:
                        break
                else:
                    task_status.started()
                    with watch_scope:
                        await drain_watch.wait_for_timeout()
                        if remaining and failure is None:
                            cancel_after_drain(next(iter(remaining.values())))
    except ExceptionGroup as cleanup_errors:
        if failure is None:
            raise
        log_cleanup_error("a supervised task", cleanup_errors)

    if failure is not None:
        try:
            raise failure
        finally:
            failure = None  # Its traceback refers to this frame, which would make a cycle.


def _describe_outlasted_drain(name: str) -> str:
    return (
        f"the child {shorten(name)} was still running {DRAINED_TIMEOUT:g} s after the node had "
        "left the cluster, so it was cancelled. Cancel supervise() after the drain, or run the "
        "children that must outlive the node under a supervisor of their own"
    )


class _BrokenReleaseCheck:
    """Recognizes a child that cannot be imported or configured, which no restart can cure."""

    def __init__(self) -> None:
        self._has_worked = False
        self._failures = 0

    def record_end(self, error: Exception | None, duration: float) -> bool:
        """Record a run of ``duration`` seconds, and return whether the child is broken."""
        # A shorter run proves nothing, since an import may fail after several seconds.
        self._has_worked |= duration >= STEADY_RUN_TIME
        if duration > MAX_RESTART_DELAY:
            self._failures = 0
        self._failures = self._failures + 1 if _is_setup_error(error) else 0
        return self._failures > MAX_BROKEN_RESTARTS and not self._has_worked


def _is_setup_error(error: BaseException | None) -> bool:
    return any(
        (isinstance(leaf, ImportError | ConfigurationError) and not _is_outage(leaf.__cause__))
        # A nested supervisor may reach its own limit first.
        or (isinstance(leaf, BarnacleCrashed) and _is_setup_error(leaf.__cause__))
        for leaf in leaf_exceptions(error)
    )


def _is_outage(error: BaseException | None) -> bool:
    return isinstance(error, OSError) and error.errno in _OUTAGE_ERRNOS


class _Child:
    """A child of `supervise`, across all its restarts."""

    def __init__(self, spec: ChildSpec, restarts: RestartTracker, drain_watch: DrainWatch) -> None:
        self._spec = spec
        self._restarts = restarts
        self._drain_watch = drain_watch
        self._function = spec.run
        self._context = ChildContext()
        self._broken_release = _BrokenReleaseCheck()
        self._program_crashes = program_crashes()
        self._streak = CrashStreak(TaskName("child", one_line(spec.name)))
        self._resources = ExitStack()
        self._has_started = False
        self._has_returned = False
        self._has_ended_for_good = False
        self._on_start_scope = trio.CancelScope()
        self.start_attempted = trio.Event()

    async def run(self) -> None:
        """Run the child until it has ended for good, or raise to make the supervisor give up."""
        with (
            self._context.as_current(),
            self._program_crashes.include_child(self._streak),
            self._resources,
        ):
            if isinstance(self._function, HoldsResources):
                self._function = self._resources.enter_context(self._function.open_for_restarts())

            while True:
                started_at = trio.current_time()
                self._context.record_start(started_at)
                error = await self._catch_crash()
                try:
                    delay = self._handle_end(error, started_at)
                finally:
                    # Its traceback holds the child's local variables, such as a socket that the
                    # next run must bind again. In some versions of Python, it holds this frame too.
                    del error
                if delay is None:
                    return

                await trio.sleep(delay)
                if self._is_ended_by_drain():
                    return

    def _handle_end(self, error: Exception | None, started_at: float) -> float | None:
        """Return the seconds until the restart, or None if there is none. Raise to give up."""
        restart = self._spec.restart
        if self._context.is_stopped_by_signal:  # Whatever its `restart` is, the program must exit.
            self._drain_watch.record_signalled_end()
        if error is None and restart != "permanent":
            return None
        if restart == "temporary":
            self._record_crash(error)
            self._log_end(error, None)
            return None

        self._context.record_end(error)
        if self._is_ended_by_drain():
            if error is not None and not is_closed_error(error):
                self._log_end(error, None)
            return None

        self._record_crash(error)
        duration = trio.current_time() - self._context.working_since
        is_broken = self._broken_release.record_end(error, duration)
        delay = self._restarts.record_crash(started_at)
        self._log_end(error, None if is_broken else delay)
        try:
            if delay is None:
                raise self._restarts.limit_error(
                    counts_returns=restart == "permanent",
                    advice=_RETURN_ADVICE if self._has_returned else "",
                ) from error
            if is_broken and error is not None:
                raise error
        finally:
            del error  # Its traceback refers to this frame, which would make a cycle.
        return delay

    def _is_ended_by_drain(self) -> bool:
        """Return whether a restart that is due must be left out, and notify the `DrainWatch`."""
        has_lost_its_node = self._context.has_lost_its_node()
        self._drain_watch.record_end(has_lost_its_node=has_lost_its_node)
        if has_lost_its_node:
            logger.info("[%s] is not restarted, because its node has left", self._spec.name)
        return has_lost_its_node

    def _record_crash(self, error: Exception | None) -> None:
        self._has_returned |= error is None
        self._streak.record_crash(describe_outcome(error), trio.current_time())
        self._program_crashes.count(self._streak.name)

    async def _catch_crash(self) -> Exception | None:
        """Run the child once. Return the exception that it crashed with, or None if it returned."""
        await trio.lowlevel.checkpoint()
        try:
            await self._run_once()
        except Exception as error:
            # An error during cancellation is not a crash. And as in OTP, a child that cannot start
            # at all fails its supervisor.
            if is_cancelled():
                raise
            if not self._has_started:
                # The caller gets the exception. Its text may contain a secret, so it is not logged.
                self._log(logging.WARNING, f"could not start: {type(error).__name__}")
                raise
            return error

        await trio.lowlevel.checkpoint_if_cancelled()  # The child may have swallowed `Cancelled`.
        return None

    async def _run_once(self) -> None:
        self._has_ended_for_good = False
        self._on_start_scope = trio.CancelScope()
        async with _open_task_nursery() as nursery:
            ready = trio.Event()
            nursery.start_soon(self._warn_unless_ready, ready)
            value = await nursery.start(self._call_function, name=self._spec.name)
            ready.set()
            if isinstance(value, Stoppable):
                value._stop_with_node()

            self._has_started = True
            self._streak.record_start(trio.current_time())
            self.start_attempted.set()  # Its waiter runs only after `on_start` was called.
            with self._on_start_scope:
                await self._call_on_start(value)

    async def _call_function(self, task_status: trio.TaskStatus[Any]) -> None:  # noqa: ASYNC128 - passed on
        try:
            running = self._function(task_status=task_status)
        except TypeError as error:
            if _accepts_task_status(self._function):
                raise
            raise TypeError(f"child {shorten(self._spec.name)}: {error}{_WRAP_ADVICE}") from error

        await running
        self._context.record_end(None)
        if self._spec.restart == "permanent" and not self._context.has_lost_its_node():
            self._on_start_scope.cancel("the child is due to restart")
        elif not is_cancelled():
            self._has_ended_for_good = True
            self._resources.close()  # ``on_start`` may be waiting for a channel to close.

    async def _call_on_start(self, value: object) -> None:  # noqa: ASYNC910 - a checkpoint would let later children start first
        try:
            result = None if self._spec.on_start is None else self._spec.on_start(value)
            if iscoroutine(result):
                await result
        except Exception:
            is_ending = isinstance(value, Stoppable) and value._was_stopped()
            if is_cancelled() or not (self._has_ended_for_good or is_ending):
                raise
            logger.exception("[%s] on_start failed after the child had ended", self._spec.name)

    async def _warn_unless_ready(self, ready: trio.Event) -> None:
        with trio.move_on_after(SLOW_START_WARNING_DELAY):
            await ready.wait()
            return
        consequence = "" if self._has_started else "; later children do not start until it does"
        self._log(
            logging.WARNING,
            f"has not called task_status.started() after {SLOW_START_WARNING_DELAY:g} s"
            f"{consequence}. A child that first needs a lock, a global name or a singleton waits "
            "until its node has joined the cluster",
        )

    def _log_end(self, error: Exception | None, delay: float | None) -> None:
        action = "not restarting it" if delay is None else f"restarting in {delay:.1f} s"
        text = f"ended; {action}{_RETURN_ADVICE}" if error is None else f"crashed; {action}"
        kind = (delay is None, None if error is None else error_kind(error))
        self._log(logging.ERROR, text, kind=kind, error=error)

    def _log(
        self,
        level: int,
        text: str,
        *,
        kind: tuple[object, ...] = (),
        error: Exception | None = None,
    ) -> None:
        """Log a line about the child, or only at DEBUG if its ``kind`` or text keeps repeating."""
        note = self._program_crashes.log_limiter.record(self._streak.name, kind or text)
        if note is None:
            logger.debug("[%s] %s", self._spec.name, text)
        else:
            logger.log(level, "[%s] %s%s", self._spec.name, text, note, exc_info=error)


@asynccontextmanager
async def _open_task_nursery() -> AsyncIterator[trio.Nursery]:
    """Open a nursery for one supervised task. A single exception is raised without a group.

    Only this nursery's group is removed. A group inside it was raised by the task.
    """
    try:
        async with trio.open_nursery() as nursery:
            try:
                yield nursery
            except Exception:
                # Trio would cancel the tasks too, but would leave the error in a reference cycle.
                nursery.cancel_scope.cancel("the child or its on_start has crashed")
                raise
    except ExceptionGroup as group:
        if len(group.exceptions) > 1:
            raise
        [error] = group.exceptions
    else:
        return
    try:
        raise error  # Outside the `except` clause, so that the error keeps its own context.
    finally:
        del error  # Its traceback refers to this frame, which would make a cycle.


def _accepts_task_status(function: ChildFunction) -> bool:
    try:
        signature_of(function).bind_partial(task_status=None)
    except TypeError:
        return False
    except ValueError:  # Some built-in functions have no signature.
        return True
    return True
