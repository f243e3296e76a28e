"""Gets a remote generator started, by submitting a job that names the reader."""

from contextlib import ExitStack
from contextvars import copy_context
from math import inf
from typing import Any

import outcome
import trio

from barnacle_trio._base.errors import ProcessDown, RemoteError, copy_exception
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.processes.inbox import MAX_MAILBOX, Down
from barnacle_trio._beam.processes.links import NOCONNECTION
from barnacle_trio._beam.processes.mailbox import Mailbox
from barnacle_trio._beam.processes.messaging import SHUTDOWN
from barnacle_trio._beam.processes.signals import locate
from barnacle_trio._calls.jobs.dispatcher import drain_ended
from barnacle_trio._calls.jobs.job import Job
from barnacle_trio._calls.jobs.slots import current_job
from barnacle_trio._calls.streams.protocol import CANCELLED, ERROR, GROUP_SCOPE, STARTED
from barnacle_trio._calls.streams.reader import StreamReader, flow_options
from barnacle_trio.etf import Atom, Pid
from .call import Call, CallJob
from .directory import NOPROC, group_of
from .function import CallOptions
from .protocol import READER

# Seconds for which a stream that its worker has cancelled waits for its job, which says why.
JOB_END_TIMEOUT = 1.0


class StreamAttempt:
    """One attempt to start a remote generator, by submitting a job. A retry needs a new attempt.

    No task waits for the job. So the generator starts even if nobody is reading yet, and if the
    reader is itself a job, it does not give up its slot.
    """

    def __init__(self, call: Call, options: CallOptions) -> None:
        self.reader: StreamReader | None = None  # Set once a server has the stream.
        self.was_refused = False  # If so, the generator never started, and a retry is safe.

        self._call = call
        self._caller = call.caller
        self._host = call.caller.host
        self._definition = call.definition
        self._options = options

        self._job: CallJob | None = None
        self._error: Exception | None = None
        self._job_error: Exception | None = None
        self._job_ended = trio.Event()
        self._has_timed_out = False
        self._is_settled = trio.Event()  # Set when there is a reader or an error.
        self._until_settled = trio.CancelScope()

        self._resources = ExitStack()
        self._ref = self._host.processes.identifiers.make_reference()
        self._inbox = self._resources.enter_context(
            self._host.messaging.open_inbox(None, max_length=MAX_MAILBOX)
        )
        self._mailbox = Mailbox(self._host.processes, self._inbox, self._host.groups)
        self._inbox.add_waiter(self._on_started, self._is_start)

    @trio.lowlevel.enable_ki_protection
    async def submit(self, deadline: float) -> None:
        """Submit the job. At ``deadline``, it is cancelled and the stream fails with a timeout."""
        if deadline < inf:
            scope = trio.CancelScope()
            self._resources.callback(scope.cancel, "the stream was closed")
            name = f"timeout of the stream {self._definition.name}"
            self._host.nursery.start_soon(self._time_out_at, deadline, scope, name=name)

        reader = (self._inbox.pid, self._ref, *flow_options(self._caller.limits))
        request = {**self._call.request, READER: reader}
        self._job = CallJob(self._caller, self._definition, self._options, request, self._call)
        context = copy_context()
        context.run(current_job.set, None)
        context.run(self._job.start, self._on_job_done)
        await trio.lowlevel.cancel_shielded_checkpoint()

    @trio.lowlevel.enable_ki_protection  # An interrupt inside `Event.wait` would corrupt Trio.
    async def wait_for_worker(self) -> None:
        """Wait until some worker serves the function, even if it has no free slot.

        With a ``start_timeout``, wait for the slot too, so that a web application learns of an
        overload before it begins its response.
        """
        if self._options.start_timeout < inf:
            await self._is_settled.wait()
        elif not self._has_server():
            with self._until_settled:
                changes = self._host.groups.scope(GROUP_SCOPE).changes(group_of(self._definition))
                while not self._has_server():
                    await anext(changes)

        # Errors from a worker are left to the first read, which may retry.
        if self._error is not None and type(self._error) not in (ProcessDown, RemoteError):
            raise self._error

    @trio.lowlevel.enable_ki_protection  # An interrupt inside `Event.wait` would corrupt Trio.
    async def wait_for_reader(self) -> StreamReader:
        """Wait until the stream has started, and return its reader, or raise the job's error."""
        await self._is_settled.wait()
        if self.reader is None:
            raise self._error or trio.ClosedResourceError("the stream was closed")
        return self.reader

    async def add_cause(self, error: ProcessDown) -> None:
        """If the worker has cancelled a stream by key, make the reader's error say why."""
        if error.reason is CANCELLED and self._definition.shards is not None:
            # The reader has ended, so a cancellation must not lose its error.
            with trio.move_on_after(JOB_END_TIMEOUT, shield=True):
                await self._job_ended.wait()
            if isinstance(cause := self._job_error, ProcessDown) and cause._message is not None:
                error.reason, error._message, error.args = cause.reason, cause._message, cause.args

    def time_out(self) -> None:
        """Make the stream fail with a timeout, after the messages that have arrived so far."""
        if not self._has_timed_out:
            self._has_timed_out = True
            error = self._caller.directory.timeout_error(self._definition, self._call.options)
            if self.reader is not None:
                self.reader.interrupt(error)
            elif self._error is None:
                self._error = error if self._job is None else self._job.add_cause(error)
            self._settle()

    def close(self) -> None:
        """Cancel the job if it is still waiting, or stop the generator if it has started."""
        self._resources.close()
        if self.reader is not None:
            self.reader.close()
            # The job's own result comes later, or never if the reader leaves early.
            if self._job is not None and self.reader.has_output and not self._has_timed_out:
                self._job.cancel_with_result(self.reader.failure)
        self._end_job()
        self._error = self._job_error = None  # Once raised, it forms a cycle with this object.
        self._settle()

    def _settle(self) -> None:
        self._is_settled.set()
        self._until_settled.cancel("the stream has started or failed")

    def _has_server(self) -> bool:
        return bool(self._caller.directory.servers(group_of(self._definition), self._options.node))

    def _end_job(self) -> None:
        if self._job is not None:
            self._job.cancel()
            self._job = None  # It holds the request.
        self._job_ended.set()

    def _on_job_done(self, job: Job) -> None:
        self._job = None
        self._job_error = job._error
        self._job_ended.set()
        if self.reader is None:  # Otherwise, the server reports how the stream ends.
            self._error = self._explain_unstarted(job)
        self._settle()

    async def _time_out_at(self, deadline: float, scope: trio.CancelScope) -> None:
        """Enforce the timeout, also while nobody reads. The items can outlast the job."""
        with scope:
            await trio.sleep_until(deadline)
            if not self._inbox.ended:
                self.time_out()  # First, because the job knows what it has waited for.
            self._end_job()

    def _is_start(self, message: Any) -> bool:
        match message:
            case (self._ref, (tag, Pid() as server)) if tag is STARTED:
                return self._caller.is_connected(server.node.name)
        return False

    def _on_started(self, message: outcome.Outcome[Any]) -> None:
        # A task would be too late: if the connection were replaced before the monitor exists, the
        # reader would wait for a server that has forgotten it.
        if isinstance(message, outcome.Error) or self._is_settled.is_set():
            return

        def on_down(reason: Any) -> None:
            if reason is NOCONNECTION and connection is not None and connection.peer_is_draining:
                reason = drain_ended(server.node.name)
            # To users, ``noproc`` would mean that the generator has not run.
            down = Down(self._ref, server, SHUTDOWN if reason is NOPROC else reason)
            self._inbox.deliver_event(down)

        _ref, (_started, server) = message.unwrap()
        connection = self._host.peers.get(NodeName(server.node.name))
        monitors = self._host.processes.monitors
        monitors.add(self._ref, *locate(server), self._inbox.pid, on_down)
        self._resources.callback(monitors.demonitor, self._ref)

        self.reader = self._host.create_stream_reader(self._mailbox, server, self._ref)
        self.reader.is_remote_function = True
        self._settle()

    def _explain_unstarted(self, job: Job) -> Exception:
        """Return the error for a job that finished without starting the generator."""
        if job._error is not None:
            return copy_exception(job._error)
        match job.result:
            case (Atom("error"), Atom("noproc")):
                self.was_refused = True
                return ProcessDown(NOPROC, "the process of the stream")
            case (Atom("error"), reason):
                return RemoteError(ERROR.name, reason, node=job.node)
            case other:
                return RemoteError(ERROR.name, (Atom("bad_return_value"), other), node=job.node)
