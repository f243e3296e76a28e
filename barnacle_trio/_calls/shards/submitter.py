"""The process that sends the calls of a function with ``shards``. It extends that of jobs."""

import logging
import math
from functools import partial
from typing import Any

import trio

from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._calls.jobs import protocol
from barnacle_trio._calls.jobs.bulk import MAX_OPEN_JOBS
from barnacle_trio._calls.jobs.job import Overloaded
from barnacle_trio._calls.jobs.pending import PendingJob, WorkerLink
from barnacle_trio._calls.jobs.protocol import Level
from barnacle_trio._calls.jobs.submitter import Submitter
from barnacle_trio.etf import DecodeError, Pid
from barnacle_trio.etf._terms import Encoded
from .dispatcher import KeyedDispatcher
from .followers import form_convoys
from .protocol import (
    DEADLOCK,
    DEADLOCK_MESSAGE,
    LINE,
    MAX_NAMED_WORKERS,
    MOVED,
    WAITING,
    WITHDRAW,
    WITHDRAW_IF_BUSY,
    WORKERS,
    Redirect,
    keyed_group,
    read_cause,
)
from .routes import Routes

logger = logging.getLogger("barnacle_trio.messages")

# While calls flow, the list of workers is repeated after this many seconds, because a connection
# between two of them may have been lost.
WORKERS_INTERVAL = 5.0
STALL_LOG_INTERVAL = 60.0


class KeyedSubmitter(Submitter):
    """Sends each job to the owner of its key. ``label`` is the function's name, for logs."""

    dispatcher_class = KeyedDispatcher
    _dispatcher: KeyedDispatcher

    def __init__(
        self,
        name: str,
        level: Level,
        *,
        routes: Routes,
        label: str,
        is_stream: bool,
        **options: Any,
    ) -> None:
        super().__init__(name, level, **options)
        self._is_pinned = True  # A cordoned worker may still hold a key.
        self._view = routes.view
        self._label = label
        self._stall_log = RateLimitedLogger(logger, interval=STALL_LOG_INTERVAL)
        # For each worker: the view of which it was last told, and when to tell it again.
        self._told: dict[Pid, tuple[object, float]] = {}

        self._dispatcher.routes = routes
        # A nested call must not wait behind a top-level one, which may wait for its caller's slot.
        self._dispatcher.line_group = None if is_stream else level
        group = keyed_group(name, routes.shards_name)
        self._dispatcher.find_keyed_workers = partial(self._scope.counts, group)
        self._dispatcher.wake = self._wake
        self._dispatcher.report_stall = self._report_stall
        self._dispatcher.report_line = self._report_line
        self.on_event = self._handle_keyed_event

    @property
    def capacity(self) -> int:
        # The calls for a slow key must not keep `run_many` from reading those for other keys.
        return MAX_OPEN_JOBS if self._dispatcher.roster.capacity else 0

    def shed(self, job: PendingJob, error: Exception) -> None:
        super().shed(job, error)
        if job.worker is not None and not job.losses:  # It may be waiting there for its key.
            # A lane is a block of `run_many`, whose own calls may be what occupies the slots.
            tag = WITHDRAW if job.lane is None else WITHDRAW_IF_BUSY
            self._send(job.worker, (tag, job.attempt))

    def send_jobs(self, worker: WorkerLink, grant: int | None, jobs: list[PendingJob]) -> None:
        view, until = self._told.get(worker.pid, (None, -math.inf))
        if jobs and (view is not self._view.workers or jobs[0].sent_at >= until):
            self._send_workers(worker)
            self._told[worker.pid] = (self._view.workers, jobs[0].sent_at + WORKERS_INTERVAL)
        followers = form_convoys(self._dispatcher.routes.leaders(jobs), worker.node)
        Submitter.send_jobs(self, worker, grant, jobs)
        for (dispatcher, its_worker), its_jobs in followers.items():
            dispatcher.send_followers(its_worker, its_jobs)

    def forget_worker(self, worker: WorkerLink) -> None:
        super().forget_worker(worker)
        self._told.pop(worker.pid, None)

    def _send_workers(self, worker: WorkerLink) -> None:
        nodes = {*self._view.workers, *self._dispatcher.servers()}
        self._send(worker, (WORKERS, sorted(map(str, nodes))[:MAX_NAMED_WORKERS]))

    def _handle_result(self, worker: WorkerLink, result: Any, now: float) -> Any:
        if type(result) is not tuple or MOVED not in result:
            return Submitter._handle_result(self, worker, result, now)

        match result:
            case (int(attempt), _moved, bytes(payload), _metadata):
                try:
                    term = protocol.decode_payload(payload, self._limits)
                except DecodeError:
                    term = None
                if term is DEADLOCK:
                    error = Overloaded(DEADLOCK_MESSAGE.format(self._label))
                    self._dispatcher.refused(worker, attempt, error)
                else:
                    self._dispatcher.moved(worker, attempt, Redirect.from_term(term), now)
        return None

    def _handle_keyed_event(self, worker: WorkerLink, event: tuple[Any, ...], now: float) -> None:
        match event:
            case (tag, int(attempt), cause) if tag is WAITING:
                self._dispatcher.waiting(worker, attempt, read_cause(cause), now)
            case (protocol.CONVOY, int(count)):
                worker.max_followers = protocol.bounded(count)

    def _report_line(self, worker: WorkerLink, job: PendingJob) -> None:
        waited = protocol.milliseconds(trio.current_time() - job.queued_at)
        self._send(worker, (LINE, Encoded(job.address.key), waited))

    def _wake(self) -> None:
        self._endpoint.wake()  # The endpoint is replaced after an exit signal.

    def _report_stall(self, cause: str) -> None:
        self._stall_log.warning("a call of %s() is waiting: %s", self._label, cause)
