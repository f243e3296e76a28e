"""Stops the lock blocks and singleton jobs of a node before it leaves the cluster."""

import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import islice
from typing import Any, NoReturn

import trio

from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.phase import Phase
from barnacle_trio._base.task_context import is_serving_peer
from barnacle_trio._base.user_code import calling_task, is_cancelled_asyncio_task, tasks_waiting_for
from .asyncio_cleanup import cancel_once

logger = logging.getLogger("barnacle_trio.node")

NODE_CLOSED = "this node was closed"
# Seconds after which `ExclusiveWork.outlast` logs what it waits for, and how many it names.
LOG_WAIT_AFTER = 1.0
MAX_LOGGED_NAMES = 10

# This links a singleton's job on asyncio to the task that runs it, which nothing else does.
_last_scope: ContextVar[trio.CancelScope | None] = ContextVar("last tracked scope", default=None)


class ExclusiveWork:
    """Tracks the `Node.lock` blocks and singleton jobs that are running on this node.

    They must stop before the node leaves the cluster, because other nodes then take over.
    """

    def __init__(self, phase: Phase) -> None:
        # True once the node is leaving. New work is then cancelled immediately.
        self.stopped = False
        self.was_used = False
        self._phase = phase
        self._task_by_scope: dict[trio.CancelScope, object] = {}
        self._labels: dict[trio.CancelScope, tuple[str, Any]] = {}
        self._leaving_tasks: Counter[object] = Counter()  # see `leaving`
        self._scope_counts: Counter[object] = Counter()  # for each task that has a scope
        self._work_finished = trio.Event()
        self._delays_leaving = False

    @contextmanager
    def track(self, scope: trio.CancelScope, kind: str, name: Any) -> Iterator[None]:
        """Cancel ``scope`` if the node leaves during the block. The rest is for the log."""
        self.was_used = True
        task = calling_task()
        self._task_by_scope[scope] = task
        self._labels[scope] = kind, name
        self._scope_counts[task] += 1
        _last_scope.set(scope)
        if self.stopped:
            scope.cancel(NODE_CLOSED)
        try:
            yield
        finally:
            del self._task_by_scope[scope], self._labels[scope]
            self._scope_counts[task] -= 1
            if not self._scope_counts[task]:
                del self._scope_counts[task]
            self._work_finished.set()

    def task_in(self, scope: trio.CancelScope) -> object:
        """Return the task that has entered a tracked scope, or None."""
        return self._task_by_scope.get(scope)

    def is_run_by(self, task: object) -> bool:
        """Return whether a task is in a tracked scope."""
        return task in self._scope_counts

    def encloses(self, task: object) -> bool:
        """Return whether a task, or one that waits for it, is in a tracked scope."""
        return any(map(self.is_run_by, tasks_waiting_for(task)))

    def _enclosing_tasks(self) -> set[object]:
        """Return the tasks whose tracked scopes cannot end before the calling task continues."""
        tasks = tasks_waiting_for(calling_task())
        if (scope := _last_scope.get()) in self._task_by_scope:
            tasks |= tasks_waiting_for(self._task_by_scope[scope])
        return tasks & self._scope_counts.keys()

    @contextmanager
    def leaving(self) -> Iterator[None]:
        """Enclose a wait for the node to leave. `outlast` then ignores the locks around it."""
        tasks = Counter(self._enclosing_tasks())
        self._leaving_tasks += tasks
        self._work_finished.set()
        try:
            yield
        finally:
            self._leaving_tasks -= tasks

    async def _wait_for_progress(self) -> None:
        if self._work_finished.is_set():
            self._work_finished = trio.Event()
        await self._work_finished.wait()

    def cancel(self, *, spare_cleanup: bool = False) -> None:
        """Cancel all lock blocks and singleton jobs, including those that start later.

        With ``spare_cleanup``, skip the asyncio tasks that are already cancelled.
        """
        self.stopped = True
        for scope, task in tuple(self._task_by_scope.items()):
            if not (spare_cleanup and is_cancelled_asyncio_task(task)):
                scope.cancel(NODE_CLOSED)

    async def cancel_and_wait(self, cleanup_deadline: float) -> None:
        """Cancel all lock blocks and singleton jobs, and wait for those in other tasks to end.

        An asyncio task that is already cancelled has until ``cleanup_deadline`` to clean up.
        """
        self.stopped = True
        try:
            with trio.move_on_at(cleanup_deadline):
                await cancel_once(self._task_by_scope, NODE_CLOSED)
        finally:
            self.cancel()
        await trio.lowlevel.checkpoint()
        while any(task is not trio.lowlevel.current_task() for task in self._scope_counts):
            await self._wait_for_progress()

    async def outlast(self) -> None:
        """Cancel all code under locks, and wait until it has ended, however long that takes.

        Peers take a goodbye or a closed port for the end of that code (rule 10).
        """
        self.cancel()
        with trio.move_on_after(LOG_WAIT_AFTER):  # noqa: ASYNC912 - usually nothing runs
            while self._awaited_labels():
                await self._wait_for_progress()
        self._delays_leaving = True
        if (text := self.describe_delay()) is not None:
            logger.warning("%s", text)
        while self._awaited_labels():
            await self._wait_for_progress()

    def describe_delay(self) -> str | None:
        """Say what `outlast` waits for, if it has been waiting for a while."""
        if not self._delays_leaving or not (labels := self._awaited_labels()):
            return None
        names = ", ".join(f"the {kind} {safe_repr(name)}" for kind, name in labels)
        return (
            f"this node cannot leave before the cancelled code under {names} has ended, because "
            "another node would take over beside it. A thread cannot be cancelled: give its work a "
            "timeout, or kill this process"
        )

    def _awaited_labels(self) -> list[tuple[str, Any]]:
        scopes = (s for s, task in self._task_by_scope.items() if task not in self._leaving_tasks)
        return [self._labels[scope] for scope in islice(scopes, MAX_LOGGED_NAMES)]

    async def raise_closed(self, message: str) -> NoReturn:
        """Wait until this node has left the cluster, then raise `trio.ClosedResourceError`.

        Raising earlier could cancel a sibling task that runs `drain`, or calls in flight. The wait
        is skipped if `drain` itself waits for this task, because the task is handling a call from
        a peer or is cleaning up under a lock.
        """
        drain_waits_for_us = is_serving_peer.get() or self._enclosing_tasks()
        if not drain_waits_for_us:
            await self._phase.wait_closed()
        raise trio.ClosedResourceError(message)
