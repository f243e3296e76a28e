"""Runs the dials that the plan schedules, and detects restarts of quarantined peers."""

import logging
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Set
from dataclasses import dataclass

import trio

from barnacle_trio._base.errors import (
    HandshakeRefused,
    PeerUnreachable,
    WrongNode,
    exception_chain,
    leaf_exceptions,
)
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.logs import ALSO_AN_EVENT, CrashLimiter, LogLimiter
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.net.connecting import hurry_attempts
from barnacle_trio._base.user_code import log_cleanup_errors
from barnacle_trio._core.strategy import EXPECTED_ERRORS
from barnacle_trio._core.transport import ExtendedTransport, supports
from barnacle_trio._status.conditions import describe_peer_error
from .hooks import dial_watcher_of, hooks_of
from .options import BarnacleConfig
from .plan import BURST_THRESHOLD, Plan

logger = logging.getLogger("barnacle_trio.dials")

# All durations are in seconds.

# After this long without a response, a peer's host counts as silent. The dial may then be preempted
# (cancelled to free its slot) for a peer that has not been dialled yet, and is repeated later.
SILENT_HOST_TIMEOUT = 1.0
# One in this many slots is protected from such preemption, so that slow peers can still connect.
PROTECTED_SLOT_RATIO = 4
# A dial is overdue once it has waited this many times as long as it takes to dial all absent peers.
# It then comes first, and is not preempted. The bound in docs/reference/failures.md relies on this.
# The 3 in that bound is these two passes over the peers, plus the pass in which the dial runs.
OVERDUE_FACTOR = 2
# Before a dial is preempted, it gets extra time: the event loop lag multiplied by this factor.
PREEMPTION_LAG_FACTOR = 4
# How many dials start in one pass of the event loop. A low number keeps the passes short.
DIALS_PER_PASS = 2
# Above this event loop lag, fewer dials run concurrently: half as many at twice the lag. Otherwise
# no dial would finish before its timeout when many processes share a core.
LAG_THRESHOLD = 0.01
# However high the lag is, all barnacles together may run at least this many concurrent dials.
MIN_CONCURRENT_DIALS = 4
# How soon to check again for a free slot, after a preemption or while dials are throttled.
RECHECK_INTERVAL = 0.1
MAX_RECHECK_INTERVAL = 5.0

MAX_CONCURRENT_LOOKUPS = 16
# The minimum interval between warnings about failed dials while many peers are unreachable.
BURST_LOG_INTERVAL = 300.0


@dataclass(slots=True, eq=False)
class _ActiveDial:
    """A dial in flight."""

    due_at: float
    started_at: float
    scope: trio.CancelScope
    is_urgent: bool  # The peer seemed to be restarting after a crash when the dial began.
    is_new: bool  # The peer had not been dialled before.
    has_connected: bool = False
    preempted: bool = False  # The dial was cancelled to free its slot for another peer.

    def is_silent(self, now: float) -> bool:
        return now >= self.started_at + SILENT_HOST_TIMEOUT


