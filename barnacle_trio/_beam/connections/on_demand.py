"""A task that is started when it first has work, and sleeps between its runs."""

from collections.abc import Awaitable, Callable

import trio


class TaskOnDemand:
    """Runs ``function`` in a task of ``nursery`` after `wake` was called.

    `wake` does nothing while the function runs, so that must return only when no work is left.
    """

    def __init__(
        self, nursery: trio.Nursery, function: Callable[[], Awaitable[None]], name: str
    ) -> None:
        self._nursery = nursery
        self._function = function
        self._name = name
        self._scope: trio.CancelScope | None = None  # None until the task is started
        self._sleeping: trio.lowlevel.Task | None = None
        self._is_cancelled = False
        self._ended = trio.Event()

    @trio.lowlevel.enable_ki_protection
    def wake(self) -> None:
        """Wake or start the task."""
        if self._is_cancelled:
            return

        if self._sleeping is not None:
            task, self._sleeping = self._sleeping, None
            trio.lowlevel.reschedule(task)
        elif self._scope is None:
            scope = trio.CancelScope()
            self._nursery.start_soon(self._run, scope, name=self._name)
            self._scope = scope

    def cancel(self) -> None:
        """Cancel the task, if it was started. From now on, `wake` does nothing."""
        self._is_cancelled = True
        if self._scope is not None:
            self._scope.cancel("the task is no longer needed")

    async def wait_cancelled(self) -> None:
        """Wait until the task has ended after `cancel`. The wait itself cannot be cancelled."""
        if self._scope is not None:
            with trio.CancelScope(shield=True):
                await self._ended.wait()

    @trio.lowlevel.enable_ki_protection  # Ctrl-C belongs to the main task.
    async def _run(self, scope: trio.CancelScope) -> None:
        try:
            with scope:
                await trio.lowlevel.checkpoint()  # Let other tasks add work to the first run.
                while True:
                    await self._function()
                    self._sleeping = trio.lowlevel.current_task()
                    await trio.lowlevel.wait_task_rescheduled(self._abort_sleep)
        finally:
            self._ended.set()

    def _abort_sleep(self, _raise_cancel: object) -> trio.lowlevel.Abort:
        self._sleeping = None
        return trio.lowlevel.Abort.SUCCEEDED
