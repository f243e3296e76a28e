"""Lets a job give up its slot while it waits for jobs that it has submitted."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from threading import get_ident
from typing import Protocol

from barnacle_trio._execution.running import thread_released
from barnacle_trio._util.task_context import held_locks
from .protocol import Level


class SlotHolder(Protocol):
    """A running call of a job function."""

    loop_thread: int

    @property
    def is_over(self) -> bool:
        """Whether the call has ended. Tasks that it started elsewhere may still submit jobs."""

    @property
    def level(self) -> Level:
        """The nesting level at which the running job was submitted."""

    def release_slot(self, *, holds_lock: bool) -> None:
        """Free this job's worker slot, so that other jobs can run while this one waits."""

    async def reacquire_slot(self, *, holds_lock: bool) -> None:
        """Undo one `release_slot`. If no other release is outstanding, wait for a free slot."""


current_job: ContextVar[SlotHolder | None] = ContextVar("current job", default=None)


def _enclosing_job() -> SlotHolder | None:
    """Return the running job to which the current task belongs, if any.

    A plain function may run an event loop of its own. Its tasks inherit `current_job`, but they
    submit to other nodes, and must not touch the job's worker from their thread.
    """
    job = current_job.get()
    if job is None or job.is_over or job.loop_thread != get_ident():
        return None
    return job


def submission_level() -> Level:
    """Return the nesting level for any job that the current task submits."""
    job = _enclosing_job()
    if job is None:
        return Level.TOP
    if job.level is Level.LOCKED or held_locks.get():
        return Level.LOCKED
    return Level.NESTED


@asynccontextmanager
async def slot_released() -> AsyncIterator[None]:
    """If the current task belongs to a job, free the job's slot during the block."""
    job = _enclosing_job()
    if job is None:
        yield
        return

    job.release_slot(holds_lock=bool(held_locks.get()))
    with thread_released():
        try:
            yield
        finally:
            await job.reacquire_slot(holds_lock=bool(held_locks.get()))  # noqa: ASYNC102 - shields
