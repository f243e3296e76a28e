"""Finds the problems of a `Shards` that a worker sees only by comparing itself with the others.

Each worker announces its tasks, and whether its shards are stalled, by joining process groups.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from barnacle_trio._base.errors import ConfigurationError, printable
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.processes.groups import Scope
from barnacle_trio._beam.protocol import pg
from barnacle_trio.etf import Atom

logger = logging.getLogger("barnacle_trio.node")

TASK = Atom("barnacle_shard_task")
STALLED = Atom("barnacle_shards_stalled")

CHECK_INTERVAL = 5.0  # seconds
# A deployment that adds a task looks like a mistake for a while. With the interval, a task that is
# missing for a minute is reported by then.
MISSING_TASK_SECONDS = 60.0 - CHECK_INTERVAL
MAX_TASK_CHARS = 200
MAX_MISSING_TASKS = 20


class Comparison:
    """One worker's announcements about a `Shards`, and what it finds in those of its peers."""

    def __init__(self, shards_name: str, scope: Scope, local: NodeName) -> None:
        self._shards_name = shards_name
        self._scope = scope
        self._local = local
        self._has_tasks = (TASK, shards_name.encode())
        self._stalled = (STALLED, shards_name.encode())
        self._is_stalled = False
        self._missing_since: dict[bytes, float] = {}
        self._reported: list[bytes] = []

    # -- Tasks -------------------------------------------------------------------------------------

    @contextmanager
    def running_task(self, name: str) -> Iterator[None]:
        """Announce that this node is in `Node.run_sharded` during the block."""
        groups = (self._has_tasks, (*self._has_tasks, name[:MAX_TASK_CHARS].encode()))
        try:
            for group in groups:
                self._join(group)
            yield
        finally:
            for group in groups:
                self._scope.leave(self._scope.pid, group)

    def check_tasks(self, now: float, *, holds_shards: bool) -> None:
        """Look for tasks that only other workers run. Call it every `CHECK_INTERVAL`."""
        missing: set[bytes] = set()
        if holds_shards and (peers := self._peers_in(self._has_tasks)):
            missing = self._tasks_on(peers) - self._tasks_on({self._local})

        tasks = sorted(missing)[:MAX_MISSING_TASKS]
        self._missing_since = {task: self._missing_since.get(task, now) for task in tasks}
        lasting = [
            task for task in tasks if now >= self._missing_since[task] + MISSING_TASK_SECONDS
        ]
        for task in lasting:
            if task not in self._reported:
                logger.error("[%s] %s", self._shards_name, _describe_missing(task))
        self._reported = lasting

    def missing_tasks(self) -> list[str]:
        return list(map(_describe_missing, self._reported))

    def _tasks_on(self, nodes: set[NodeName]) -> set[bytes]:
        marker = TASK.name.encode()  # Decoding the names of all groups would be slow.
        keys = {key for node in nodes for key in self._scope.keys_on(node) if marker in key}
        tasks = set()
        for key in keys:
            match pg.name_of(key):
                case (tag, shards, bytes(task)) if (tag, shards) == self._has_tasks:
                    tasks.add(task)
        return tasks

    # -- Stalled shards ----------------------------------------------------------------------------

    def set_stalled(self, *, is_stalled: bool) -> None:
        """Announce whether calls have long been waiting for some of this worker's shards."""
        if is_stalled and not self._is_stalled:
            self._join(self._stalled)
        elif self._is_stalled and not is_stalled:
            self._scope.leave(self._scope.pid, self._stalled)
        self._is_stalled = is_stalled

    def stalled_peers(self) -> list[NodeName]:
        return sorted(self._peers_in(self._stalled))

    def _peers_in(self, group: Any) -> set[NodeName]:
        return {NodeName(pid.node.name) for pid in self._scope.counts(group)} - {self._local}

    def _join(self, group: Any) -> None:
        with suppress(ConfigurationError):  # The node may have no memberships left.
            self._scope.join(self._scope.pid, group)


def _describe_missing(task: bytes) -> str:
    name = printable(task[:MAX_TASK_CHARS].decode(errors="replace"))
    return (
        f"other workers run {name}() for each key, but this one does not, so it runs nowhere for "
        "the keys here: call run_sharded() with it on all workers, or give it a Shards of its own"
    )
