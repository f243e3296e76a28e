"""Pauses a tree of Trio tasks, as if they were a process that does not run.

Trio has no API for this, so it takes the tasks out of Trio's run queue.
"""

from contextlib import contextmanager

import trio


class Pauses(trio.abc.Instrument):
    def __init__(self):
        self._run_queue = trio._core._run.GLOBAL_RUN_CONTEXT.runner.runq
        self._held_tasks = {}  # For the root of each paused tree, its runnable tasks.

    def pause(self, root):
        """Stop running ``root`` and its descendants. The caller must not be one of them."""
        self._held_tasks.setdefault(root, [])
        for task in tuple(self._run_queue):
            self.task_scheduled(task)

    def resume(self, root):
        self._run_queue.extend(self._held_tasks.pop(root, ()))

    def task_scheduled(self, task):
        ancestor = task if self._held_tasks else None
        while ancestor is not None:
            if ancestor in self._held_tasks:
                self._run_queue.remove(task)
                self._held_tasks[ancestor].append(task)
                return
            nursery = ancestor.parent_nursery
            ancestor = nursery and nursery.parent_task


@contextmanager
def open_pauses():
    """Yield a `Pauses`. On exit, all tasks resume."""
    pauses = Pauses()
    trio.lowlevel.add_instrument(pauses)
    try:
        yield pauses
    finally:
        trio.lowlevel.remove_instrument(pauses)
        for root in tuple(pauses._held_tasks):
            pauses.resume(root)
