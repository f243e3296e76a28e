"""What a caller knows about the owners of one `Shards`, and the order of its calls for each key.

All functions with those shards share it, so that their calls for one key keep their order.
"""

import math
from collections import OrderedDict
from collections.abc import Collection, Hashable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import trio

from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._calls.jobs.pending import PendingJob
from barnacle_trio._calls.jobs.pipeline import AHEAD_TIMEOUT
from barnacle_trio._status.conditions import format_duration
from .declaration import Shards
from .followers import Behind, Sender
from .keys import describe_key
from .protocol import Redirect
from .view import ShardView

# Seconds for which the cause in a redirect counts as current. A worker repeats it each second.
CAUSE_LIFETIME = 2.0
MAX_KEY_CAUSES = 1000


@dataclass(slots=True)
class _Line:
    """The unfinished calls of one caller for one key."""

    name: Hashable
    active: int = 1  # How many of them may be sent, or have been sent.
    waiting: OrderedDict[PendingJob, Sender] | None = None
    run_time: float = 0.0  # The seconds from sending the last finished call to its result.
    is_overloaded: bool = False  # Whether a call that was sent has timed out.


class Routes:
    """Chooses the node for each shard, and lets only the first calls for each key go there.

    The other calls for a key stay at the caller, or follow in a convoy. So they keep their order
    although calls are returned, redirected and retried, and a hot key does not fill the queue of
    its owner.
    """

    def __init__(self, shards: Shards[Any], view: ShardView) -> None:
        self.shards_name = shards.name
        self.view = view
        self._keys = shards._keys
        self._concurrency = shards.concurrency
        self._lines: dict[Hashable, _Line] = {}
        self._workers = view.workers
        self._redirects: dict[int, str] = {}  # By shard, since the view has last changed.
        self._causes: dict[int, tuple[str, float]] = {}  # By shard, with the time of each.
        # By key, what the last call that had to wait at the owner has waited for, and until when.
        self._key_waits = BoundedDict[bytes, tuple[str | None, float]](MAX_KEY_CAUSES)
        self._is_stored = shards._is_stored

    # -- where a call goes ------------------------------------------------------------------------

    def node_for(self, shard: int, usable: Collection[str]) -> str | None:
        """Return the node that probably owns a shard, or None if no worker is in service.

        A redirect counts only while its node is among ``usable``.
        """
        if self._redirects:
            self._forget_old_redirects()
            if (node := self._redirects.get(shard)) is not None and node in usable:
                return node
        return self.view.chosen(shard)

    def record(self, shard: int, redirect: Redirect, now: float) -> None:
        """Record what a worker has said about a shard."""
        self._forget_old_redirects()
        if redirect.node in (None, self.view.chosen(shard)):
            self._redirects.pop(shard, None)
        elif redirect.node is not None:
            self._redirects[shard] = redirect.node

        if redirect.cause is None:
            self._causes.pop(shard, None)
        else:
            self._causes[shard] = (redirect.cause, now)

    def explain(self, shard: int, servers: Collection[str], now: float) -> str | None:
        """Return why the calls for a shard cannot run, or None if they only wait for their keys.

        ``servers`` are the connected nodes that serve the function.
        """
        cause, since = self._causes.get(shard, (None, now))
        if cause is not None and now < since + CAUSE_LIFETIME:
            return f"its key has no owner, because {cause}"

        node = self.view.chosen(shard)
        if node is None:
            return (
                "its key has no owner, because no connected worker that is in service has the "
                f"shards {self.shards_name!r}"
            )
        if node not in servers:
            return f"its key belongs to {node}, which does not serve the function"
        return None

    def record_wait(self, job: PendingJob, now: float) -> None:
        """Remember what a call waits for. If it is the database, so do the calls behind it."""
        if self._is_stored:
            self._key_waits[job.address.key] = (job.held_for, now)

    def explain_wait(self, job: PendingJob, since: float, now: float) -> str | None:
        """Return what has held a call back, if that took most of the time from ``since``."""
        waited = min(job.held_until, now) - since
        if waited <= 0 or waited < (now - since) / 2:
            return None

        cause_ahead, reported_at = self._key_waits.get(job.address.key, (None, now))
        cause = job.held_for or (cause_ahead if reported_at >= since else None)
        if cause is None:
            key = describe_key(self._keys.decode(job.address.key))
            cause = f"the key {key}, which is busy with earlier calls of this node"
        return f"it has waited {format_duration(waited)} for {cause}"

    def _forget_old_redirects(self) -> None:
        if self._workers is not self.view.workers:
            self._workers = self.view.workers
            self._redirects.clear()

    # -- when a call goes -------------------------------------------------------------------------

    def enter_line(self, name: Hashable, job: PendingJob, sender: Sender) -> None:
        """Add a call to the line ``name``. `leave_line` must follow.

        If it must wait, this sets `PendingJob.is_behind`, and later calls `Sender.on_first`.
        """
        line = self._lines.get(name)
        if line is None:
            line = self._lines[name] = _Line(name)
        elif line.active < self._concurrency:
            line.active += 1
        else:
            line.waiting = line.waiting or OrderedDict()
            line.waiting[job] = sender
            job.is_behind = True
            job.held_until = math.inf
        job.line = line

    def leaders(self, jobs: Iterable[PendingJob]) -> Iterator[tuple[PendingJob, Behind]]:
        """Yield the jobs that may lead a convoy, each with the calls that wait behind it."""
        if self._concurrency > 1:
            return
        for job in jobs:
            line: _Line | None = job.line
            if line is None or not line.waiting or job.is_behind:
                continue
            # Calls that are about to time out stay here, where `_advance` can pass over them.
            is_late = line.is_overloaded and job.deadline < job.sent_at + AHEAD_TIMEOUT
            if job.may_join_convoy and not is_late:
                yield job, line.waiting.items()

    def leave_line(self, job: PendingJob) -> None:
        """Remove a call that has ended, or that later calls may overtake. Repeats do nothing."""
        line: _Line | None = job.line
        if line is None:
            return

        job.line = None
        if not line.waiting:
            line.active -= 1
            if not line.active:
                del self._lines[line.name]
        elif line.waiting.pop(job, None) is None:
            self._advance(line, line.waiting, job)

    def _advance(
        self, line: _Line, waiting: OrderedDict[PendingJob, Sender], ended: PendingJob
    ) -> None:
        now = trio.current_time()
        if ended.attempt and now >= ended.deadline:
            line.is_overloaded = True
        elif ended.attempt:
            line.run_time = now - ended.sent_at

        # Under overload, the oldest call is always about to time out, and would run in vain.
        # It cannot run after a later call either, so it is left to its timeout.
        cutoff = now + line.run_time
        job, sender = waiting.popitem(last=False)
        while line.is_overloaded and job.deadline < cutoff and waiting and job.worker is None:
            if next(reversed(waiting)).deadline < cutoff:
                break
            job.line = None
            job, sender = waiting.popitem(last=False)
        job.is_behind = False
        job.held_until = now
        sender.on_first(job)
