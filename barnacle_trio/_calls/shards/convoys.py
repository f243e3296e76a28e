"""Lets the calls that wait for one key at a caller travel together, and still run in their order.

A *convoy* is the first call of a line in `Routes`, and some of the calls behind it, its
*followers*. They may be calls of several functions. Each is an ordinary job with a *place*: the
number of the convoy, and its position in it. `followers.py` has the caller's side.

At the owner, a follower has no ticket until the call before it has run. It then asks for one, like
a call that has just arrived, so no other rule needs to know about convoys. If a call does not start
here, or the time is up, the convoy *breaks up*: the waiting followers go back to their caller,
where they have kept their places in the line. So a follower cannot overtake a call that must be
sent again, whichever message is lost. A call that has run is never sent again, because calls with
``retries`` join no convoy.
"""

from dataclasses import dataclass, field
from typing import Protocol
from weakref import WeakKeyDictionary, WeakValueDictionary

import trio

from barnacle_trio._calls.jobs.averages import MovingAverage
from barnacle_trio._calls.jobs.protocol import CONVOY
from barnacle_trio._calls.jobs.queue_items import JobRequest
from barnacle_trio._calls.jobs.sessions import Sessions, SubmitterSession
from barnacle_trio._calls.jobs.timers import Timers
from .protocol import MAX_FOLLOWERS

# A caller sends as many followers as take about this many seconds. So a slow function gets none:
# it would gain nothing, and a crash would leave them in doubt.
TARGET_SECONDS = 0.02
MAX_SECONDS = 0.1  # The longest wait of a follower. `run_many` allows for `AHEAD_TIMEOUT`.
# The same two limits for the bytes of a convoy's results, which must not fill the caller's link.
TARGET_BYTES = 64 * 1024
MAX_BYTES = 4 * TARGET_BYTES
# Seconds for which a result may wait for those of its followers, unless they block the event loop.
RESULT_DELAY = 0.01


class Worker(Protocol):
    """The part of `KeyedWorker` that its convoys use."""

    timers: Timers

    def admit_follower(self, request: JobRequest, after: JobRequest, now: float) -> None: ...
    def refuse(self, requests: list[JobRequest]) -> None: ...
    def wake(self) -> None: ...


@dataclass(eq=False, slots=True, weakref_slot=True)
class Convoy:
    """The progress of a convoy at its owner. Its jobs and timers keep it alive."""

    position: int = 0  # All calls before this one have run.
    admitted_at: float = 0.0  # When that one asked for its ticket.
    result_bytes: int = 0
    is_broken: bool = False
    waiting: dict[int, tuple[Convoys, JobRequest]] = field(default_factory=dict)  # By position.
    functions: list[Convoys] = field(default_factory=list)  # Those that have had one of its jobs.

    def advance(self, ended: JobRequest) -> None:
        """Admit the follower of a job that has run, and has released its ticket."""
        if self.result_bytes > MAX_BYTES:
            self.break_up()
        elif self.position in self.waiting:
            function, follower = self.waiting.pop(self.position)
            function.worker.admit_follower(follower, ended, self.admitted_at)

    def break_up(self) -> None:
        self.is_broken = True
        waiting, self.waiting = self.waiting, {}
        for function in self.functions:
            function.send_back([job for owner, job in waiting.values() if owner is function])


# By the caller's node and the convoy's number. The functions of one `Shards` share it.
type ConvoyTable = WeakValueDictionary[tuple[str, int], Convoy]


class Convoys:
    """The jobs of one function that have a place."""

    def __init__(self, worker: Worker, sessions: Sessions, table: ConvoyTable) -> None:
        self.worker = worker
        self._sessions = sessions
        self._table = table
        self._convoy_of: dict[JobRequest, Convoy] = {}
        # How much of a convoy's targets one call uses, including its wait for other callers' calls.
        self._share = MovingAverage()
        self._invited = WeakKeyDictionary[SubmitterSession, int]()
        self._has_result_timer = False

    def is_next(self, request: JobRequest, now: float) -> bool:
        """Return whether a job that has arrived may ask for its ticket. If not, call `hold`."""
        number, position = request.place
        convoy = self._table.get((request.lane.node, number))
        if convoy is None:
            convoy = self._table[request.lane.node, number] = Convoy()
        if self not in convoy.functions:  # Each has a timer, since another's worker may end.
            convoy.functions.append(self)
            self.worker.timers.add(now + MAX_SECONDS, convoy.break_up)

        self._convoy_of[request] = convoy
        if position != convoy.position:
            return False
        convoy.admitted_at = now
        return True

    def hold(self, request: JobRequest) -> bool:
        """Let a follower wait for the call before it. Return False if it must be refused."""
        convoy, position = self._convoy_of[request], request.place[1]
        if convoy.is_broken or position in convoy.waiting:
            return False
        convoy.waiting[position] = (self, request)
        return True

    def leave(self, request: JobRequest) -> None:
        """Break up the convoy of a job that does not start here."""
        request.place = None
        if (convoy := self._convoy_of.pop(request, None)) is not None and not convoy.is_broken:
            convoy.break_up()

    def send_delayed_results(self) -> None:
        self._sessions.send_delayed_results()

    def send_back(self, followers: list[JobRequest]) -> None:
        self.send_delayed_results()
        if followers:
            self.worker.refuse(followers)
            self.worker.wake()  # A drain may be waiting for them.

    def prepare_result(self, request: JobRequest, size: int) -> Convoy:
        """Handle a job whose result has ``size`` bytes. `Convoy.advance` must follow."""
        convoy = self._convoy_of.pop(request)
        request.place = None
        now = trio.current_time()
        self._share.add(max((now - convoy.admitted_at) / TARGET_SECONDS, size / TARGET_BYTES))
        convoy.result_bytes += size
        convoy.position += 1
        convoy.admitted_at = now
        if convoy.position in convoy.waiting and convoy.result_bytes <= MAX_BYTES:
            self._delay_result(request, now)
        else:
            self._invite(request.sender)
            for function in convoy.functions:
                if function is not self:
                    function.send_delayed_results()
        return convoy

    def _delay_result(self, request: JobRequest, now: float) -> None:
        request.may_delay_result = True
        if not self._has_result_timer:
            self._has_result_timer = True
            self.worker.timers.add(now + RESULT_DELAY, self._on_result_timer)
            self.worker.wake()

    def _on_result_timer(self) -> None:
        self._has_result_timer = False
        self._sessions.send_delayed_results()

    def _invite(self, session: SubmitterSession) -> None:
        """Announce how many followers a caller may send, if that has changed much."""
        count = int(1 / max(self._share.value, 1 / MAX_FOLLOWERS))
        invited = self._invited.get(session, 0)
        if abs(count - invited) > invited // 4:
            self._invited[session] = count
            session.send((CONVOY, count))
