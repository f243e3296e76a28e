"""Runs a job or a gen_server on one node of the cluster at a time, under a global name.

A singleton holds a lock beside its name, because only the lock follows the rule for partitions. The
lock comes first, so that no standby registers the name while the owner is briefly disconnected. The
name alone excludes BEAM nodes.
"""

import logging
import math
import random
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from enum import Enum, auto
from typing import Any

import trio

from barnacle_trio._base.callables import async_callable_problem, function_name
from barnacle_trio._base.errors import (
    ConfigurationError,
    ConnectError,
    ProcessDown,
    ProcessExit,
    RemoteError,
)
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.validation import check_count
from barnacle_trio._beam.processes.inbox import Down, Inbox
from barnacle_trio._beam.processes.links import NOCONNECTION
from barnacle_trio._owners.context import NodeContext
from barnacle_trio._owners.exclusive_work import NODE_CLOSED, ExclusiveWork
from barnacle_trio._owners.locks.blocks import Locks
from barnacle_trio._owners.names.names import GlobalNames
from barnacle_trio._owners.rules.limits import retry_delay
from barnacle_trio.etf import Atom
from .candidates import Candidate, Candidates, create_candidate
from .jobs import NAME_CHECK_INTERVAL, Finished, SingletonJobs

logger = logging.getLogger("barnacle_trio.messages")

# The maximum random delay, in seconds, before trying to register a name that seems free.
REGISTER_JITTER = 0.02
# Seconds after which a standby node checks again whether the name is free.
STANDBY_POLL_INTERVAL = 10.0
# Seconds to wait for enough nodes before logging a warning.
QUORUM_WARNING_DELAY = 10.0
# The minimum seconds between two warnings about why the job cannot run.
WARNING_INTERVAL = 60.0
# Seconds after which a node that does not get the lock stands by, even if nobody has the name yet.
STANDBY_DELAY = 1.0
# After losing an owner, the first attempt waits only this fraction of `loss_detection_delay`.
FIRST_DELAY_FRACTION = 0.25

# The lock of a singleton is a tuple of this tag and its name.
SINGLETON = Atom("barnacle_singleton")


class _Outcome(Enum):
    """Why an attempt to run a job has ended without its result."""

    LOCK_TAKEN = auto()
    NAME_TAKEN = auto()
    INTERRUPTED = auto()


