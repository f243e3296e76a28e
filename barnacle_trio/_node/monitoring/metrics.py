"""Collects a node's metrics for monitoring, and caches them for readers in other threads."""

import logging
import math
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, get_args

import trio

from barnacle_trio._base.containers import SlidingMax
from barnacle_trio._base.events import DownReason
from barnacle_trio._beam.connections.dial import Dialler, DialResult
from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._calls.remote.statistics import FunctionStatistics
from barnacle_trio._core.supervision.crashes import MAX_REPORTED_TASKS
from barnacle_trio._status.conditions import CONDITION_ORDER, MISSING
from barnacle_trio._status.metric_types import Histogram, Metric, MetricKind, Sample
from barnacle_trio._status.model import ANSWER_KINDS, SINGLETON_STATES, BarnacleInfo
from .function_metrics import function_histograms, function_metrics, unserved_metrics
from .ownership import shard_metrics
from .status import StatusCollector
from .store import store_metrics

logger = logging.getLogger("barnacle_trio.node")

# Seconds between two measurements while the metrics have readers.
MEASURE_INTERVAL = 5.0
# Seconds without a read after which measuring stops.
IDLE_TIMEOUT = 300.0
# Seconds that a reader waits for a measurement, in case the event loop is blocked.
READ_TIMEOUT = 0.5
# The limit on missing peers that get their own time series. Those missing longest are chosen.
MAX_ABSENT_SERIES = 50

# This metric is only reported while the node has singletons.
SINGLETONS_GAUGE = Metric(
    name="barnacle.singletons",
    kind="gauge",
    unit="{singleton}",
    text="The singletons of this node, by state.",
)
# This counter belongs to the program, so it does not start from 0 on each new node.
TASK_CRASHES_COUNTER = Metric(
    name="barnacle.task.crashes",
    kind="counter",
    unit="{crash}",
    text="Crashes of the supervised children and singleton jobs of this program.",
)

# Takes the seconds of one call, and the labels of its series.
type Recorder = Callable[[float, dict[str, str]], object]


