"""Runs the job of an elected singleton, and cancels it when this node may no longer run it."""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import trio

from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.logs import LogLimiter
from barnacle_trio._base.user_code import log_cleanup_errors
from barnacle_trio._beam.processes.inbox import Inbox
from barnacle_trio._owners.context import NodeContext
from barnacle_trio._owners.exclusive_work import ExclusiveWork
from barnacle_trio._owners.locks.blocks import Locks
from barnacle_trio._owners.locks.single_lock import SingleLock
from barnacle_trio._owners.names.names import GlobalNames
from .candidates import Candidate
from .crashes import SingletonCrashes

logger = logging.getLogger("barnacle_trio.messages")

# Seconds between checks that the running job still has its name.
NAME_CHECK_INTERVAL = 1.0
# The minimum seconds between two lines about the start of a job that the program keeps restarting.
START_LOG_INTERVAL = 600.0

CORDONED = "this node is cordoned"


@dataclass(frozen=True, slots=True)
class Finished[Result]:
    result: Result


class SingletonJobs:
    """The running jobs of one node, and the conditions under which it may run them."""

    def __init__(
        self, names: GlobalNames, context: NodeContext, work: ExclusiveWork, locks: Locks
    ) -> None:
        self._names = names
        self._work = work
        self._locks = locks
        self._driver = context.driver
        self._phase = context.processes.phase
        self._calls = context.processes.work
        self._nursery = context.nursery
        self._start_log = LogLimiter(START_LOG_INTERVAL)
        self.crashes = SingletonCrashes()

    def _quorum_problem(self, at_least: int) -> str | None:
        """Return why the connected nodes are not enough to run a job, or None if they are."""
        reason = self._names.unavailable_reason()
        count = self._names.node_count()
        if reason is None and count < at_least:
            counted = self._names.counted_nodes
            return f"it needs {at_least} {counted}, and has {count} including this one"
        return reason

    def obstacle(self, at_least: int) -> str | None:
        """Return why this node cannot start a job, or None if it can."""
        if self._phase.is_cordoned:
            return CORDONED
        if stop := self._driver.stop:
            return stop.reason
        return self._quorum_problem(at_least) or self._locks.refusal

    async def wait_for_change(self) -> None:
        """Wait until an obstacle may have changed, or for `NAME_CHECK_INTERVAL` seconds."""
        changed = trio.Event()
        self._names.change_callbacks.add(changed.set)
        self._driver.change_callbacks.add(changed.set)
        try:
            with trio.move_on_after(NAME_CHECK_INTERVAL), self._phase.watching_service(changed.set):
                await changed.wait()
        finally:
            self._names.change_callbacks.discard(changed.set)
            self._driver.change_callbacks.discard(changed.set)

    async def run[Result](
        self,
        name: Any,
        job: Callable[[], Awaitable[Result]],
        at_least: int,
        inbox: Inbox,
        lock: SingleLock,
        candidate: Candidate,
    ) -> Finished[Result] | None:
        """Run the job, or return None if it is cancelled.

        That happens if the lock, the name or ``at_least`` is lost, and at a cordon.
        """
        job_scope = trio.CancelScope()
        watch_scope = trio.CancelScope()
        cordon_scope = trio.CancelScope()
        cancel_reasons: list[str] = []

        def cancel(reason: str) -> None:
            cancel_reasons.append(reason)
            job_scope.cancel(reason)

        def check_quorum() -> None:
            if problem := self._quorum_problem(at_least):
                cancel(problem)

        async def watch_name() -> None:
            with watch_scope:
                while True:
                    holders = await self._names.whereis_everywhere(name)
                    is_unregistered = holders == {None}
                    other_holders = holders - {None, inbox.pid}
                    if is_unregistered or other_holders:
                        break
                    await self.wait_for_change()
                cancel("its name was lost")

        async def watch_cordon() -> None:
            with cordon_scope:
                await self._wait_until_cordon_ends_jobs()
                cancel(CORDONED)

        lock.cancel = cancel
        inbox.on_exit = lambda: cancel("another process has its name")
        self._names.change_callbacks.add(check_quorum)
        self._nursery.start_soon(watch_name, name="check the name of a singleton")
        self._nursery.start_soon(watch_cordon, name="move a singleton at a cordon")
        if problem := lock.lost_because or self.obstacle(at_least):
            cancel(problem)

        label = f"the singleton {safe_repr(name)}"
        has_started = False
        try:
            with (
                candidate.running(),
                self._work.track(job_scope, "singleton", name),
                job_scope,
                log_cleanup_errors(label),
            ):
                await trio.lowlevel.checkpoint_if_cancelled()
                has_started = True
                self._log_start(label, was_cancelled=candidate.was_cancelled)
                with self.crashes.watch_job(candidate.label):
                    return Finished(await job())
        finally:
            watch_scope.cancel("the job has ended")
            cordon_scope.cancel("the job has ended")
            self._names.change_callbacks.discard(check_quorum)
            inbox.on_exit = None

        if has_started and cancel_reasons:
            candidate.was_cancelled = True
            level = logging.INFO if cancel_reasons[0] is CORDONED else logging.WARNING
            logger.log(level, "%s was cancelled here: %s", label, cancel_reasons[0])
        return None

    async def _wait_until_cordon_ends_jobs(self) -> None:
        """Wait until the node is cordoned, and its running calls have ended or their time is up.

        The job may be serving those calls, and its cancellation would then cancel them.
        """
        phase = self._phase
        while True:
            await phase.wait_until(lambda: phase.is_cordoned)
            if not self._calls.count_for_cordon() or trio.current_time() >= phase.cordon_deadline:
                return
            with (
                trio.move_on_at(phase.cordon_deadline) as scope,
                phase.watching_service(scope.cancel),
            ):
                await self._calls.wait_for_progress()

    def _log_start(self, label: str, *, was_cancelled: bool) -> None:
        if was_cancelled:
            # This line has no rate limit, or the warning about the cancellation could be the last.
            logger.info("%s started here again", label)
        elif passed := self._start_log.record(label, trio.current_time()):
            logger.info("%s started here%s", label, passed.note)
