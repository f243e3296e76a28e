"""Runs a job or a gen_server on one node of the cluster at a time, under a global name.

A singleton holds a lock beside its name, because only the lock follows the rule for partitions. The
lock comes first, so that no standby registers the name while the owner is briefly disconnected. The
name alone excludes BEAM nodes and nodes of version 2.
"""

import logging
import math
import random
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Any

import trio

from barnacle_trio._base.background import open_background
from barnacle_trio._base.callables import async_callable_problem, function_name
from barnacle_trio._base.errors import (
    BarnacleError,
    ConfigurationError,
    ConnectError,
    ProcessDown,
    ProcessExit,
    RemoteError,
)
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.logs import LogLimiter, RateLimitedLogger
from barnacle_trio._base.user_code import log_cleanup_errors
from barnacle_trio._base.validation import check_count
from barnacle_trio._beam.processes.gen_server import GenServer
from barnacle_trio._beam.processes.inbox import Down, Inbox
from barnacle_trio._beam.processes.links import NOCONNECTION
from barnacle_trio._beam.processes.mailbox import Process
from barnacle_trio.etf import Atom
from .candidates import Candidate, Candidates, create_candidate, singleton_label
from .context import NodeContext
from .exclusive_work import NODE_CLOSED, ExclusiveWork
from .lock_protocol import retry_delay
from .locks import Claim, Locks
from .names import GlobalNames
from .singleton_crashes import SingletonCrashes

logger = logging.getLogger("barnacle_trio.messages")

# Seconds between checks that the running job still has its name.
NAME_CHECK_INTERVAL = 1.0
# The maximum random delay, in seconds, before trying to register a name that seems free.
REGISTER_JITTER = 0.02
# Seconds after which a standby node checks again whether the name is free.
STANDBY_POLL_INTERVAL = 10.0
# Seconds to wait for enough nodes before logging a warning.
QUORUM_WARNING_DELAY = 10.0
# The minimum seconds between two warnings about why the job cannot run.
WARNING_INTERVAL = 60.0
# The minimum seconds between two lines about the start of a job that the program keeps restarting.
START_LOG_INTERVAL = 600.0
# Seconds between attempts to register a server's name while its previous process still has it.
SERVER_NAME_RETRY_DELAY = 0.1
# Seconds after which a node that does not get the lock stands by, even if nobody has the name yet.
STANDBY_DELAY = 1.0
# After losing an owner, the first attempt waits only this fraction of `loss_detection_delay`.
FIRST_DELAY_FRACTION = 0.25

# The lock of a singleton is a tuple of this tag and its name.
SINGLETON = Atom("barnacle_singleton")

CORDONED = "this node is cordoned"


class _Outcome(Enum):
    """Why an attempt to run a job has ended without its result."""

    LOCK_TAKEN = auto()
    NAME_TAKEN = auto()
    INTERRUPTED = auto()


@dataclass(frozen=True, slots=True)
class _Finished[Result]:
    result: Result