class NodeMetrics:
    """Collects a node's metrics. The number of time series does not depend on cluster size."""

    def __init__(
        self,
        view: StatusCollector,
        processes: Processes,
        dialler: Dialler,
        functions: FunctionStatistics,
    ) -> None:
        self._functions = functions
        self._view = view
        self._processes = processes
        self._dialler = dialler
        self._unconvertible_messages = 0
        self._probe_replies = 0
        self._probe_reply_time = 0.0
        self._slowest_reply = SlidingMax()
        self._traffic_totals: Sequence[int] = (0, 0, 0, 0)

    def record_probe_reply(self, seconds: float) -> None:
        self._probe_replies += 1
        self._probe_reply_time += seconds
        self._slowest_reply.record(trio.current_time(), seconds)

    def record_unconvertible_message(self) -> None:
        """Count a message that a subscriber has skipped, because it does not fit the topic."""
        self._unconvertible_messages += 1

    def observe_durations(self, create_recorder: Callable[[Histogram], Recorder]) -> None:
        """Create a recorder for each histogram, and pass it each duration from now on."""
        recorders = {
            histogram.name.rpartition(".")[2]: create_recorder(histogram)
            for histogram in function_histograms(self._functions)
        }
        self._functions.counters.observers.append(
            lambda kind, function, seconds: recorders[kind](seconds, {"function": function})
        )

    def measure(self, *, final: bool = False) -> tuple[Metric, ...]:
        """Return the metrics. ``final`` adds the counters of ended barnacles and functions.

        Barnacles and functions usually end before their node, so its last export would lack their
        counts. Until that export, their series are absent, because alerts may rely on that.
        """
        return (
            *self._peer_metrics(),
            *self._message_metrics(),
            *self._job_metrics(),
            *self._singleton_metrics(),
            *self._ownership_metrics(),
            *store_metrics(self._view.get_stored(), trio.current_time()),
            *self._task_metrics(),
            *function_metrics(self._functions, final=final),
            *unserved_metrics(self._view.unserved_functions()),
            *self._barnacle_metrics(final=final),
        )

    def _peer_metrics(self) -> Iterator[Metric]:
        overview = self._view.overview
        now = trio.current_time()
        tracks = overview.tracks.values()
        conditions = _labelled_samples("condition", overview.conditions, CONDITION_ORDER)
        yield _gauge("peers", "{peer}", "Peers by condition.", conditions)

        flapping = sum(track.flapping(now) is not None for track in tracks)
        text = "Peers that keep losing their connection."
        yield _gauge("flapping_peers", "{peer}", text, [Sample({}, flapping)])

        absent = [
            Sample({"peer": track.name, "condition": track.condition}, now - track.missing_since)
            for track in tracks
            if track.condition in MISSING and track.missing_since is not None
        ]
        absent.sort(key=lambda sample: -sample.value)
        text = "How long a peer has been missing. Only the longest absences are reported."
        yield _gauge("peer.absence", "s", text, absent[:MAX_ABSENT_SERIES])

        downs = _labelled_samples("reason", overview.downs, get_args(DownReason))
        yield _counter("downs", "{down}", "Connections to peers that ended, by reason.", downs)

        dials = _labelled_samples("result", self._dialler.results, get_args(DialResult))
        yield _counter("dials", "{dial}", "Attempts to connect to a peer, by result.", dials)
        yield _counter("answers", "{answer}", "Replies from peers to probes.", self._probe_replies)

        text = "The total time that peers took to reply to probes."
        yield _counter("answer.time", "s", text, self._probe_reply_time)

        probe_times = (conn.health.probed_at for conn in self._view.connections())
        pending_durations = [now - since for since in probe_times if since is not None]
        slowest = max(self._slowest_reply.maximum(now), *pending_durations, 0.0)
        text = "The slowest probe reply of the last minute, including replies still pending."
        yield _gauge("slowest_answer", "s", text, slowest if slowest else ())

        expiry = self._view.certificate_expiry
        text = "When the first of the TLS certificates that this node depends on expires."
        timestamp = () if expiry is None else expiry.timestamp()
        yield _gauge("certificate.expiry_timestamp", "s", text, timestamp)

    def _message_metrics(self) -> Iterator[Metric]:
        # The totals can dip while a message is partly sent, but counters must never decrease.
        totals = self._view.traffic_totals()
        self._traffic_totals = tuple(map(max, self._traffic_totals, totals, strict=True))
        sent, received, sent_bytes, received_bytes = self._traffic_totals
        text = "Messages to and from peers."
        yield _counter("messages", "{message}", text, _direction_samples(sent, received))

        text = "Bytes to and from peers."
        yield _counter("io", "By", text, _direction_samples(sent_bytes, received_bytes))

        queues = [connection.waiting_bytes for connection in self._view.connections()]
        yield _gauge("send_queue", "By", "Bytes queued for all peers.", sum(queues))

        text = "Bytes in the longest send queue."
        yield _gauge("longest_send_queue", "By", text, max(queues, default=0))

        mailboxes = [len(inbox) for inbox in self._processes.inboxes()]
        text = "Messages in the mailboxes of this node."
        yield _gauge("mailbox.messages", "{message}", text, sum(mailboxes))

        text = "Messages in the fullest mailbox."
        yield _gauge("longest_mailbox.messages", "{message}", text, max(mailboxes, default=0))

        dropped = {
            **self._processes.dropped()._asdict(),
            "undecodable": self._view.undecodable,
            "unconvertible": self._unconvertible_messages,
        }
        yield _counter(
            "dropped_messages",
            "{message}",
            "Messages dropped for a full mailbox, their size, their encoding or a topic's type.",
            _labelled_samples("reason", dropped, tuple(dropped)),
        )

    def _job_metrics(self) -> Iterator[Metric]:
        def samples(label: str, *states: str) -> list[Sample]:
            jobs = self._processes.jobs.items()
            return [
                Sample({"name": name, label: state}, count)
                for (name, state), count in jobs
                if state in states
            ]

        text = "Jobs running on this node, and jobs it submitted that are in flight or waiting."
        yield _gauge("jobs", "{job}", text, samples("state", "running", "submitted", "waiting"))

        text = "Jobs that this node has run, by result."
        yield _counter("jobs.ended", "{job}", text, samples("result", "done", "failed"))

    def _singleton_metrics(self) -> Iterator[Metric]:
        info = self._view.get_singletons()
        if info is not None:
            samples = (Sample({"state": state}, getattr(info, state)) for state in SINGLETON_STATES)
            yield replace(SINGLETONS_GAUGE, samples=tuple(samples))

    def _ownership_metrics(self) -> Iterator[Metric]:
        now = trio.current_time()
        text = "1 while this node is stopped, and owns or wants something that needs a lock."
        yield _gauge("stopped", "{node}", text, int(self._view.stop(now) is not None))

        text = "1 while this node is cordoned."
        yield _gauge("cordoned", "{node}", text, int(self._view.phase.is_cordoned))
        yield from shard_metrics(self._view.shards(now))

    def _task_metrics(self) -> Iterator[Metric]:
        totals = self._view.program_crashes.totals
        samples = [Sample(name._asdict(), count) for name, count in totals.items()]
        yield replace(TASK_CRASHES_COUNTER, samples=tuple(samples))

        crashing = Counter(streak.name for streak in self._view.crashing_tasks(trio.current_time()))
        samples = [
            Sample(name._asdict(), count)
            for name, count in crashing.most_common(MAX_REPORTED_TASKS)
        ]
        text = "Supervised children and singleton jobs that keep crashing."
        yield _gauge("crashing_tasks", "{task}", text, samples)

    def _barnacle_metrics(self, *, final: bool) -> Iterator[Metric]:
        overview = self._view.overview
        (now, wall_time) = self._view.overview.journal.now()
        infos: dict[str, list[BarnacleInfo]] = {}  # Several barnacles may share a name.
        for barnacle in overview.barnacles:
            infos.setdefault(barnacle.name, []).append(barnacle._info(now))

        totals = overview.barnacle_totals.by_name(include_closed=final)
        samples = [
            Sample({"barnacle": name, "result": answer}, total.rounds[answer])
            for answer in ANSWER_KINDS
            for name, total in totals.items()
        ]
        text = "Discovery rounds, by result."
        yield _counter("rounds", "{round}", text, samples)

        last_success = {
            name: min(info.discovery.last_good or info.since for info in same_name).timestamp()
            for name, same_name in infos.items()
        }
        text = "When discovery last succeeded, or when it started if it has not succeeded yet."
        samples = _labelled_samples("barnacle", last_success, tuple(last_success))
        yield _gauge("discovery.success_timestamp", "s", text, samples)

        text = "Restarts of a barnacle after a crash."
        samples = [Sample({"barnacle": name}, totals[name].restarts) for name in totals]
        yield _counter("restarts", "{restart}", text, samples)

        text = "Events that listeners lost because they were too slow."
        samples = [Sample({"barnacle": name}, totals[name].missed_events) for name in totals]
        yield _counter("missed_events", "{event}", text, samples)
        yield _gauge("start_timestamp", "s", "When this node was opened.", self._view.started.wall)
        yield _read_timestamp(wall_time)


