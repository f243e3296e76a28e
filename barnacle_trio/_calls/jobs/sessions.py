"""A worker's side of the job protocol: one session for each submitter."""

import logging
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, Protocol

import trio

from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.processes.inbox import Down
from barnacle_trio._beam.processes.signals import SYSTEM_LIMIT
from barnacle_trio._execution.failure import DETAILS_LIMITS, Failure
from barnacle_trio.etf import Atom, DecodeError, EncodeError, Limits, Pid, encode
from barnacle_trio.etf._encode import encode_bare
from barnacle_trio.etf._speed import Layout
from barnacle_trio.etf._terms import Encoded
from . import protocol
from .endpoint import Endpoint, node_of
from .protocol import LOST, BacklogReport, Level
from .queue_items import Grant, JobRequest, Lane, Reservation
from .scheduler import Scheduler

logger = logging.getLogger("barnacle_trio.messages")

MAX_SESSIONS = 50_000
# New jobs fail while this many jobs are waiting for nested jobs. Queueing them could deadlock.
HARD_SUSPENDED_LIMIT = 10_000

_NO_METADATA: dict[Atom, Any] = {}
_OUT_OF_MEMORY: dict[Atom, Any] = {protocol.OUT_OF_MEMORY: True}


class ServedDeclaration(Protocol):
    """The worker's version of a remote function. ``term`` is what is sent to submitters."""

    @property
    def term(self) -> Any: ...

    @property
    def layout(self) -> Layout:
        """For `decode_payload`, if a job's argument needs no adapter."""

    def adapter_for(self, caller_term: Any) -> Callable[[Any], Any] | None:
        """Return a function that adapts a job's argument from the caller's version to this one.

        ``caller_term`` is the declaration that the caller has sent. Return None if its arguments
        need no change.
        """


