"""One call of a remote function. Trio, asyncio and threads differ only in how they wait for it."""

import math
import os
from collections.abc import Callable, Mapping, Sequence
from contextvars import copy_context
from typing import Any, Self

import trio

from barnacle_trio._base.errors import ConfigurationError, ProcessDown, RemoteError
from barnacle_trio._calls.jobs.job import Job, Overloaded, take_result
from barnacle_trio._calls.jobs.pending import PendingJob
from barnacle_trio._calls.jobs.protocol import Level
from barnacle_trio._calls.jobs.slots import slot_released, submission_level
from barnacle_trio._calls.jobs.submitter import Submitter
from barnacle_trio._calls.shards.protocol import Address
from barnacle_trio._conversion.api import ConversionError, within_limits
from barnacle_trio._execution.failure import Failure
from barnacle_trio.etf import DecodeError, EncodeError
from barnacle_trio.etf._encode import pre_encode
from .binding import Shape
from .caller import Caller, CallRoute
from .function import CallOptions, Definition, definition_of, options_of
from .keys import check_covering_call
from .propagation import add_context
from .protocol import CALL_ID, IDEMPOTENCY_KEY
from .results import explain_result_error
from .tracing import CallSpan, end_span, record_worker, start_client_span

# A call's deadline is this fraction of its timeout before the timeout expires. The margin absorbs
# the variation of run times and of the network.
TIMEOUT_MARGIN = 0.1


def check_function(function: Any, method: str) -> Definition:
    """Return the definition of a remote function that was passed to the `Node` method ``method``.

    Raises `ConfigurationError` if ``stream`` got a function that does not yield, or if another
    method got one that does.
    """
    definition = definition_of(function, method)
    if definition.covers is not None and method != "run_all":
        check_covering_call(definition, method, options_of(function).node)
    if definition.signature.is_stream == (method == "stream"):
        return definition

    name = definition.label
    if method == "stream" and definition.signature.may_be_stream:
        raise ConfigurationError(
            f"stream() expects a function that yields, but a decorator hides whether {name}() "
            "does: annotate its result as Iterator[...] or AsyncIterator[...]"
        )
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
    """The caller's state for one call or stream of a remote function.

    It converts the arguments and the result, and records the tracing span and the statistics. The
    constructor converts the arguments, and can raise `TypeError`, `ConversionError` or
    `EncodeError`. No method needs the event loop, so the blocking client runs all conversions in
    the caller's thread.

    `end` must be called for every call. Leaving a ``with`` block ends an unfinished call as
    cancelled.
    """

    address: Address | None = None  # Only a call by key has one.
    worker: str | None = None  # The node to which the call was last sent.
    finished_at: int | None = None  # `time.time_ns()`, if the result has waited for its reader.
    is_retry = False  # Whether a stream is attempted again, after the loss of a worker.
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
        definition = self.definition = check_function(function, method)
        self.options = options_of(function)

        dump = definition.signature.dump_request
        try:
            self.request: Any = within_limits(caller.limits, dump, args, kwargs)
        except EncodeError as error:
            self._explain(error)
            raise
        add_context(self.request)
        if self.options.idempotency_key is not None:
            self.request[IDEMPOTENCY_KEY] = self.options.idempotency_key
        if self.options.retries:  # The worker's version may have stored keys, even if ours has not.
            self.request[CALL_ID] = os.urandom(16)

        # It decides which workers may run the call.
        self.shape: Shape | None = (len(args), *kwargs)
        if definition.shards is not None:
            self.address = definition.key_parameter.address_of_call(args, kwargs, self.request)

    def encode_request(self) -> None:
        """Encode the arguments now, so that later changes to them do not affect what is sent."""
        limits = self.caller.limits
        try:
            self.request = {key: pre_encode(term, limits) for key, term in self.request.items()}
        except EncodeError as error:
            self._explain(error)
            raise

    def begin(self) -> None:
        """Start the tracing span, and save the context variables in which results are converted."""
        self._context = copy_context()
        self._span = start_client_span(self.definition.name, self.request)

    def create_job(self) -> CallJob:
        """Call `begin`, and return a `CallJob` that sends this call once it is started."""
        self.begin()
        return CallJob(self.caller, self.definition, self.options, self.request, self)

    def result(self, job: Job) -> Any:
        """End the call, and return the converted result of ``job``, or raise its exception."""
        self.worker = job.node or self.worker
        try:
            result = self.load(take_result(job))
        except Exception as error:
            errors = [self.fail(error)]
        else:
            self.end()
            return result
        raise errors.pop()  # An error in a local variable would form a cycle with its traceback.

    def load(self, term: Any) -> Any:
        """Convert a result or a stream item from its Erlang term to a Python value.

        If this raises, the caller must pass the exception to `fail`.
        """
        # Several threads can read one stream, but only one at a time can enter a context.
        return self._context.copy().run(self.definition.signature.load_result, term)

    def fail(self, error: Exception) -> Exception:
        """End the call as failed, and return the exception that the user's code should get.

        That can differ from ``error``: an exception that is listed in ``raises`` is rebuilt, and
        other errors may get a more helpful message.
        """
        if isinstance(error, RemoteError):
            rebuild = self.definition.exceptions.rebuild
            error = self._context.copy().run(rebuild, error.with_traceback(None))
        elif isinstance(error, ConversionError):
            error = self.caller.directory.versions.explain(error, self.definition, self.worker)
        elif isinstance(error, DecodeError):
            explain_result_error(self.definition.label, error)
        elif isinstance(error, Overloaded):
            self.worker = None  # If a worker had the call, it has returned it unstarted.
        else:
            self._explain(error)
        self.end(error)
        return error

    def end(self, error: Exception | None = None, *, is_cancelled: bool = False) -> None:
        """End the tracing span, and count the outcome. Does nothing if already ended."""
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
        """If ``error`` says that the request cannot be sent, add the function's name to it."""
        prefix = f"cannot call {self.definition.label}(): "
        if isinstance(error, ProcessDown) and error._message is not None:
            error._message = prefix + error._message
        elif isinstance(error, EncodeError) and not error._names_call:
            problem = f"{error}, so nothing has run"
            if error._counted_bytes is not None:
                problem = (
                    f"the request has at least {error._counted_bytes} bytes, but the caller's "
                    f"limit is about {self.caller.limits.max_bytes}, so nothing has run. Send "
                    "less, or raise max_message at the caller and at the worker"
                )
            error.args = (prefix + problem,)
            error._names_call = True