def _direction_samples(sent: int, received: int) -> list[Sample]:
    return [Sample({"direction": "transmit"}, sent), Sample({"direction": "receive"}, received)]


def _labelled_samples(label: str, values: Mapping[Any, float], keys: Sequence[str]) -> list[Sample]:
    """Return a sample for every key, so that each series exists before it is first incremented."""
    return [Sample({label: key}, values.get(key, 0)) for key in keys]


def _metric(
    kind: MetricKind, name: str, unit: str, text: str, value: float | Sequence[Sample]
) -> Metric:
    samples = tuple(value) if isinstance(value, Sequence) else (Sample({}, value),)
    return Metric(name=f"barnacle.{name}", kind=kind, unit=unit, text=text, samples=samples)


_gauge = partial(_metric, "gauge")
_counter = partial(_metric, "counter")
_read_timestamp = partial(_gauge, "read_timestamp", "s", "When these values were measured.")


class MetricsWriter:
    """Refreshes a node's metrics periodically, for as long as any thread keeps reading them.

    `read` returns the latest measurement, so it never waits for a blocked event loop; the timestamp
    of the measurement reveals the blockage. ``measure`` is called in the node's thread.

    When the node closes, ``measure_final`` provides `final_metrics`, which `read` never returns.
    """

    def __init__(
        self,
        node: str,
        measure: Callable[[], tuple[Metric, ...]],
        measure_histograms: Callable[[], tuple[Histogram, ...]] = tuple,
        measure_final: Callable[[], tuple[Metric, ...]] = tuple,
    ) -> None:
        self._node = node
        self._measure = measure
        self._measure_histograms = measure_histograms
        self._measure_final = measure_final
        self.histograms: tuple[Histogram, ...] = ()  # As recent as the last result of `read`.
        self._token = trio.lowlevel.current_trio_token()
        self._thread = threading.get_ident()
        self._pid = os.getpid()
        self._latest_metrics: tuple[Metric, ...] = ()
        # Set while `_latest_metrics` is being kept up to date, and after the node has closed.
        self._is_current = threading.Event()
        self._activated = trio.Event()
        self._was_read = False
        self._loop_is_blocked = False
        self._seconds_waited = 0.0  # by `refresh_from_thread`, since the last measurement
        # None until the node has closed. Then the last measurement, if there ever was a reader.
        self.final_metrics: tuple[Metric, ...] | None = None
        self.closed_metrics: tuple[Metric, ...] = ()  # What Prometheus gets from a closed node.

    @property
    def is_inherited(self) -> bool:
        """Whether this is a copy in a forked child, which lacks the thread of the event loop."""
        return os.getpid() != self._pid

    def last_metrics(self) -> tuple[Metric, ...] | None:
        """Return the last measurement if no other will follow, and otherwise None."""
        if self.final_metrics is None and self.is_inherited:
            return self._latest_metrics
        return self.final_metrics

    def read(self, *, wait: bool = True) -> tuple[Metric, ...]:
        """Return the latest metrics, and restart the periodic refresh if it has stopped.

        With ``wait``, another thread waits briefly for the first measurement after that restart.
        """
        self._was_read = True
        if self._is_current.is_set():
            return self._latest_metrics

        if threading.get_ident() == self._thread and trio.lowlevel.in_trio_run():
            self._activate()
        elif not self._loop_is_blocked:
            try:
                self._token.run_sync_soon(self._activate, idempotent=True)
            except trio.RunFinishedError:
                return ()
            if wait and threading.get_ident() != self._thread:
                # If this times out, later readers do not wait for the blocked event loop.
                self._loop_is_blocked = not self._is_current.wait(READ_TIMEOUT)
        return self._latest_metrics

    def refresh_from_thread(self, max_wait: float = math.inf) -> None:
        """Have the event loop measure now, and wait briefly. Do nothing if it cannot respond."""
        if self.is_inherited or self._loop_is_blocked or threading.get_ident() == self._thread:
            return

        is_done = threading.Event()

        def refresh() -> None:
            if self.final_metrics is None:
                self._refresh()
                self._activated.set()  # Other readers rely on the periodic refresh from now on.
            is_done.set()

        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(refresh)
            seconds = min(max_wait, READ_TIMEOUT)
            if not is_done.wait(seconds):
                # One short wait does not show that the loop is blocked, but several of them do.
                self._seconds_waited += seconds
                self._loop_is_blocked = self._seconds_waited >= READ_TIMEOUT

    async def run(self) -> None:
        """Refresh the metrics periodically while they are being read. Runs until cancelled."""
        try:
            while True:
                await self._activated.wait()
                idle_seconds = 0.0
                while idle_seconds < IDLE_TIMEOUT:
                    await trio.sleep(MEASURE_INTERVAL)
                    idle_seconds = 0.0 if self._was_read else idle_seconds + MEASURE_INTERVAL
                    self._was_read = False
                    self._refresh()

                self._activated = trio.Event()
                self._is_current.clear()
        finally:
            self.final_metrics = self._take_final_measurement() if self._latest_metrics else ()
            self.closed_metrics = (_read_timestamp(time.time()),)
            self._latest_metrics = ()
            self.histograms = ()
            self._is_current.set()

    def _take_final_measurement(self) -> tuple[Metric, ...]:
        try:
            return self._measure_final()
        except Exception:  # A bug in monitoring must not crash the node.
            logger.exception("[%s] could not collect metrics", self._node)
            return self._latest_metrics

    def _activate(self) -> None:
        if not self._is_current.is_set():
            self._refresh()
            self._activated.set()

    def _refresh(self) -> None:
        try:
            self._latest_metrics = self._measure()
            self.histograms = self._measure_histograms()
        except Exception:  # A bug in monitoring must not crash the node.
            logger.exception("[%s] could not collect metrics", self._node)
        self._loop_is_blocked = False
        self._seconds_waited = 0.0
        self._is_current.set()
