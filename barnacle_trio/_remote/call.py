"""One call of a remote function. Trio, asyncio and threads differ only in how they wait for it."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

import trio

from barnacle_trio._jobs.job import Job
from barnacle_trio._jobs.pending import PendingJob
from barnacle_trio._jobs.protocol import Level
from barnacle_trio._jobs.slots import slot_released, submission_level
from barnacle_trio._jobs.submitter import Submitter
from .binding import Shape
from .caller import Caller, CallRoute, call_definition, load_result
from .function import CallOptions, Definition, RemoteFunction, options_of
from .tracing import end_span, record_worker, start_client_span

# A call counts as urgent as if its timeout were shorter by this fraction. The margin absorbs the
# variation of run times and of the network.
TIMEOUT_MARGIN = 0.1


class CallJob:
    """Runs the job for a converted request, and enforces the options of the call.

    The methods must be called in the node's event loop, but only `wait` needs a task.
    """

    _on_done: Callable[[Job], object] | None = None  # Set while the job is unfinished.
    _dial_scope: trio.CancelScope | None = None
    _route: CallRoute | None = None
    _job: PendingJob | None = None
    _submitter: Submitter

    def __init__(
        self,
        caller: Caller,
        definition: Definition,
        options: CallOptions,
        request: Any,
        shape: Shape = (0,),
    ) -> None:
        self._caller = caller
        self._definition = definition
        self._options = options
        self._request = request
        self._shape = shape
        self._timers: list[int] = []

    @trio.lowlevel.enable_ki_protection
    def start(self, on_done: Callable[[Job], object]) -> None:
        """Submit the job. ``on_done`` gets every result or error, perhaps before this returns.

        ``on_done`` must not raise, or start or cancel a call.
        """
        self._on_done = on_done
        self._started_at = trio.current_time()
        host = self._caller.host
        try:
            host.check_open()
            if self._caller.is_connected(self._options.node):
                self._submit()
            else:
                self._dial_scope = trio.CancelScope()
                host.nursery.start_soon(self._dial, self._dial_scope)
        except Exception as error:
            self._fail(error)

    @trio.lowlevel.enable_ki_protection
    def cancel(self) -> None:
        """Cancel the job if it is unfinished. ``on_done`` is then not called."""
        self._on_done = None
        self._release()

    async def wait(self) -> Job:
        """Start the job, and wait for it in Trio. A calling function frees its slot meanwhile."""
        is_done = trio.Event()
        results: list[Job] = []

        def on_done(job: Job) -> None:
            results.append(job)
            is_done.set()

        async with nullcontext() if submission_level() is Level.TOP else slot_released():
            try:
                await trio.lowlevel.checkpoint_if_cancelled()
                self.start(on_done)
                await is_done.wait()
            except BaseException:
                self.cancel()
                raise
        return results.pop()

    async def _dial(self, scope: trio.CancelScope) -> None:
        try:
            with scope:
                await self._caller.connect(self._definition, self._options)
                if self._on_done is not None:
                    self._submit()
        except Exception as error:
            self._fail(error)
        except trio.Cancelled:
            self._fail(trio.ClosedResourceError("this node was closed"))
            raise

    def _submit(self) -> None:
        options = self._options
        self._route = self._caller.route(options.node)
        self._route.acquire()
        submitter = self._submitter = self._route.submitter(self._definition)

        job = self._job = submitter.create_job(self, None, self._request, options.policy)
        job.shape = self._shape
        job.deadline = self._started_at + options.timeout * (1 - TIMEOUT_MARGIN)
        if options.start_timeout < options.timeout:
            self._add_timer(options.start_timeout, self._shed)
        # The timeout of a stream is its reader's business, because it outlasts the job.
        if options.timeout < math.inf and not self._definition.signature.is_stream:
            self._add_timer(options.timeout, self._time_out)
        submitter.submit(job)

    def _add_timer(self, seconds: float, function: Callable[[], None]) -> None:
        self._timers.append(self._submitter.timers.add(self._started_at + seconds, function))

    def _shed(self) -> None:
        if self._job is not None:
            error = self._caller.directory.overloaded_error(self._definition, self._options)
            self._submitter.shed(self._job, error)

    def _time_out(self) -> None:
        self._fail(self._caller.directory.timeout_error(self._definition, self._options))

    def _fail(self, error: Exception) -> None:
        self._finish(Job(self._request, error=error))

    def _finish(self, result: Job) -> None:
        on_done, self._on_done = self._on_done, None
        self._release()
        if on_done is not None:
            on_done(result)

    def _release(self) -> None:
        if self._dial_scope is not None:
            self._dial_scope.cancel("the call has ended")
        while self._timers:
            self._submitter.timers.cancel(self._timers.pop())
        if self._job is not None:
            self._submitter.cancel(self._job)
        if self._route is not None:
            self._route.release()
        self._job = self._route = None

    def job_sent(self, job: PendingJob) -> None:
        pass

    def job_done(self, job: PendingJob, result: Job, size: int) -> None:
        self._job = None
        self._finish(result)


class Call(CallJob):
    """A call with its conversions, its span and its statistics. `result` or `cancel` must end it.

    Creating it converts the arguments, and raises what `Caller.dump_request` raises.
    """

    def __init__(
        self,
        caller: Caller,
        function: RemoteFunction[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> None:
        definition = call_definition(function, "run")
        request = caller.dump_request(definition, args, kwargs)
        super().__init__(caller, definition, options_of(function), request, (len(args), *kwargs))
        self._span = start_client_span(definition.name, request)
        self._has_ended = False

    def result(self, job: Job) -> Any:
        """Return the converted result of the finished job, or raise its exception."""
        self._has_ended = True
        record_worker(self._span, job.node)
        try:
            result = load_result(self._definition, job, self._caller.directory)
        except BaseException as error:
            end_span(self._span, error)
            self._caller.statistics.record_outcome(self._definition, error)
            raise

        end_span(self._span)
        self._caller.statistics.record_outcome(self._definition)
        return result

    def cancel(self) -> None:
        """Cancel the call, unless it has ended."""
        super().cancel()
        if not self._has_ended:
            self._has_ended = True
            end_span(self._span)
            self._caller.statistics.record_cancellation(self._definition)