class Singletons:
    """Runs jobs under global names. The node that gets the lock and the name runs the job."""

    def __init__(
        self, names: GlobalNames, context: NodeContext, work: ExclusiveWork, locks: Locks
    ) -> None:
        self._names = names
        self._work = work
        self._locks = locks
        self._quorum = context.quorum
        self._phase = context.processes.phase
        self._calls = context.processes.work
        self._joining = context.joining
        self._messaging = context.messaging
        self._nursery = context.nursery
        self._start_log = LogLimiter(START_LOG_INTERVAL)
        self.candidates = Candidates(names, context.joining, work, self._phase, self._obstacle)
        self.crashes = SingletonCrashes()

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
                self._quorum.needed(),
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
            if self._obstacle(at_least):
                candidate.forget_attempt()
                on_standby()
            await self._wait_until_eligible(name, at_least, log)

            # After a random delay, most standby nodes find that another node has already taken the
            # lock, and so do not need to request it.
            await trio.sleep(REGISTER_JITTER * random.random())
            await self._joining.wait()  # A sibling task may have started the barnacle meanwhile.

            stand_by_at = min(stand_by_at, trio.current_time() + STANDBY_DELAY)
            outcome = await self._try_to_run(name, job, at_least, candidate)
            if isinstance(outcome, _Finished):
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
    ) -> _Finished[Result] | _Outcome | Exception:
        """Run the job if this node gets the lock and the name. Return any error of these steps."""
        async with AsyncExitStack() as stack:
            try:
                with self._names.expect(name):  # Its end releases the waiting lookups.
                    claim = await stack.enter_async_context(self._locks.try_hold((SINGLETON, name)))
                    if not claim.is_held:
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
            return await self._run_job(name, job, at_least, inbox, claim, candidate)

    async def _has_rival(self, name: Any, inbox: Inbox) -> bool:
        """Return whether some member has given the name to another process.

        A member that has just been cut off from the others grants a name without asking them.
        """
        return bool(await self._names.whereis_everywhere(name) - {None, inbox.pid})

    def _quorum_problem(self, at_least: int) -> str | None:
        """Return why the connected nodes are not enough to run a job, or None if they are."""
        reason = self._names.unavailable_reason()
        count = self._names.node_count()
        if reason is None and count < at_least:
            counted = self._names.counted_nodes
            return f"it needs {at_least} {counted}, and has {count} including this one"
        return reason

    def _obstacle(self, at_least: int) -> str | None:
        """Return why this node cannot start a job, or None if it can."""
        if self._phase.is_cordoned:
            return CORDONED
        if stop := self._quorum.stop:
            return stop.reason
        return self._quorum_problem(at_least) or self._locks.refusal

    async def _wait_until_eligible(self, name: Any, at_least: int, log: RateLimitedLogger) -> None:
        warn_at = trio.current_time() + QUORUM_WARNING_DELAY
        has_warned = False
        while not self._work.stopped and (problem := self._obstacle(at_least)):
            if self._phase.is_cordoned or self._quorum.is_stopped:  # The node has logged that.
                warn_at = trio.current_time() + QUORUM_WARNING_DELAY
            elif trio.current_time() >= warn_at:
                log.warning("the singleton %s is waiting: %s", safe_repr(name), problem)
                has_warned = True
            await self._wait_for_change()

        await trio.lowlevel.checkpoint()
        if self._work.stopped:
            raise trio.ClosedResourceError(NODE_CLOSED)
        if has_warned:
            logger.info("the singleton %s is no longer waiting for nodes", safe_repr(name))

    async def _wait_for_change(self) -> None:
        """Wait until an obstacle may have changed, or for `NAME_CHECK_INTERVAL` seconds."""
        changed = trio.Event()
        self._names.change_callbacks.add(changed.set)
        self._quorum.change_callbacks.add(changed.set)
        try:
            with trio.move_on_after(NAME_CHECK_INTERVAL), self._phase.watching_service(changed.set):
                await changed.wait()
        finally:
            self._names.change_callbacks.discard(changed.set)
            self._quorum.change_callbacks.discard(changed.set)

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

    async def _run_job[Result](
        self,
        name: Any,
        job: Callable[[], Awaitable[Result]],
        at_least: int,
        inbox: Inbox,
        claim: Claim,
        candidate: Candidate,
    ) -> _Finished[Result] | _Outcome:
        """Run the job. Cancel it if the lock, the name or ``at_least`` is lost, or at a cordon."""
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
                    await self._wait_for_change()
                cancel("its name was lost")

        async def watch_cordon() -> None:
            with cordon_scope:
                await self._wait_until_cordon_ends_jobs()
                cancel(CORDONED)

        claim.on_lost = cancel
        inbox.on_exit = lambda: cancel("another process has its name")
        self._names.change_callbacks.add(check_quorum)
        self._nursery.start_soon(watch_name, name="check the name of a singleton")
        self._nursery.start_soon(watch_cordon, name="move a singleton at a cordon")
        if problem := claim.lost_because or self._obstacle(at_least):
            cancel(problem)

        label = f"the singleton {safe_repr(name)}"
        has_started = False
        try:
            with (
                candidate.running(),
                self._work.track(job_scope),
                job_scope,
                log_cleanup_errors(label),
            ):
                await trio.lowlevel.checkpoint_if_cancelled()
                has_started = True
                self._log_start(label, was_cancelled=candidate.was_cancelled)
                with self.crashes.watch_job(candidate.label):
                    return _Finished(await job())
        finally:
            watch_scope.cancel("the job has ended")
            cordon_scope.cancel("the job has ended")
            self._names.change_callbacks.discard(check_quorum)
            inbox.on_exit = None

        if has_started and cancel_reasons:
            candidate.was_cancelled = True
            level = logging.INFO if cancel_reasons[0] is CORDONED else logging.WARNING
            logger.log(level, "%s was cancelled here: %s", label, cancel_reasons[0])
        return _Outcome.INTERRUPTED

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