class DialTasks:
    """Runs the dials of a plan, each in its own task.

    ``sync_connections`` lists the connections after a dial, and is None if the transport reports
    changes. ``on_rename`` is called with the old and the new name when a peer turns out to have
    another name. ``once`` says that the dials belong to `run_once`.
    """

    def __init__(
        self,
        config: BarnacleConfig,
        plan: Plan,
        sync_connections: Callable[[], Awaitable[None]] | None,
        on_rename: Callable[[NodeName, NodeName], None],
        *,
        once: bool,
    ) -> None:
        _strategy, self._transport, self._local, self._options = config
        self._plan = plan
        self._overview = hooks_of(config.transport, config.local).overview
        self._listens = hooks_of(config.transport, config.local).listens
        self._watch_dial = dial_watcher_of(config.transport, config.local)
        self._sync_connections = sync_connections
        self._on_rename = on_rename
        self._once = once

        self.success_count = 0  # the number of dials that have connected a peer
        self._reported_count = 0  # `success_count` at the last `take_connected`
        self._success_numbers: dict[NodeName, int] = {}  # `success_count` after each peer's dial
        self._wakeup = trio.Event()
        self._waiters: dict[trio.Event, set[NodeName]] = {}  # the dials that each event waits for
        self._active: dict[NodeName, _ActiveDial] = {}  # oldest first
        self._is_checking_restarts = False
        self._timed_out_while_connected: set[NodeName] = set()
        self._burst_log = LogLimiter(BURST_LOG_INTERVAL)
        self._crashes = CrashLimiter()

        self._throttle = _throttle.get(None) or DialThrottle()
        _throttle.set(self._throttle)

    def wake(self) -> None:
        """Make the dial loop check the plan again."""
        self._wakeup.set()

    def force(self) -> frozenset[NodeName]:
        """Dial all wanted peers that are not connected, ignoring backoffs. Return their names."""
        self.wake()
        return self._plan.force_dials(trio.current_time())

    def hurry(self) -> None:
        """Make the first dials due now, which the plan delays in a large cluster."""
        self.wake()
        self._plan.hurry_first_dials(trio.current_time())

    def hurry_after_return(self, name: NodeName) -> None:
        """Take a new connection as a sign that a partition has ended. This cancels no dial."""
        if names := self._plan.hurry_after_return(name, trio.current_time(), listens=self._listens):
            hurry_attempts(names)
            self.wake()

    def record_connection(self, name: NodeName) -> None:
        """Record that a peer is up. The transport reports this before the dial returns."""
        if name in self._active:
            self._active[name].has_connected = True
            self.success_count += 1
            self._success_numbers[name] = self.success_count
        self.mark_finished([name])

    def take_connected(self, earlier_count: int, nodes: Set[NodeName]) -> frozenset[NodeName]:
        """Return the ``nodes`` that a dial has connected during a round, or since the last call.

        ``earlier_count`` is the `success_count` at the start of the round. Another round may have
        called this method while that one waited for its dials.
        """
        since = min(earlier_count, self._reported_count)
        self._reported_count = self.success_count
        self._success_numbers = {
            name: number for name, number in self._success_numbers.items() if name in nodes
        }
        return frozenset(name for name, number in self._success_numbers.items() if number > since)

    def take_timed_out_while_connected(self) -> set[NodeName]:
        """Return and forget the peers that were connected when their ``connect`` call timed out.

        Either the peer has dialled this node meanwhile, or that call was holding the connection.
        """
        names, self._timed_out_while_connected = self._timed_out_while_connected, set()
        return names

    def completion_event(self, names: Iterable[NodeName]) -> trio.Event:
        """Return an event that is set once the current or next dial of each peer has finished."""
        finished = trio.Event()
        self._waiters[finished] = {*names}
        self.mark_finished(())
        return finished

    def mark_finished(self, names: Collection[NodeName]) -> None:
        """Record that the dials of the named peers have finished.

        Each event from `completion_event` is set once all the dials it waits for have finished.
        """
        for finished, remaining in tuple(self._waiters.items()):
            remaining.difference_update(names)
            if not remaining:
                finished.set()
                del self._waiters[finished]

    async def run(self) -> None:
        """Start each dial when it is due. Cancelling this task also cancels the dials."""
        self._throttle.barnacles += 1
        try:
            async with trio.open_nursery() as nursery:
                await self._dial_loop(nursery)
        finally:
            self._throttle.barnacles -= 1

    async def _dial_loop(self, nursery: trio.Nursery) -> None:
        resumed_at = trio.current_time()
        while True:
            self._wakeup = trio.Event()
            now = trio.current_time()
            limit = self._throttle.limit(len(self._active), self._options.max_dials)
            free_slots = max(0, limit - len(self._active))

            overdue_before = now - self._max_wait(limit)
            if overdue_before < resumed_at:  # A pause does not count as waiting.
                overdue_before = -math.inf

            names = self._plan.take_dials(
                now, limit=min(DIALS_PER_PASS, free_slots), overdue_before=overdue_before
            )
            self._throttle.dials += len(names)
            for name in names:
                peer = self._plan.peer(name)
                scope = trio.CancelScope(deadline=now + self._options.dial_timeout)
                due_at = self._plan.due_at(name)
                dial = _ActiveDial(due_at, now, scope, peer.is_urgent(now), peer.is_new(now))
                self._active[name] = dial
                task_name = f"barnacle[{self._options.name}] dials {name}"
                nursery.start_soon(self._dial, name, dial, name=task_name)

            # The duration of this checkpoint is the lag of the event loop.
            await trio.lowlevel.checkpoint()
            self._throttle.record_lag(now, trio.current_time() - now)
            if len(names) == DIALS_PER_PASS:
                continue

            recheck_at = math.inf
            is_throttled = free_slots < DIALS_PER_PASS and limit < self._options.max_dials
            if is_throttled:
                # The end of a dial wakes one waiter, but a drop in the lag wakes none, so waiters
                # also poll. Polling adds load, so its interval grows with the number of waiters.
                self._throttle.waiters[self.wake] = None
                interval = RECHECK_INTERVAL * len(self._throttle.waiters)
                recheck_at = now + min(MAX_RECHECK_INTERVAL, interval)

            preempt_at = self._preempt_if_needed(now, limit, overdue_before)
            with trio.move_on_at(min(self._plan.next_dial(), preempt_at, recheck_at)):
                await self._wakeup.wait()

    def _max_wait(self, limit: int) -> float:
        """Return the seconds after which a dial is overdue, with ``limit`` concurrent dials."""
        turns = max(1, math.ceil(self._plan.absent_count / max(1, limit)))
        return OVERDUE_FACTOR * turns * self._options.dial_timeout

    def _preempt_if_needed(self, now: float, limit: int, overdue_before: float) -> float:
        """Cancel a dial if needed to make room for a waiting peer with higher priority.

        If the waiting peer recently lost its connection, the dial of a peer that did not is
        cancelled immediately. If there is no such dial, or the waiting peer has left or was never
        dialled, only a dial that has had no response for `SILENT_HOST_TIMEOUT` is cancelled. A dial
        that is overdue, or whose peer has been reported as connected, keeps its slot.

        Return the time at which to call this method again.
        """
        waiting = None if self._once else self._plan.first_waiting(overdue_before)
        if waiting is None or not (waiting.may_be_restarting(now) or waiting.is_new(now)):
            return math.inf

        protected = 0 if waiting.is_urgent(now) else max(1, limit // PROTECTED_SLOT_RATIO)
        candidates = [dial for dial in self._active.values() if not dial.preempted][protected:]
        candidates = [dial for dial in candidates if dial.due_at >= overdue_before]
        # Cancelling a dial that has connected may end the connection, and make that peer urgent.
        candidates = [dial for dial in candidates if not dial.has_connected]
        if not candidates:
            return math.inf

        ordinary = [dial for dial in candidates if not dial.is_urgent]
        if waiting.is_urgent(now) and ordinary:
            # Take the youngest dial, and if possible a retry. An urgent peer is dialled several
            # times a second: if it always took the oldest, no slow dial would ever finish.
            dial = min(reversed(ordinary), key=lambda candidate: candidate.is_new)
        else:
            dial = (ordinary or candidates)[0]
            lag_allowance = PREEMPTION_LAG_FACTOR * self._throttle.lag
            deadline = dial.started_at + SILENT_HOST_TIMEOUT + lag_allowance
            if now < deadline:
                return deadline

        dial.preempted = True
        dial.scope.cancel("another peer needs the dial slot")
        return now + RECHECK_INTERVAL

    async def _dial(self, name: NodeName, dial: _ActiveDial) -> None:
        error: Exception | None = None
        try:
            error = await self._connect(name, dial)
        finally:
            self._finish_dial(name, dial, error)

    async def _connect(self, name: NodeName, dial: _ActiveDial) -> Exception | None:
        """Connect to a peer. Return None on success, or the exception on failure."""
        await trio.lowlevel.checkpoint()  # Do not call the transport after a cancellation.
        try:
            with (
                self._watch_dial() as explain_timeout,
                dial.scope,
                log_cleanup_errors(f"connecting {name}"),
            ):
                await self._transport.connect(name)
            if dial.scope.cancelled_caught:
                if self._sync_connections and self._plan.is_connected(name) and not dial.preempted:
                    self._timed_out_while_connected.add(name)
                seconds = self._options.dial_timeout
                unexplained = PeerUnreachable(f"no response within {seconds:g} s")
                raise explain_timeout(seconds) or unexplained
            if self._sync_connections is not None:
                await self._sync_connections()
        except Exception as error:
            if isinstance(error, PeerUnreachable):
                # Thousands of these errors may be stored, and tracebacks would keep frames alive.
                for cause in exception_chain(error):
                    cause.__traceback__ = None
            return _unwrap_refusal(error) or error

        if not dial.has_connected:
            return PeerUnreachable("connect() returned, but the transport reports no connection")
        return None

    def _finish_dial(self, name: NodeName, dial: _ActiveDial, error: Exception | None) -> None:
        del self._active[name]
        self._throttle.dial_ended()
        was_preempted = dial.preempted and dial.scope.cancelled_caught
        now = trio.current_time()
        will_repeat = self._plan.dial_ended(
            name, now, preempted=was_preempted, silent=dial.is_silent(now)
        )
        self.wake()
        if was_preempted and will_repeat:
            return  # Waiters now wait for the repeated dial.

        if isinstance(error, WrongNode) and self._is_alias(name, error):
            self._rename(name, error.name)
        elif error is not None:
            self._record_failure(name, error, dial)
        self.mark_finished([name])

    def _is_alias(self, name: NodeName, error: WrongNode) -> bool:
        """Return whether the dial reached the intended node, which uses a different name."""
        peer = self._plan.find(name)
        if peer is None or not peer.listing.managed:
            return False  # The name came from the peer itself, and not from a source.
        return error.differs_only_in_case or error.is_on_host_of(self._local)

    def _rename(self, name: NodeName, new_name: NodeName) -> None:
        self._plan.rename(name, new_name, trio.current_time())
        self._on_rename(name, new_name)

        for remaining in self._waiters.values():
            if name in remaining:
                remaining.remove(name)
                remaining.add(new_name)
        if self._plan.is_connected(new_name):
            self.mark_finished([new_name])

    def _record_failure(self, name: NodeName, error: Exception, dial: _ActiveDial) -> None:
        now = trio.current_time()
        matters = self._plan.dial_failed(name, error, now, silent=dial.is_silent(now))
        # The overview logs a refusal, because it changes the peer's condition.
        is_leaving = self._overview.phase.is_disconnecting
        if matters and not isinstance(error, HandshakeRefused) and not is_leaving:
            self._log_failure_if_due(name, error, now)
        self._overview.update_peer(name)

    def _log_failure_if_due(self, name: NodeName, error: Exception, now: float) -> None:
        is_bug = not all(isinstance(leaf, EXPECTED_ERRORS) for leaf in leaf_exceptions(error))
        cause = safe_repr(error, 400) if is_bug else describe_peer_error(name, error)
        logged = self._plan.peer(name).dials.logged
        if not logged.is_due(error, cause, now, is_listed=self._plan.is_listed(name)):
            return

        suffix = "" if self._once else "; retrying"
        other_absent = self._plan.absent_count - len(self._plan.dormant) - 1
        if other_absent >= BURST_THRESHOLD:
            passed = self._burst_log.record("burst", now)
            if passed is None:
                return  # The line stays due, so the peer's next failure may be logged.
            suffix += f", and {other_absent} other nodes are not up either{passed.note}"

        logged.record_line(error, cause, now)
        logger.warning(
            "[%s] cannot connect to %s: %s%s",
            self._options.name,
            name,
            cause,
            suffix,
            exc_info=error if is_bug and self._crashes.record(error) else None,
            extra=ALSO_AN_EVENT,
        )

    # -- Peers that are not dialled until they restart ---------------------------------------------

    async def check_for_restarts(self) -> None:
        """Detect restarts of quarantined peers, unless a check is already running."""
        await trio.lowlevel.checkpoint()  # Let the round that started this check go first.
        if self._is_checking_restarts:
            return

        self._is_checking_restarts = True
        try:
            await self._look_up(self._plan.awaiting_restart())
        finally:
            self._is_checking_restarts = False

    async def _look_up(self, names: Collection[NodeName]) -> None:
        """Look up where peers listen, and schedule a dial of each one whose location changed."""
        if not names or not supports(self._transport, "locate"):
            return

        limiter = trio.CapacityLimiter(MAX_CONCURRENT_LOOKUPS)
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(self._locate, self._transport, name, limiter)

    async def _locate(
        self, transport: ExtendedTransport, name: NodeName, limiter: trio.CapacityLimiter
    ) -> None:
        async with limiter:
            try:
                with (
                    trio.move_on_after(self._options.dial_timeout),
                    log_cleanup_errors(f"locating {name}"),
                ):
                    location = await transport.locate(name)
                    if self._plan.record_location(name, location, trio.current_time()):
                        self.wake()
            except Exception as error:
                logger.debug(
                    "[%s] cannot locate %s: %s", self._options.name, name, safe_repr(error, 200)
                )


class DialThrottle:
    """Limits the concurrent dials of all barnacles in one Trio run while the event loop lags."""

    def __init__(self) -> None:
        self.dials = 0
        self.barnacles = 0
        self.lag = 0.0  # the peak lag in seconds, which halves every second
        self.waiters: dict[Callable[[], None], None] = {}  # callbacks waiting for a slot, FIFO
        self._lag_recorded_at = 0.0

    def record_lag(self, now: float, lag: float) -> None:
        """Record that a runnable task had to wait for ``lag`` seconds."""
        self.lag = max(lag, self.lag * 0.5 ** (now - self._lag_recorded_at))
        self._lag_recorded_at = now

    def dial_ended(self) -> None:
        self.dials -= 1
        if self.waiters:
            wake = next(iter(self.waiters))
            del self.waiters[wake]
            wake()

    def limit(self, own_dials: int, max_dials: int) -> int:
        """Return how many concurrent dials a barnacle may have, including its ``own_dials``."""
        if self.lag <= LAG_THRESHOLD:
            return max_dials

        # Many barnacles in one process cause lag through their routine work, so the minimum grows.
        minimum = max(MIN_CONCURRENT_DIALS, self.barnacles // 4)
        total_limit = max(minimum, int(max_dials * LAG_THRESHOLD / self.lag))
        other_dials = self.dials - own_dials
        return min(max_dials, total_limit - other_dials)


_throttle: trio.lowlevel.RunVar[DialThrottle | None] = trio.lowlevel.RunVar(
    "barnacle_trio.dial_throttle", None
)


def _unwrap_refusal(error: Exception) -> HandshakeRefused | None:
    """Return the first `HandshakeRefused` in ``error``, or None if any other error is present.

    A transport that uses a nursery raises its errors inside an exception group.
    """
    leaves = list(leaf_exceptions(error))
    refusals = [leaf for leaf in leaves if isinstance(leaf, HandshakeRefused)]
    return refusals[0] if refusals == leaves else None
