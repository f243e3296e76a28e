"""One call of a remote function. Trio, asyncio and threads differ only in how they wait for it."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from contextvars import copy_context
from typing import Any, Self

import trio

from barnacle_trio._conversion.api import ConversionError, within_limits
from barnacle_trio._errors import ConfigurationError, ProcessDown, RemoteError
from barnacle_trio._jobs.job import Job, Overloaded, take_result
from barnacle_trio._jobs.pending import PendingJob
from barnacle_trio._jobs.protocol import Level
from barnacle_trio._jobs.slots import slot_released, submission_level
from barnacle_trio._jobs.submitter import Submitter
from barnacle_trio.etf import EncodeError
from barnacle_trio.etf._encode import pre_encode
from .binding import Shape
from .caller import Caller, CallRoute
from .function import CallOptions, Definition, definition_of, options_of
from .propagation import add_context
from .tracing import CallSpan, end_span, record_worker, start_client_span

# A call counts as urgent as if its timeout were shorter by this fraction. The margin absorbs the
# variation of run times and of the network.
TIMEOUT_MARGIN = 0.1


def check_function(function: object, method: str) -> Definition:
    """Return the definition of a function, if it is of the kind that ``method`` takes."""
    definition = definition_of(function, method)
    if definition.signature.is_stream == (method == "stream"):
        return definition

    name = definition.label
    if method == "stream":
        raise ConfigurationError(
            f"stream() expects a function that yields, but {name}() does not: "
            f"use `await node.run({name}, ...)`"
        )
    raise ConfigurationError(
        f"{method}() expects a function that returns, but {name}() yields: "
        f"use `async with node.stream({name}, ...) as items`"
    )


class Call:
    """The caller's side of one call or stream: its conversions, its span and its statistics.

    Creating it converts the arguments, which can raise `TypeError`, `ConversionError` or
    `EncodeError`. Results and exceptions are converted in the context of `begin`. No method needs
    the event loop, so the blocking client runs all conversions in the caller's thread.

    Every call must `end`. Its ``with`` block cancels it, if it has not ended otherwise.
    """

    worker: str | None = None  # The node to which the call was last sent.
    finished_at: int | None = None  # `time.time_ns()`, if the result has waited for its reader.
    _has_ended = False
    _span: CallSpan | None = None

    def __init__(
        self,
        caller: Caller,
        method: str,
        function: Any,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> None:
        self.caller = caller
        self.definition = check_function(function, method)
        self.options = options_of(function)
        self.shape: Shape = (len(args), *kwargs)

        dump = self.definition.signature.dump_request
        try:
            self.request: Any = within_limits(caller.limits, dump, args, kwargs)
        except EncodeError as error:
            self._explain(error)
            raise
        add_context(self.request)

    def encode_request(self) -> None:
        """Encode the request, which may share memory with arguments that the caller changes."""
        limits = self.caller.limits
        try:
            self.request = {key: pre_encode(term, limits) for key, term in self.request.items()}
        except EncodeError as error:
            self._explain(error)
            raise

    def begin(self) -> None:
        """Start the span, and keep the current context for the conversion of results."""
        self._context = copy_context()
        self._span = start_client_span(self.definition.name, self.request)

    def create_job(self) -> CallJob:
        """Begin a single call, and return its job, which has yet to be started."""
        self.begin()
        return CallJob(self.caller, self.definition, self.options, self.request, self)

    def result(self, job: Job) -> Any:
        """End the call with its finished job. Return the result, or raise the exception."""
        self.worker = job.node or self.worker
        try:
            result = self.load(take_result(job))
        except Exception as error:
            errors = [self.fail(error)]
        else:
            self.end()
            return result
        raise errors.pop()  # In a variable, it would form a cycle with its traceback.

    def load(self, term: Any) -> Any:
        """Convert the result, or an item of a stream. Pass any exception to `fail`."""
        # Several threads can read one stream, but only one at a time can enter a context.
        return self._context.copy().run(self.definition.signature.load_result, term)

    def fail(self, error: Exception) -> Exception:
        """End the call with an error. Return the exception for the caller."""
        if isinstance(error, RemoteError):
            rebuild = self.definition.exceptions.rebuild
            error = self._context.copy().run(rebuild, error.with_traceback(None))
        elif isinstance(error, ConversionError):
            error = self.caller.directory.versions.explain(error, self.definition, self.worker)
        elif isinstance(error, Overloaded):
            self.worker = None  # Any worker that had the call has given it back.
        else:
            self._explain(error)
        self.end(error)
        return error

    def end(self, error: Exception | None = None, *, is_cancelled: bool = False) -> None:
        """End the span and count the outcome, unless the call has ended before."""
        with self.caller.outcomes_lock:
            if self._has_ended:
                return
            self._has_ended = True
            if is_cancelled:
                self.caller.statistics.record_cancellation(self.definition)
            else:
                self.caller.statistics.record_outcome(self.definition, error)

        if self._span is not None:
            record_worker(self._span, self.worker)
            end_span(self._span, error, self.finished_at)

    def cancel(self) -> None:
        if not self._has_ended:
            self.end(is_cancelled=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self.cancel()

    def _explain(self, error: Exception) -> None:
        """Add the function to an error that says that the request cannot be sent."""
        prefix = f"cannot call {self.definition.label}(): "
        if isinstance(error, ProcessDown) and error._message is not None:
            error._message = prefix + error._message
        elif isinstance(error, EncodeError) and not str(error).startswith(prefix):
            problem = f"{error}, so nothing has run"
            if error._counted_bytes is not None:
                problem = (
                    f"the request has at least {error._counted_bytes} bytes, but the caller's "
                    f"limit is about {self.caller.limits.max_bytes}, so nothing has run. Send "
                    "less, or raise max_message at the caller and at the worker"
                )
            error.args = (prefix + problem,)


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
        call: Call | None = None,
    ) -> None:
        self._caller = caller
        self._definition = definition
        self._options = options
        self._request = request
        self._call = call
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
        job.shape = (0,) if self._call is None else self._call.shape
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
        if self._call is not None and job.worker is not None:
            self._call.worker = job.worker.node

    def job_done(self, job: PendingJob, result: Job, size: int) -> None:
        self._job = None
        self._finish(result)