class RawCall(Call):
    """A call by key that a worker makes for somebody else. Nothing converts or counts it."""

    def __init__(
        self,
        caller: Caller,
        definition: Definition,
        options: CallOptions,
        request: Any,
        address: Address,
    ) -> None:
        self.caller = caller
        self.definition = definition
        self.options = options
        self.request = request
        self.shape = None  # The owner explains it if its version cannot run the call.
        self.address = address

    def begin(self) -> None:
        pass

    def load(self, term: Any) -> Any:
        return term

    def fail(self, error: Exception) -> Exception:
        return error

    def end(self, error: Exception | None = None, *, is_cancelled: bool = False) -> None:
        pass


class CallJob:
    """Sends the request of one call to a worker, as a job, and waits for the result.

    It enforces the call's ``node``, ``timeout`` and ``start_timeout``. All methods must be called
    in the node's event loop, but only `wait` needs to be called from a task.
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

    @property
    def is_unfinished(self) -> bool:
        """Whether the job has started, and has neither ended nor been cancelled."""
        return self._on_done is not None

    @trio.lowlevel.enable_ki_protection
    def start(self, on_done: Callable[[Job], object]) -> None:
        """Submit the job, and call ``on_done`` once it has succeeded or failed.

        ``on_done`` may be called before this method returns. It must not raise, and must not start
        or cancel a call.
        """
        self._on_done = on_done
        self._started_at = trio.current_time()
        try:
            if self._caller.is_connected(self._options.node):
                self._submit(self._started_at)
            else:
                host = self._caller.host
                host.check_open()
                self._dial_scope = trio.CancelScope()
                host.nursery.start_soon(self._dial, self._dial_scope)
        except Exception as error:
            self._fail(error)

    @trio.lowlevel.enable_ki_protection
    def cancel(self) -> None:
        """Cancel the job if it is unfinished. ``on_done`` is then not called."""
        self._on_done = None
        self._release()

    def withdraw(self, error: Exception) -> None:
        """Fail the job with ``error`` if it has not started, and is certain not to."""
        if self._job is not None:
            self._submitter.shed(self._job, error)

    def cancel_with_result(self, failure: Failure | None) -> None:
        """Cancel the job of a stream whose reader has seen whether the generator works."""
        if self._job is not None:
            self._submitter.record_result(self._job, failure)
        self.cancel()

    @trio.lowlevel.enable_ki_protection  # An interrupt inside `Event.wait` would corrupt Trio.
    async def wait(self) -> Job:
        """Submit the job, and return it when it has finished. If cancelled, cancel the job.

        If the current task belongs to another job, that job gives up its slot during the wait.
        """
        if submission_level() is Level.TOP:
            return await self._wait()
        async with slot_released():
            return await self._wait()

    async def _wait(self) -> Job:
        is_done = trio.Event()
        results: list[Job] = []

        def on_done(job: Job) -> None:
            results.append(job)
            is_done.set()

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
                if self.is_unfinished:
                    self._submit(trio.current_time())
        except Exception as error:
            self._fail(error)
        except trio.Cancelled:
            self._fail(trio.ClosedResourceError("this node was closed"))
            raise

    def _submit(self, now: float) -> None:
        options = self._options
        route = self._route = self._caller.route(options.node)
        route.acquire()
        submitter = self._submitter = route.submitter(self._definition)

        job = self._job = submitter.create_job(self, None, self._request, options.policy)
        if (call := self._call) is None:
            job.shape = (0,)
        else:
            job.shape, job.address = call.shape, call.address
            job.is_retry = call.is_retry
            job.may_join_convoy = options.allows_convoy
            job.result_layout = self._definition.signature.result_layout
        job.deadline = self._started_at + options.timeout * (1 - TIMEOUT_MARGIN)
        if options.start_timeout < options.timeout:
            self._add_timer(options.start_timeout, self._shed)
        # The reader of a stream enforces the timeout itself, because reading can outlast the job.
        if options.timeout < math.inf and not self._definition.signature.is_stream:
            self._add_timer(options.timeout, self._time_out)
        submitter.submit(job, now)

    def _add_timer(self, seconds: float, function: Callable[[], None]) -> None:
        self._timers.append(self._submitter.timers.add(self._started_at + seconds, function))

    def _shed(self) -> None:
        error = self._caller.directory.overloaded_error(self._definition, self._options)
        self.withdraw(self.add_cause(error))

    def _time_out(self) -> None:
        error = self._caller.directory.timeout_error(self._definition, self._options)
        self._fail(self.add_cause(error))

    def add_cause(self, error: Exception) -> Exception:
        """Return a timeout of this job, which now says why, if the job has waited for its key."""
        if self._job is None:
            return error
        return self._caller.add_cause(error, self._definition, self._job, self._started_at)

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
