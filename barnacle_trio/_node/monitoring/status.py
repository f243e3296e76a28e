"""Collects the data for `Node.status`."""

from __future__ import annotations

import json
import logging
import math
import os
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from datetime import datetime
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from barnacle_trio import __version__
from barnacle_trio._base.containers import SlidingMax
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.connections.network import Network
from barnacle_trio._beam.connections.peers import ConnectionManager
from barnacle_trio._beam.processes.groups import Groups
from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._calls.table.merge import describe_lost, describe_out_of_service
from barnacle_trio._core.supervision.crashes import MAX_REPORTED_TASKS, CrashStreak, program_crashes
from barnacle_trio._core.transport import PeerChange, PeerDown
from barnacle_trio._execution.running import RunningCalls
from barnacle_trio._owners.locks.driver import Driver
from barnacle_trio._status.conditions import (
    ATTENTION_DELAY,
    CONDITION_ORDER,
    format_duration,
    headline,
)
from barnacle_trio._status.journal import MAX_EVENTS
from barnacle_trio._status.model import (
    Condition,
    HourlyHistory,
    JobsInfo,
    LongestMailbox,
    NodeInfo,
    NodeStatus,
    ProcessesInfo,
    ReadOnlyDict,
    ShardsInfo,
    SingletonsInfo,
    StatusFinding,
    StopInfo,
    StoreInfo,
    UnservedFunction,
    utc,
)
from barnacle_trio._status.ownership import add_ownership, describe_cordons
from barnacle_trio._status.tracker import Overview
from .ownership import shards_info, stop_info
from .store import store_info
from .watchdog import LoopMonitor
from .workers import KnownWorkers

if TYPE_CHECKING:
    from barnacle_trio._calls.shards.snapshot import ShardsSnapshot
    from barnacle_trio._calls.stored.service import StoredService

# The limit on peers in a status sent to other programs. Many more would stall the event loop.
MAX_STATUS_PEERS = 1000
# Seconds between two evaluations of the health of the connections.
HEALTH_CHECK_INTERVAL = 2.0
# The history of the last hour has 360 steps of 10 seconds.
HISTORY_STEP = 10.0
HISTORY_LENGTH = 360


class _TrafficTotals(NamedTuple):
    sent_messages: int = 0
    received_messages: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0


_connection_totals = attrgetter(*_TrafficTotals._fields)


