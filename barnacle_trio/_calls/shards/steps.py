"""A worker whose calls have work to do before and after their function, such as loading and saving.

During these steps, a call has its key, but no slot. The first can be given up like any wait. The
last cannot: the function has run, so the job must never go back to its caller as unstarted, and the
key's next call must not start.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple, Protocol

import trio

from barnacle_trio._calls.jobs.protocol import OK, Payload
from barnacle_trio._calls.jobs.queue_items import JobRequest
from barnacle_trio._execution.executor import CANCELLED
from barnacle_trio._execution.failure import Failure
from barnacle_trio._execution.running import RunningCall
from barnacle_trio.etf import Atom
from .forwarding import describe_loss
from .holders import TRANSACTION, Holder, new_tokens
from .protocol import MAX_CAUSE_CHARS, WAITING, Redirect
from .waiting import MIN_CHECK_INTERVAL
from .worker import JobTicket, KeyedFunction, KeyedWorker


class Lost(NamedTuple):
    """The outcome of a call whose caller gets `ProcessDown` with this reason."""

    reason: Any


class Uncounted(NamedTuple):
    """The encoded result of a call that had nothing to do, which is no success of its function."""

    result: bytes


class Next(Enum):
    RUN = auto()  # The function must run now.
    AGAIN = auto()  # The caller must send the call again.


type Outcome = Payload | Failure | Lost | Uncounted | Next
type OnOutcome = Callable[[Outcome], None]  # It is called from another task, and must not raise.


class Steps(Protocol):
    """The work around one call. It uses callbacks, since a task for each call would be too slow.

    Most calls need no wait in one of the two steps, so each can also say that it is done already.
    """

    @property
    def delay(self) -> str | None:
        """See `Ticket.delay`."""

    @property
    def has_unreadable_state(self) -> bool:
        """Whether the function has met a state that it cannot convert."""

    def begin(self, on_outcome: OnOutcome) -> bool:
        """Return True if the function may run now. Otherwise, ``on_outcome`` is called later."""

    def seal(self) -> None:
        """Check the work of a function that has returned, in its thread, or fail the call."""

    def end(self, result: Payload | Failure, on_outcome: OnOutcome) -> bool:
        """Return True if the result stands. Otherwise, ``on_outcome`` is called later."""


# Takes a request, its holder, and the tokens of its callers. An error fails the call.
type CreateSteps = Callable[[dict[Any, Any], Holder, Sequence[bytes]], Steps]


class _SteppedTicket(JobTicket):
    __slots__ = ()

    worker: SteppedWorker

    @property
    def delay(self) -> str | None:
        steps: Steps | None = self.holder.steps
        return None if steps is None else steps.delay

    def on_admit(self) -> None:
        if self.holder.steps.begin(self._on_begun):
            super().on_admit()

    def _on_begun(self, outcome: Outcome) -> None:
        if outcome is Next.RUN:
            super().on_admit()
        else:
            self.worker.defer(self, partial(self.worker.skip_function, outcome))


@dataclass(slots=True)
class _Ending:
    """A call whose function has ended."""

    call: RunningCall
    since: float
    reported: str | None = None  # The cause that its caller knows.


class SteppedWorker(KeyedWorker):
    """Runs each job between its `Steps`."""

    ticket_class = _SteppedTicket

    def __init__(self, create_steps: CreateSteps, function: KeyedFunction, *args: Any) -> None:
        super().__init__(function, *args)
        self._create_steps = create_steps
        self._tokens = new_tokens(TRANSACTION)
        self._endings: dict[JobRequest, _Ending] = {}  # The oldest comes first.
        self._has_timer = False

    def _create_ticket(self, request: JobRequest) -> JobTicket:
        ticket = super()._create_ticket(request)
        ticket.holder.steps = self._create_steps(request.argument, ticket.holder, ticket.callers)
        return ticket

    def _release(self, request: JobRequest) -> None:
        if (ticket := self._tickets.get(request)) is not None:
            ticket.holder.steps = None
        super()._release(request)

    def skip_function(self, outcome: Outcome, ticket: JobTicket) -> None:
        if type(outcome) is Uncounted:
            ticket.request.sender.finish(ticket.request, OK, outcome.result, None)
            self._release(ticket.request)
            return

        call = RunningCall(self.name)
        call.started_at = now = trio.current_time()
        self._conclude(ticket.request, outcome, call, now)

    # -- the last step ----------------------------------------------------------------------------

    def job_ended(self, request: JobRequest, result: Any, call: RunningCall, now: float) -> None:
        ticket = self._tickets.get(request)
        if ticket is None or result is CANCELLED or call.cancelled_at is not None:
            # A function can return despite its cancellation. Its result is then not valid.
            super().job_ended(request, CANCELLED, call, now)
        elif ticket.holder.steps.end(result, partial(self._on_ended, request)):
            super().job_ended(request, result, call, now)
        else:
            self._abandoned.discard(ticket)
            self._endings[request] = _Ending(call, now)
            self._watch_endings(now)

    def _on_ended(self, request: JobRequest, outcome: Outcome) -> None:
        if (ending := self._endings.pop(request, None)) is not None:
            self._conclude(request, outcome, ending.call, ending.since)
            self.wake()

    def _conclude(
        self, request: JobRequest, outcome: Outcome, call: RunningCall, at: float
    ) -> None:
        request.turn = None  # It has ended, and no longer has its requests.
        if outcome is Next.AGAIN and not request.is_cancelled:
            self._send_back(self._tickets[request], Redirect(None, None))
            return

        if type(outcome) is Lost and not request.is_cancelled:
            request.sender.finish(request, *describe_loss(request, outcome.reason))
            request.is_cancelled = True  # So it gets no second answer.
        is_void = outcome is Next.AGAIN or type(outcome) is Lost
        super().job_ended(request, CANCELLED if is_void else outcome, call, at)

    def _watch_endings(self, now: float) -> None:
        if self._endings and not self._has_timer:
            self._has_timer = True
            due = now + MIN_CHECK_INTERVAL
            self.timers.add(due, partial(self._report_endings, due))
            self.wake()

    def _report_endings(self, now: float) -> None:
        """Tell the status and the callers what the slow last steps wait for."""
        self._has_timer = False
        for request, ending in self._endings.items():
            if now < ending.since + MIN_CHECK_INTERVAL / 2:
                break
            cause = self._owner.record_wait(self.label, self._tickets[request].key, ending.since)
            can_be_told = not request.is_cancelled and self._reachable_by(request) is not None
            if can_be_told and cause != ending.reported:
                ending.reported = cause
                request.sender.send((WAITING, request.key, cause[:MAX_CAUSE_CHARS]))
        self._watch_endings(max(now, trio.current_time()))

    # -- what does not stop the last step ---------------------------------------------------------

    def refuse(self, requests: list[JobRequest]) -> None:
        super().refuse([request for request in requests if request not in self._endings])

    def _cancel(self, request: JobRequest) -> None:
        if request not in self._endings:
            super()._cancel(request)
        elif not request.is_cancelled:
            self._record_cancellation(request)
            request.is_cancelled = True

    def interrupt(self, request: JobRequest, reason: Atom) -> None:
        if request in self._endings:  # The node gives up the shard, and cannot wait any longer.
            self._on_ended(request, Lost(reason))
        else:
            super().interrupt(request, reason)

    def _unfinished(self) -> int:
        return super()._unfinished() + len(self._endings)