def _check_job(job: object) -> None:
    problem = async_callable_problem(job)
    if problem is not None:
        # The job's `repr` could show a token that is bound to it.
        kind = type(job).__qualname__
        subject = function_name(job) if callable(job) else f"an object of type {kind}"
        raise ConfigurationError(f"job must be an async function; {subject} {problem}")


class SingletonServer:
    """Runs a gen_server as a singleton, for `Node.serve_singleton`.

    Two global names are involved. ``{gen_server, name}`` elects the node that runs the server, and
    outlives restarts. ``name`` itself belongs to the current process of the server.
    """

    def __init__(
        self,
        name: Any,
        names: GlobalNames,
        register_name: Callable[[Any, Process], Awaitable[bool]],
        task_status: trio.TaskStatus[None],
    ) -> None:
        self.label = singleton_label(name)
        self._name = name
        self._names = names
        self._register_name = register_name
        self._task_status = task_status
        self._has_started = False
        self._candidate: Candidate  # It is set by `run`.
        self._process: Process | None = None  # the last process that got the name

    async def run(self, server: GenServer, singletons: Singletons, at_least: int) -> None:
        """Run ``server`` whenever this node is elected to run the singleton.

        ``server`` must have been created with `register` as its ``on_start`` callback.
        """
        election_name = (Atom("gen_server"), self._name)
        serve = partial(self._serve, server)
        self._candidate = create_candidate(self._name, at_least, election_name)
        await singletons.run(election_name, serve, at_least, self._report_started, self._candidate)

        # The node may have drained before the server started or stood by.
        self._report_started()

    async def register(self, process: Process) -> None:
        """Register a newly started server process under the global name; retry on failure."""
        while True:
            is_registered = False
            # These errors mean that a node has just disconnected.
            with suppress(ConnectError, ProcessDown, RemoteError):
                is_registered = await self._register_name(self._name, process)
                self._candidate.is_refused = not is_registered

            self._report_started()
            if is_registered:
                self._process = process
                return
            await trio.sleep(SERVER_NAME_RETRY_DELAY)

    async def _serve(self, server: GenServer) -> None:
        async with open_background(f"the singleton {self.label}") as nursery:
            nursery.start_soon(self._keep_name, name="keep the name of a singleton's server")
            await server.serve(trio.TASK_STATUS_IGNORED)

    async def _keep_name(self) -> None:
        """Register the name again whenever it is free, because any process may unregister it.

        No standby would take over, since this node stays elected.
        """
        while True:
            await trio.sleep(NAME_CHECK_INTERVAL)
            process = self._process
            if process is None or process.ended:
                continue  # The next process registers the name as it starts.

            # The process or the node may end meanwhile, or a node may disconnect.
            with suppress(BarnacleError, trio.ClosedResourceError):
                holders = await self._names.whereis_everywhere(self._name)
                if holders == {None}:
                    await self._register_name(self._name, process)
                if not process.ended:
                    self._candidate.is_refused = bool(holders - {None, process.pid})

    def _report_started(self) -> None:
        if not self._has_started:
            self._has_started = True
            self._task_status.started()
