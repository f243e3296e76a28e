"""Stops the lock blocks and singleton jobs of a node before it leaves the cluster."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

import trio

from barnacle_trio._base.phase import Phase
from barnacle_trio._base.task_context import is_serving_peer
from barnacle_trio._base.user_code import calling_task, is_cancelled_asyncio_task
from .asyncio_cleanup import cancel_once

NODE_CLOSED = "this node was closed"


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
        self._scope_counts: Counter[object] = Counter()  # for each task that has a scope
        self._work_finished = trio.Event()

    @contextmanager
    def track(self, scope: trio.CancelScope) -> Iterator[None]:
        """Cancel ``scope`` if the node leaves while the block is running."""
        self.was_used = True
        task = calling_task()
        self._task_by_scope[scope] = task
        self._scope_counts[task] += 1
        if self.stopped:
            scope.cancel(NODE_CLOSED)
        try:
            yield
        finally:
            del self._task_by_scope[scope]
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
        """Return whether a task, or one of its ancestors in Trio, is in a tracked scope."""
        while not self.is_run_by(task):
            if not isinstance(task, trio.lowlevel.Task) or task.parent_nursery is None:
                return False
            task = task.parent_nursery.parent_task
        return True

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

    async def raise_closed(self, message: str) -> NoReturn:
        """Wait until this node has left the cluster, then raise `trio.ClosedResourceError`.

        Raising earlier could cancel a sibling task that runs `drain`, or calls in flight. The wait
        is skipped if `drain` itself waits for this task, because the task is handling a call from
        a peer or is cleaning up under a lock.
        """
        drain_waits_for_us = is_serving_peer.get() or self.is_run_by(calling_task())
        if not drain_waits_for_us:
            await self._phase.wait_closed()
        raise trio.ClosedResourceError(message)
