"""Lets a running job give up its slot while it waits for the nested jobs that it submits."""

import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from threading import get_ident
from typing import Protocol

import trio

from barnacle_trio._base.task_context import detach_decimal_context, held_locks
from barnacle_trio._execution.running import RunningCall, current_call, thread_released
from .protocol import Level
from .queue_items import JobRequest


class SlotHolder(Protocol):
    """Has the slot of a call. ``holds_lock`` says if the waiting task has a cluster-wide lock."""

    def release_slot(self, holds_lock: bool) -> None: ...
    def request_slot(
        self, call: FunctionCall, holds_lock: bool, wake: Callable[[], object]
    ) -> None: ...


class FunctionCall(RunningCall):
    """One running call of a worker's function, for a single job or for a batch."""

    __slots__ = ("is_over", "requests", "turn")

    def __init__(self, name: str, requests: list[JobRequest], turn: SlotHolder) -> None:
        super().__init__(name)
        self.turn = turn
        self.requests = requests
        self.is_over = False  # Tasks that the call started elsewhere may still submit jobs.

    @property
    def level(self) -> Level:
        """The nesting level at which the call's jobs were submitted."""
        return self.requests[0].lane.level

    @property
    def is_cancelled(self) -> bool:
        return all(request.is_cancelled for request in self.requests)

    @property
    def deadline(self) -> float:
        """The time after which no submitter needs this call's result. Nested calls inherit it.

        It is infinite once the call has ended or was cancelled. Otherwise, an overloaded worker
        would pass over the nested calls that a shielded clean-up makes.
        """
        deadlines = (r.deadline or math.inf for r in self.requests if not r.is_cancelled)
        return math.inf if self.is_over else max(deadlines, default=math.inf)

    def enter_context(self) -> None:
        current_job.set(self)
        current_call.set(self)
        held_locks.set(set())
        detach_decimal_context()


current_job: ContextVar[FunctionCall | None] = ContextVar("current job", default=None)


def enclosing_job() -> FunctionCall | None:
    """Return the running job to which the current task belongs, if any.

    A sync function may run an event loop of its own in its thread. The tasks of that loop inherit
    `current_job`, but get None here: they belong to another `Node`, and must not touch the job's
    worker from their thread.
    """
    job = current_job.get()
    if job is None or job.is_over or job.loop_thread != get_ident():
        return None
    return job


def submission_level() -> Level:
    """Return the nesting level for any job that the current task submits."""
    job = enclosing_job()
    if job is None:
        return Level.TOP
    if job.level is Level.LOCKED or held_locks.get():
        return Level.LOCKED
    return Level.NESTED


@asynccontextmanager
async def slot_released() -> AsyncIterator[None]:
    """If the current task belongs to a job, free the job's slot during the block."""
    job = enclosing_job()
    if job is None:
        yield
        return

    job.turn.release_slot(bool(held_locks.get()))
    with thread_released():
        try:
            yield
        finally:
            await _reacquire_slot(job)  # noqa: ASYNC102 - shields


@trio.lowlevel.enable_ki_protection  # An interrupt inside `Event.wait` would corrupt Trio.
async def _reacquire_slot(job: FunctionCall) -> None:
    has_slot = trio.Event()
    job.turn.request_slot(job, bool(held_locks.get()), has_slot.set)

    # The wait is shielded, because a job can catch a timeout around its nested job and go on.
    if not has_slot.is_set():
        with trio.CancelScope(shield=True):
            await has_slot.wait()