class Sessions:
    """Keeps a `SubmitterSession` for each submitter that talks to one worker.

    ``cancel`` stops a job, whether it is queued or running. ``on_backlog`` is called with each
    report that a submitter sends about its waiting jobs, and ``on_timeouts`` with the number of
    them that have timed out.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        scheduler: Scheduler,
        limits: Limits,
        cancel: Callable[[JobRequest], None],
        declaration: ServedDeclaration | None,
        on_backlog: Callable[[Pid, BacklogReport, int, float], None] | None,
        on_timeouts: Callable[[int], None] | None,
    ) -> None:
        self.on_backlog = on_backlog
        self.on_timeouts = on_timeouts
        # Gets the commands that this module does not know.
        self.on_command: Callable[[SubmitterSession, tuple[Any, ...]], None] | None = None
        self.declaration = declaration
        self.endpoint = endpoint
        self.scheduler = scheduler
        self.limits = limits
        self.cancel = cancel
        self.log = RateLimitedLogger(logger)
        self.with_results: dict[SubmitterSession, None] = {}
        self.with_delayed_results: dict[SubmitterSession, None] = {}
        self._by_pid: dict[Pid, SubmitterSession] = {}

    def __iter__(self) -> Iterator[SubmitterSession]:
        return iter(self._by_pid.values())

    def handle_command(self, sender: Pid, command: tuple[Any, ...], now: float) -> None:
        """Handle a message from a submitter. All are ignored until it has sent ``open``."""
        session = self._by_pid.get(sender)
        match command:
            case (protocol.OPEN, dict(options)):
                if session is not None:
                    self._close(session)
                self._open(sender, options, now)
            case _ if session is not None:
                session.handle_command(command, now)

    def handle_down(self, down: Down) -> None:
        """Close the session of a submitter that has ended or disconnected."""
        session = self._by_pid.get(down.item)
        if session is not None and session.monitor == down.ref:
            if down.reason is SYSTEM_LIMIT:  # The submitter lives, but cannot be monitored.
                session.send((protocol.CLOSED, down.reason))
            self._close(session)

    def send_results(self) -> None:
        """Send the results that the sessions have buffered."""
        for session in self.with_results:
            session.send_results()
        self.with_results.clear()

    def send_delayed_results(self) -> None:
        """Send the results with `JobRequest.may_delay_result`, unless others have taken them."""
        for session in self.with_delayed_results:
            session.send_results()
        self.with_delayed_results.clear()

    def _open(self, pid: Pid, options: dict[Any, Any], now: float) -> None:
        node = node_of(pid)
        if node is None:
            return
        if len(self._by_pid) >= MAX_SESSIONS:
            self.endpoint.send(pid, node, (protocol.CLOSED, SYSTEM_LIMIT))
            return

        session = SubmitterSession(self, pid, node, options, now)
        self._by_pid[pid] = session
        if self.scheduler.is_closing(session.reservation.lane):
            session.announce_closing()

    def _close(self, session: SubmitterSession) -> None:
        del self._by_pid[session.pid]
        self.with_results.pop(session, None)
        self.with_delayed_results.pop(session, None)
        self.endpoint.demonitor(session.monitor)
        self.scheduler.close(session.reservation)

        for request in tuple(session.requests.values()):  # Cancelling one may give others back.
            self.cancel(request)
        session.requests.clear()


class SubmitterSession:
    """A worker's state for one submitter. It is the `Sender` of the submitter's jobs."""

    def __init__(
        self, sessions: Sessions, pid: Pid, node: NodeName, options: dict[Any, Any], now: float
    ) -> None:
        self._sessions = sessions
        self._scheduler = sessions.scheduler
        self._limits = sessions.limits
        self.pid = pid
        self.node = node
        self.monitor = sessions.endpoint.monitor(pid, node)
        self.requests: dict[int, JobRequest] = {}

        level = options.get(protocol.LEVEL)
        is_pinned = options.get(protocol.PINNED) is True
        lane = Lane(node, Level(level) if level in tuple(Level) else Level.TOP, is_pinned)
        self.reservation = Reservation(lane, self)
        self.reservation.deadline = protocol.deadline(options.get(protocol.TIME_LEFT), now)
        # The default for the session's jobs. Elixir and Gleam state none without a timeout.
        self._deadline = self.reservation.deadline if protocol.TIME_LEFT in options else None

        max_bytes = options.get(protocol.MAX_BYTES)
        self._max_result_bytes = max_bytes if type(max_bytes) is int else self._limits.max_bytes
        self._accepts_split = options.get(protocol.SPLIT) is True
        self._results: list[tuple[Any, ...]] = []  # Not sent yet.
        self._result_bytes = 0

        self.reserved_at = now  # Since when the reservation has waited for its next grant.
        abandoned = options.get(protocol.ABANDONED)
        self._abandoned = protocol.bounded(abandoned) if type(abandoned) is int else 0

        # Only a submitter with this option understands ``opened``, and the long form of ``grant``.
        self._has_declared = protocol.DECLARATION in options
        self._adapt: Callable[[Any], Any] | None = None
        self._layout: Layout = None
        if self._has_declared:
            self._exchange_declarations(sessions.declaration, options[protocol.DECLARATION])

    def _exchange_declarations(self, own: ServedDeclaration | None, caller_term: Any) -> None:
        if own is not None:
            self._adapt = own.adapter_for(caller_term)
            self._layout = own.layout if self._adapt is None else None
        term = None if own is None else own.term
        self.send((protocol.OPENED, term, self._scheduler.capacity, {protocol.SPLIT: True}))

    def handle_command(self, command: tuple[Any, ...], now: float) -> None:
        match command:
            case (protocol.RUN, int() | None as grant, list(entries), int(demand)):
                self._handle_run(grant, entries, now)
                self.reserved_at = now
                self._scheduler.reserve(self.reservation, demand)
            case (protocol.RESERVE, int(demand)):
                if not self.reservation.demand:
                    self.reserved_at = now
                self._scheduler.reserve(self.reservation, demand)
            case (protocol.AHEAD, bool(is_wanted)):
                self._scheduler.set_pipelining(self.reservation, is_wanted=is_wanted)
            case (protocol.CANCEL, int(key)) if key in self.requests:
                self._sessions.cancel(self.requests.pop(key))
            case (protocol.BACKLOG, *_) if report := BacklogReport.from_command(command, now):
                self._scheduler.set_deadline(self.reservation, report.deadline)
                if self._sessions.on_backlog is not None:
                    abandoned = max(0, report.abandoned - self._abandoned)
                    self._sessions.on_backlog(self.pid, report, abandoned, now)
                self._abandoned = report.abandoned
            case (protocol.TIMEOUTS, int(count)) if self._sessions.on_timeouts is not None:
                self._sessions.on_timeouts(protocol.bounded(count))
            case _ if self._sessions.on_command is not None:
                self._sessions.on_command(self, command)

    def _handle_run(self, grant: int | None, entries: list[Any], now: float) -> None:
        if grant is None:
            self._scheduler.offer(self._accept_all(entries, now), now)
            return

        started_at = trio.current_time()
        requests = self._accept_all(entries, now)
        decode_seconds = trio.current_time() - started_at
        self._scheduler.answer(self.reservation, grant, requests, now, decode_seconds)

    def _accept_all(self, entries: list[Any], now: float) -> list[JobRequest]:
        return [request for entry in entries if (request := self._accept(entry, now))]

    def _accept(self, entry: Any, now: float) -> JobRequest | None:
        """Decode one job of a ``run`` message, and register it in this session.

        Return None if the entry is malformed, or if a limit was exceeded. In the second case, the
        submitter is told that the job was lost.
        """
        if type(entry) is not tuple or len(entry) != 3:
            return None
        key, payload, metadata = entry
        size = protocol.packed_size(payload)
        if type(key) is not int or size is None or key in self.requests:
            return None

        if self._scheduler.suspended_turns >= HARD_SUSPENDED_LIMIT:
            self._add_result(key, LOST, encode(SYSTEM_LIMIT))
            return None

        try:
            argument = protocol.decode_payload(payload, self._limits, self._layout)
        except DecodeError:  # Another worker may have higher limits.
            self._add_result(key, LOST, encode(SYSTEM_LIMIT))
            return None
        except MemoryError:
            self._add_result(key, LOST, encode(SYSTEM_LIMIT), metadata=_OUT_OF_MEMORY)
            # A leaking worker must end, so that it is restarted. Otherwise it would look healthy,
            # and keep failing jobs. But a job that is sent again must not end every worker in turn.
            is_retry = type(metadata) is dict and metadata.get(protocol.ALONE) is True
            if not is_retry:
                raise
            self._sessions.log.warning(
                "[%s] refused a request of %d bytes, for lack of memory", self.node, size
            )
            return None

        if self._adapt is not None:
            argument = self._adapt(argument)

        request = JobRequest(self.reservation.lane, self, key, argument, size, self._deadline)
        if metadata and type(metadata) is dict:
            request.alone = metadata.get(protocol.ALONE) is True
            # Version 3.0.0 marks a retry only as alone. A newer redirected job has `waited` too.
            is_older_retry = request.alone and protocol.WAITED not in metadata
            request.is_repeated = is_older_retry or metadata.get(protocol.REPEATED) is True
            if request.alone and type(waited := metadata.get(protocol.WAITED)) is int:
                request.waited = protocol.seconds(waited)
            match metadata.get(protocol.CONVOY):
                case (int(), int()) as place:
                    request.place = place
            if protocol.TIME_LEFT in metadata:
                request.deadline = protocol.deadline(metadata[protocol.TIME_LEFT], now)
        # A function that is short, or blocks the event loop, ends before its cancellation arrives.
        if request.deadline is not None and request.deadline <= now:
            self._scheduler.record_timeout(now)
        self.requests[key] = request
        return request

    # -- events for the submitter -----------------------------------------------------------------

    def finish(
        self, request: JobRequest, status: Atom, payload: protocol.Payload, failure: Failure | None
    ) -> None:
        del self.requests[request.key]
        self._add_result(request.key, status, payload, failure, may_delay=request.may_delay_result)

    def give_back(self, requests: list[JobRequest]) -> None:
        for request in requests:
            del self.requests[request.key]
        self.send((protocol.RETURNED, [request.key for request in requests]))

    def send_grant(self, grant: Grant, target_bytes: int) -> None:
        max_bytes = self._limits.max_bytes
        tag = protocol.ADVANCE if grant.is_advance else protocol.GRANT
        event = (tag, grant.number, grant.max_jobs, target_bytes, max_bytes)
        if self._has_declared:
            self.send((*event, math.ceil(1000 * self._scheduler.min_time_left)))
        else:
            self.send(event)

    def announce_closing(self) -> None:
        """Tell the submitter that this worker accepts no more jobs, and which of its jobs it has.

        The submitter sends all its other jobs elsewhere. So the buffered results go first, or
        their finished jobs would run again.
        """
        self.send_results()
        self.send((protocol.CLOSING, list(self.requests)))

    def send_results(self) -> None:
        if not self._results:
            return
        capacity = self._scheduler.capacity_for(self.reservation)
        self.send((protocol.RESULTS, self._results, capacity))
        self._results = []
        self._result_bytes = 0

    def send(self, event: tuple[Any, ...]) -> None:
        try:
            self._sessions.endpoint.send(self.pid, self.node, event)
        except EncodeError as error:  # The submitter has chosen very large integers as job IDs.
            logger.debug("[%s] cannot send job results: %s", self.node, error)

    def _add_result(
        self,
        key: int,
        status: Atom,
        payload: protocol.Payload,
        failure: Failure | None = None,
        metadata: dict[Atom, Any] = _NO_METADATA,
        *,
        may_delay: bool = False,
    ) -> None:
        if len(payload) > self._max_result_bytes:
            status = protocol.TOO_LARGE
            payload = encode(len(payload))

        size = len(payload) + protocol.ENTRY_BYTES
        if failure is not None:
            max_bytes = min(self._max_result_bytes, self._limits.max_bytes) - size
            details = _encode_details(failure, max_bytes)
            if details is not None:
                metadata = {protocol.FAILURE: Encoded(details)}
                size += len(details)

        if self._result_bytes + size > protocol.SHARED_MESSAGE_BYTES:
            self.send_results()

        packed = protocol.pack_payload(payload, may_split=self._accepts_split)
        self._results.append((key, status, packed, metadata))
        self._result_bytes += size
        if may_delay:
            self._sessions.with_delayed_results[self] = None
        else:
            self._sessions.with_results[self] = None


def _encode_details(failure: Failure, max_bytes: int) -> bytes | None:
    """Encode the traceback of a failure. Return None if the submitter could not receive it."""
    if max_bytes <= 0:
        return None
    try:
        limits = replace(DETAILS_LIMITS, max_bytes=max_bytes)
        return bytes(encode_bare(failure.to_term(), limits=limits))
    except EncodeError:
        return None
