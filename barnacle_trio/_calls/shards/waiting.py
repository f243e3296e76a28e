"""Watches the jobs of one function that wait for their keys, and says why they do."""

from dataclasses import dataclass
from typing import Any

from barnacle_trio._beam.processes.groups import Groups
from barnacle_trio._calls.jobs.queue_items import JobRequest
from barnacle_trio._calls.jobs.sessions import SubmitterSession
from barnacle_trio._conversion.api import ConversionError
from .blocks import ENTRY_TIMEOUT
from .circles import Circles
from .holders import LOOSE
from .owner import ShardOwner
from .protocol import MAX_CAUSE_CHARS, WAITING
from .tickets import Ticket

# The bounds, in seconds, of the time between two checks of a job. It doubles with each. The first
# is short, so that a caller with a short timeout learns the cause.
MIN_CHECK_INTERVAL = 0.1
MAX_CHECK_INTERVAL = 1.0


@dataclass(slots=True)
class _Waiter:
    ticket: Ticket
    arrived_at: float
    holder: bytes | None = None  # The token that had its key at the last check.
    reported: str | None = None  # The cause that its caller knows.


class WaitingJobs:
    """The jobs whose tickets are not admitted yet. ``label`` is the function's name."""

    def __init__(self, label: str, owner: ShardOwner, groups: Groups) -> None:
        self._label = label
        self._owner = owner
        self._circles = Circles(groups)
        self._waiters: dict[JobRequest, _Waiter] = {}

    def __len__(self) -> int:
        return len(self._waiters)

    def longest_wait(self, now: float) -> float:
        waits = (now - w.arrived_at + request.waited for request, w in self._waiters.items())
        return max(waits, default=0.0)

    def add(self, request: JobRequest, ticket: Ticket, now: float) -> None:
        self._waiters[request] = _Waiter(ticket, now)

    def remove(self, request: JobRequest, *, has_key: bool = False) -> None:
        if (waiter := self._waiters.pop(request, None)) is not None:
            self._circles.withdraw(request)
            if has_key and waiter.reported is not None:
                request.sender.send((WAITING, request.key, None))

    def next_check(self, request: JobRequest, now: float) -> float:
        """Return when to check on a job. That is no later than just before its caller gives up."""
        waited = now - self._waiters[request].arrived_at + request.waited
        due = now + min(max(waited, MIN_CHECK_INTERVAL), MAX_CHECK_INTERVAL)
        if request.deadline is not None and now < request.deadline:
            return min(due, request.deadline)
        return due

    def report(self, request: JobRequest, now: float, *, tells_caller: bool) -> None:
        """Record why a job waits. Only Python callers that know the shards can be told."""
        waiter = self._waiters[request]
        since = waiter.arrived_at - request.waited
        cause = self._owner.record_wait(self._label, waiter.ticket.key, since)
        if tells_caller and cause != waiter.reported:
            waiter.reported = cause
            session: SubmitterSession = request.sender
            session.send((WAITING, request.key, cause[:MAX_CAUSE_CHARS]))

    def record_line(self, term: Any, since: float) -> None:
        """Record that calls for a key wait at their caller, behind one of its earlier calls."""
        try:
            key = self._owner.shards._keys.load(term)
        except ConversionError:  # The caller may have another type of keys.
            return
        self._owner.record_wait(self._label, key, since)

    def closes_circle(self, request: JobRequest, now: float) -> bool:
        """Return whether a job must fail, because its key's holder waits for the job's caller."""
        waiter = self._waiters[request]
        holder = self._owner.holder_of(waiter.ticket)
        previous, waiter.holder = waiter.holder, None if holder is None else holder.token
        if holder is None or holder.token != previous:  # The key's queue is moving.
            self._circles.withdraw(request)
            return False

        # A holder can also wait for a task in ways that do not show, such as through an event.
        counts_loose = now >= waiter.arrived_at + ENTRY_TIMEOUT
        callers = [
            token.removeprefix(LOOSE)
            for token in waiter.ticket.callers
            if counts_loose or not token.startswith(LOOSE)
        ]
        return bool(callers) and self._circles.must_fail(request, callers, holder.token, now)