class StatusCollector:
    """Tracks connections, traffic and event loop lag, and builds a `NodeStatus` on demand."""

    def __init__(
        self,
        manager: ConnectionManager,
        processes: Processes,
        network: Network,
        running: RunningCalls,
        *,
        groups: Groups,
        get_members: Callable[[], frozenset[NodeName]],
        get_singletons: Callable[[], SingletonsInfo | None],
        get_singleton_crashes: Callable[[], Iterable[CrashStreak]],
        get_quorum: Callable[[], Driver],
        describe_delay: Callable[[], str | None],
        get_shards: Callable[[], Iterable[ShardsSnapshot]],
        get_stored: Callable[[], StoredService | None],
    ) -> None:
        self._identity = manager.identity
        self._hidden = manager.settings.hidden
        self._is_member = manager.settings.member
        self._allows_cordon = manager.settings.allow_cordon
        self._peers = manager.peers
        self._processes = processes
        self._network = network
        self._running = running
        # Returns the connected nodes that share our global names.
        self._get_members = get_members
        self.get_singletons = get_singletons
        self._get_singleton_crashes = get_singleton_crashes
        self._get_quorum = get_quorum
        self._describe_delay = describe_delay  # of a node that waits for code under its locks
        self._get_shards = get_shards
        self.get_stored = get_stored
        self.phase = manager.phase
        self.program_crashes = program_crashes()
        self.workers = KnownWorkers(manager, groups)

        self.overview = Overview(
            self._identity.name, connection=self._peers.get, phase=manager.phase
        )
        self.started = self.overview.journal.now()
        self._peer_updates: Iterator[None] = iter(())
        self._next_health_check = 0.0

        self.loop_monitor = LoopMonitor(self._identity.name, self._peers)
        self._loop_lag = SlidingMax()
        self._suspension_text = ""
        self._resumed_at = -math.inf
        self._certificate_warning: str | None = None
        self.certificate_expiry: datetime | None = None

        # The number of malformed messages. Each one closed its connection.
        self.undecodable = 0
        self._closed_totals = _TrafficTotals()
        self._open_connections: dict[NodeName, Connection] = {}

        # One entry per `HISTORY_STEP`: the lowest number of connected peers, and the numbers of
        # messages sent and received.
        self._history: deque[tuple[int, int, int]] = deque(maxlen=HISTORY_LENGTH)
        self._min_connected = 0
        self._totals_at_step_start = _TrafficTotals()
        self._step_deadline = self.started.clock + HISTORY_STEP

    def record_peer_change(self, change: PeerChange) -> None:
        name = change.node
        previous = self._open_connections.pop(name, None)
        if previous is not None:
            if previous.had_protocol_error:
                self.undecodable += 1
            self._closed_totals = _TrafficTotals(
                *map(sum, zip(self._closed_totals, _connection_totals(previous), strict=True))
            )

        if isinstance(change, PeerDown):
            self._report_stall()  # It may be the cause, so it comes first in the log.
            self.overview.down(name, change.reason)
            has_crashed = (
                previous is not None and previous.peer_said_goodbye and not previous.peer_has_left
            )
            self.workers.record_peer_down(change, has_crashed=has_crashed)
            self._min_connected = min(self._min_connected, self.overview.connected)
            return

        connection = self._peers.get(name)
        if connection is not None:
            self._open_connections[name] = connection
        self.overview.up(name, creation=change.creation, hidden=change.hidden)

    def update(self, now: float, lag: float) -> None:
        """Update the event loop lag, the health of connections and the traffic history.

        This is called periodically. ``lag`` is how many seconds late this call is.
        """
        self._loop_lag.record(now, lag)
        self._report_stall()

        if now >= self._next_health_check:
            self._next_health_check = now + HEALTH_CHECK_INTERVAL
            self._check_health(now)
            self.workers.update(now)

        if now >= self._step_deadline:
            # Skip connected peers. Only a barnacle changes their state, and it updates them itself.
            self._peer_updates = self.overview.update_all(steady=self._peers)
        next(self._peer_updates, None)  # Update one batch of peers per call.

        # A test's clock can jump by years. Steps that would not fit in the history are skipped.
        self._step_deadline = max(self._step_deadline, now - HISTORY_LENGTH * HISTORY_STEP)
        while now >= self._step_deadline:  # Several steps pass if the event loop was blocked.
            self._step_deadline += HISTORY_STEP
            self._end_step()

    def _report_stall(self) -> None:
        """Record an event if the event loop has just been blocked, or the process suspended."""
        stall = self.loop_monitor.record_pass()
        if stall is None:
            return

        journal = self.overview.journal
        if stall.location is None:
            now = journal.now()
            self._suspension_text = _describe_suspension(stall.seconds, utc(now.wall))
            self._resumed_at = now.clock
            journal.record("suspended", logging.WARNING, self._suspension_text)
        else:
            text = f"the event loop was blocked for {stall.seconds:.1f} s by {stall.location}"
            journal.record("blocked", logging.WARNING, text)

    def record_certificates(self, expiry: datetime | None, warning: str | None) -> None:
        """Record when the node's certificates expire, and log the warning if it is new."""
        self.certificate_expiry = expiry
        if warning is not None and warning != self._certificate_warning:
            self.overview.journal.record("certificate", logging.WARNING, warning)
        self._certificate_warning = warning

    def _warnings(self, now: float) -> Iterator[str]:
        if now - self._resumed_at < ATTENTION_DELAY:
            yield self._suspension_text
        if self._certificate_warning is not None:
            yield self._certificate_warning
        if (delay := self._describe_delay()) is not None:
            yield delay

    def _check_health(self, now: float) -> None:
        for connection in self._peers.remote():
            was_undelivered = connection.health.undelivered
            if connection.update_health(now):
                self.overview.update_peer(connection.peer.name)
            elif connection.health.undelivered and not was_undelivered:
                self.overview.log_undelivered(connection.peer.name)

    def connections(self) -> Iterator[Connection]:
        """Return the connections to peers, excluding tools that only inspect this node."""
        return (conn for conn in self._peers if conn.peer.name in self.overview.tracks)

    def crashing_tasks(self, now: float) -> list[CrashStreak]:
        """Return the singleton jobs and the supervised children that keep crashing."""
        streaks = (*self._get_singleton_crashes(), *self.program_crashes.children)
        return [streak for streak in streaks if streak.is_alarming(now)]

    def stop(self, now: float) -> StopInfo | None:
        return stop_info(self._get_quorum(), now)

    def shards(self, now: float) -> tuple[ShardsInfo, ...]:
        is_cordoned = self.phase.is_cordoned and not self.phase.is_draining
        snapshots = self._get_shards()
        return tuple(shards_info(snapshot, now, is_cordoned=is_cordoned) for snapshot in snapshots)

    def store(self, now: float) -> StoreInfo | None:
        return store_info(self.get_stored(), now)

    def unserved_functions(self) -> tuple[UnservedFunction, ...]:
        functions = [
            UnservedFunction(lost.name, "lost", describe_lost(lost)) for lost in self.workers.lost()
        ]
        functions += (
            UnservedFunction(name, "out_of_service", describe_out_of_service(workers))
            for name, workers in self.workers.functions_out_of_service().items()
        )
        return tuple(functions)

    def _end_step(self) -> None:
        totals = self.traffic_totals()
        sent = totals.sent_messages - self._totals_at_step_start.sent_messages
        received = totals.received_messages - self._totals_at_step_start.received_messages
        self._history.append((self._min_connected, sent, received))
        self._totals_at_step_start = totals
        self._min_connected = self.overview.connected

    def traffic_totals(self) -> _TrafficTotals:
        """Return how many messages and bytes this node has sent and received since it started."""
        open_totals = map(_connection_totals, self._open_connections.values())
        return _TrafficTotals(*map(sum, zip(self._closed_totals, *open_totals, strict=True)))

    def status(
        self, *, left: bool = False, events: int = MAX_EVENTS, max_peers: int | None = None
    ) -> NodeStatus:
        """Return the status, with at most ``events`` events and ``max_peers`` peers."""
        overview = self.overview
        now, wall = overview.journal.now()
        self._check_health(now)
        peers = overview.peers(now, max_peers)

        left_out: dict[Condition, int] = {}
        if max_peers is not None:
            omitted = overview.conditions - Counter(peer.condition for peer in peers.values())
            left_out = {
                condition: omitted[condition] for condition in CONDITION_ORDER if omitted[condition]
            }

        if self._is_member:
            members = self._get_members()
            peers = {name: replace(peer, member=name in members) for name, peer in peers.items()}

        cordoned_peers = self.workers.cordoned_nodes().intersection(peers)
        for name in cordoned_peers:
            peers[name] = replace(peers[name], cordoned=True)

        barnacles = tuple(barnacle._info(now) for barnacle in overview.barnacles)
        connected, sent, received = (
            zip(*self._history, strict=True) if self._history else ((), (), ())
        )
        crashing_tasks = [streak.describe() for streak in self.crashing_tasks(now)]
        summary = headline(
            peers.values(),
            barnacles,
            now=utc(wall),
            left=left,
            left_out=left_out,
            stuck_calls=[call.describe() for call in self._running if call.is_stuck],
            crashing_tasks=crashing_tasks,
            is_paused=overview.is_paused,
        )
        stop = self.stop(now)
        store = self.store(now)
        shards = self.shards(now)
        unserved = () if left else self.unserved_functions()
        if not left:
            cordons = describe_cordons(len(cordoned_peers), is_cordoned=self.phase.is_cordoned)
            summary = add_ownership(summary, stop, store, shards, unserved, cordons)

        # These concern the node itself. They leave the level, and so exit codes, unchanged.
        warnings = (StatusFinding(None, None, text) for text in self._warnings(now))
        return NodeStatus(
            at=utc(wall),
            headline=replace(summary, findings=(*warnings, *summary.findings)),
            node=NodeInfo(
                name=overview.node,
                creation=self._identity.creation,
                hidden=self._hidden,
                pid=os.getpid(),
                version=__version__,
                started=utc(self.started.wall),
                up_s=now - self.started.clock,
                tls=self._network.tls,
                port_mapper=self._network.port_mapper,
                loop_late_s=self._loop_lag.maximum(now),
                **self.traffic_totals()._asdict(),
                member=self._is_member,
                cordoned=self.phase.is_cordoned,
                allow_cordon=self._allows_cordon,
                has_work=(
                    self.phase.has_work_to_hand_over or self._processes.work.count_for_cordon() > 0
                ),
            ),
            peers=ReadOnlyDict(peers),
            barnacles=barnacles,
            processes=self._processes_info(),
            hour=HourlyHistory(
                step_s=HISTORY_STEP,
                until=utc(wall - (now - self._step_deadline + HISTORY_STEP)),
                connected=connected,
                sent_messages=sent,
                received_messages=received,
            ),
            events=tuple([*overview.journal.entries][-events:] if events else ()),
            left_out=ReadOnlyDict(left_out),
            singletons=self.get_singletons(),
            stopped=stop,
            shards=shards,
            crashing_tasks=tuple(crashing_tasks[:MAX_REPORTED_TASKS]),
            unserved_functions=unserved,
            store=store,
        )

    def encoded(self, max_bytes: int) -> bytes:
        """Return the status as JSON, shortening its lists until it fits in ``max_bytes``."""
        max_peers = MAX_STATUS_PEERS
        while True:
            status = self.status(events=max_peers, max_peers=max_peers).as_json()
            data = json.dumps(status).encode()

            # These must not crowd out peers or events. The headline keeps their problems.
            singletons = status.get("singletons", {}).get("listed")
            lists = (status[key] for key in ("crashing_tasks", "shards", "unserved_functions"))
            stored = (status["store"] or {}).get("stored")
            for items in (singletons, stored, *lists):
                while len(data) > max_bytes and items:
                    del items[len(items) // 2 :]
                    data = json.dumps(status).encode()

            if len(data) <= max_bytes or not max_peers:
                return data
            max_peers //= 2

    def _processes_info(self) -> ProcessesInfo:
        jobs: dict[str, dict[str, int]] = {}
        for (name, state), count in self._processes.jobs.items():
            jobs.setdefault(name, {})[state] = count

        mailboxes = 0
        waiting = 0
        longest: LongestMailbox | None = None
        for inbox in self._processes.inboxes():
            mailboxes += 1
            waiting += len(inbox)
            if len(inbox) > (longest.messages if longest is not None else 0):
                longest = LongestMailbox(inbox.name or str(inbox.pid), len(inbox))

        return ProcessesInfo(
            mailboxes=mailboxes,
            waiting=waiting,
            longest=longest,
            calls=self._processes.work.count_calls(),
            dropped=sum(self._processes.dropped()) + self.undecodable,
            jobs=ReadOnlyDict({name: JobsInfo(**counts) for name, counts in jobs.items()}),
        )


def _describe_suspension(seconds: float, end: datetime) -> str:
    return (
        f"this node was suspended for {format_duration(seconds)}, until {end:%H:%M:%S} UTC (it was "
        "stopped, got no CPU time, or C code held the GIL). If it lost connections then, its peers "
        "are not the cause"
    )