class Singletons:
    """Runs jobs under global names. The node that gets the lock and the name runs the job."""

    def __init__(
        self, names: GlobalNames, context: NodeContext, work: ExclusiveWork, locks: Locks
    ) -> None:
        self._names = names
        self._work = work
        self._locks = locks
        self._driver = context.driver
        self._phase = context.processes.phase
        self._joining = context.joining
        self._messaging = context.messaging
        self._jobs = SingletonJobs(names, context, work, locks)
        self.candidates = Candidates(names, context.joining, work, self._phase, self._jobs.obstacle)
        self.crashes = self._jobs.crashes

    async def run[Result](
        self,
        name: Any,
        job: Callable[[], Awaitable[Result]],
        at_least: int,
        on_standby: Callable[[], object] = lambda: None,
        candidate: Candidate | None = None,
    ) -> Result | None:
        """Implement `Node.run_singleton`. Calls ``on_standby`` whenever the job cannot run here.

        ``candidate`` is the record for the status, if the caller also writes to it.
        """
        _check_job(job)
        check_count("at_least", at_least)
        if self._work.stopped:
            await self._work.raise_closed(NODE_CLOSED)

        self._work.was_used = True  # A standby can take over while its node drains.
        candidate = candidate or create_candidate(name, at_least)
        try:
            with (
                self._names.expect(name),
                self.candidates.include(candidate),
                self._driver.needed(),
            ):
                return await self._compete(name, job, at_least, on_standby, candidate)
        except trio.ClosedResourceError:
            if not self._work.stopped:
                raise

        # The node is leaving. An exception would end the program before the drain is complete.
        await trio.lowlevel.checkpoint()
        return None

    async def _compete[Result](
        self,
        name: Any,
        job: Callable[[], Awaitable[Result]],
        at_least: int,
        on_standby: Callable[[], object],
        candidate: Candidate,
    ) -> Result:
        """Alternate between standing by and running the job, until the job finishes here."""
        log = RateLimitedLogger(logger, interval=WARNING_INTERVAL)
        failures = 0
        stand_by_at = math.inf
        while True:
            await self._joining.wait()
            if self._jobs.obstacle(at_least):
                candidate.forget_attempt()
                on_standby()
            await self._wait_until_eligible(name, at_least, log)

            # After a random delay, most standby nodes find that another node has already taken the
            # lock, and so do not need to request it.
            await trio.sleep(REGISTER_JITTER * random.random())
            await self._joining.wait()  # A sibling task may have started the barnacle meanwhile.

            stand_by_at = min(stand_by_at, trio.current_time() + STANDBY_DELAY)
            outcome = await self._try_to_run(name, job, at_least, candidate)
            if isinstance(outcome, Finished):
                return outcome.result

            match outcome:
                case Exception() as error:
                    log.warning("the singleton %s cannot get its name: %s", safe_repr(name), error)
                    candidate.record_error(error)
                    on_standby()
                    await trio.sleep(NAME_CHECK_INTERVAL * random.random())
                case _Outcome.INTERRUPTED:
                    failures = 0
                case _Outcome.LOCK_TAKEN | _Outcome.NAME_TAKEN:
                    is_name_taken = outcome is _Outcome.NAME_TAKEN
                    if is_name_taken or trio.current_time() >= stand_by_at:
                        on_standby()
                    if await self._stand_by(name, candidate, on_standby, is_refused=is_name_taken):
                        failures = 0
                    else:
                        # The winner has not registered the name yet, or some nodes do not know yet
                        # that the previous owner is gone.
                        failures += 1
                        await trio.sleep(retry_delay(failures, random.random()))

    async def _try_to_run[Result](
        self, name: Any, job: Callable[[], Awaitable[Result]], at_least: int, candidate: Candidate
    ) -> Finished[Result] | _Outcome | Exception:
        """Run the job if this node gets the lock and the name. Return any error of these steps."""
        async with AsyncExitStack() as stack:
            try:
                with self._names.expect(name):  # Its end releases the waiting lookups.
                    lock = await stack.enter_async_context(self._locks.try_hold((SINGLETON, name)))
                    if lock is None:
                        return _Outcome.LOCK_TAKEN

                    stack.enter_context(self._phase.owning_work())
                    # The end of this process frees the name, before the lock is released.
                    inbox = stack.enter_context(self._messaging.open_inbox(None, max_length=0))
                    candidate.pid = inbox.pid
                    is_ours = await self._names.register(name, inbox.pid)
            except (ConnectError, ProcessDown, RemoteError) as error:
                return error

            if not (is_ours or inbox.ended):
                candidate.record_refusal(candidate.holder)  # `_stand_by` looks the holder up again.
                return _Outcome.NAME_TAKEN
            # The process has ended if it has already lost a name conflict.
            if inbox.ended or await self._has_rival(name, inbox) or inbox.ended:
                return _Outcome.INTERRUPTED
            finished = await self._jobs.run(name, job, at_least, inbox, lock, candidate)
            return finished or _Outcome.INTERRUPTED

    async def _has_rival(self, name: Any, inbox: Inbox) -> bool:
        """Return whether some member has given the name to another process.

        A member that has just been cut off from the others grants a name without asking them.
        """
        return bool(await self._names.whereis_everywhere(name) - {None, inbox.pid})

    async def _wait_until_eligible(self, name: Any, at_least: int, log: RateLimitedLogger) -> None:
        warn_at = trio.current_time() + QUORUM_WARNING_DELAY
        has_warned = False
        while not self._work.stopped and (problem := self._jobs.obstacle(at_least)):
            if self._phase.is_cordoned or self._driver.is_stopped:  # The node has logged that.
                warn_at = trio.current_time() + QUORUM_WARNING_DELAY
            elif trio.current_time() >= warn_at:
                log.warning("the singleton %s is waiting: %s", safe_repr(name), problem)
                has_warned = True
            await self._jobs.wait_for_change()

        await trio.lowlevel.checkpoint()
        if self._work.stopped:
            raise trio.ClosedResourceError(NODE_CLOSED)
        if has_warned:
            logger.info("the singleton %s is no longer waiting for nodes", safe_repr(name))

    async def _stand_by(
        self, name: Any, candidate: Candidate, on_standby: Callable[[], object], *, is_refused: bool
    ) -> bool:
        """Wait until the process that has the global name may have lost it, and return True.

        Returns False without waiting if no process has the name. ``is_refused`` says that the
        members have just refused the name, whereas otherwise only the lock was refused.
        """
        holders = [pid for pid in await self._names.whereis_everywhere(name) if pid is not None]
        if not holders:
            if is_refused:
                candidate.record_refusal(None)
            else:
                candidate.record_lock_refusal()
            return False

        holder = holders[0]
        candidate.record_refusal(holder)
        on_standby()
        with (
            self._messaging.open_inbox(None, max_length=0) as inbox,
            trio.move_on_after(STANDBY_POLL_INTERVAL),
            suppress(ProcessExit),
        ):
            self._messaging.process(inbox).monitor(holder)
            down = await inbox.receive(lambda message: type(message) is Down)
            if holder.node != inbox.pid.node:  # A local job records its own end.
                self.crashes.record_remote_end(candidate.label, holder.node.name, down.reason)

            delay = self._names.loss_detection_delay * random.random()
            if holder != candidate.unreachable_holder:
                delay *= FIRST_DELAY_FRACTION
            candidate.record_holder_down(is_unreachable=down.reason is NOCONNECTION)
            if down.reason is NOCONNECTION:
                await trio.sleep(delay)
        return True


def _check_job(job: object) -> None:
    problem = async_callable_problem(job)
    if problem is not None:
        # The job's `repr` could show a token that is bound to it.
        kind = type(job).__qualname__
        subject = function_name(job) if callable(job) else f"an object of type {kind}"
        raise ConfigurationError(f"job must be an async function; {subject} {problem}")
