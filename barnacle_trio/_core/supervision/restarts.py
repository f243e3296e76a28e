"""The parts of a restart loop: the policy, the tracker that applies it, and `catch_crash`.

Each task that is restarted has a loop of this shape::

    while True:
        started_at = trio.current_time()
        error = await catch_crash(name, task)
        if error is None:
            return
        delay = restarts.record_crash(started_at)
        if delay is None:
            raise restarts.limit_error() from error
        del error  # Its traceback holds the task's local variables.
        await trio.sleep(delay)
"""

from collections.abc import Awaitable, Callable
from copy import copy
from dataclasses import dataclass
from math import inf

import trio

from barnacle_trio._base.errors import BarnacleCrashed, ConfigurationError
from barnacle_trio._base.formatting import one_line, safe_repr
from barnacle_trio._base.rates import backoff
from barnacle_trio._base.user_code import log_cleanup_error, log_cleanup_errors
from barnacle_trio._base.validation import check_count, check_seconds

MIN_RESTART_DELAY = 0.1
MAX_RESTART_DELAY = 5.0
MAX_NAMES_IN_ERROR = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class RestartPolicy:
    """Limits how often a task is restarted, like the restart intensity of an OTP supervisor.

    Up to ``max_restarts`` crashes within ``within`` seconds are tolerated. If ``max_restarts`` is
    None, there is no limit.

    `supervise` and a barnacle wait before each restart: 0.1 s at first, doubling up to 5 s. A run
    of 5 s resets the delay. The delays do not count as part of ``within``.

    Raises:
      ConfigurationError: ``max_restarts`` is negative, or ``within`` is not positive.
    """

    max_restarts: int | None = None
    within: float = 5.0

    def __post_init__(self) -> None:
        if self.max_restarts is not None:
            check_count("max_restarts", self.max_restarts, minimum=0)
        check_seconds("within", self.within)


def _check_policy(policy: object) -> None:
    if not isinstance(policy, RestartPolicy):
        raise ConfigurationError(f"restart_policy must be a RestartPolicy, got {safe_repr(policy)}")


@dataclass(slots=True, eq=False)
class _Crash:
    task: RestartTracker
    counts_until: float


class RestartTracker:
    """Counts the crashes of a task, and decides whether and when to restart it.

    Args:
      name: the task's name in logs and errors.
      policy: how many crashes are tolerated.
      max_delay: the delay before a restart starts at 0.1 s, and doubles up to this many seconds.
      healthy_after: a run of this many seconds resets the delay.
    """

    def __init__(
        self,
        name: str,
        policy: RestartPolicy,
        *,
        max_delay: float = MAX_RESTART_DELAY,
        healthy_after: float = MAX_RESTART_DELAY,
    ) -> None:
        _check_policy(policy)
        self.name = name
        self._policy = policy
        self._max_delay = max_delay
        self._healthy_after = healthy_after
        self._crashes: list[_Crash] = []  # Siblings share this list.
        self._consecutive_crashes = 0

    @classmethod
    def like_otp(cls, name: str, policy: RestartPolicy, max_delay: float) -> RestartTracker:
        """Return a tracker that restarts immediately if the policy's limit ends a crash loop."""
        _check_policy(policy)
        if policy.max_restarts is not None:
            max_delay = 0.0
        return cls(name, policy, max_delay=max_delay, healthy_after=policy.within)

    def sibling(self, name: str) -> RestartTracker:
        """Return a tracker for another task, with a shared crash count but its own delay."""
        sibling = copy(self)
        sibling.name = name
        sibling.reset_backoff()
        return sibling

    def record_crash(self, started_at: float) -> float | None:
        """Record the crash of a run. Return the seconds until the restart, or None to give up."""
        now = trio.current_time()
        if now - started_at > self._healthy_after:
            self.reset_backoff()
        self._consecutive_crashes += 1
        delay = backoff(self._consecutive_crashes, MIN_RESTART_DELAY, self._max_delay)

        limit = self._policy.max_restarts
        if limit is None:
            return delay

        self._crashes[:] = [crash for crash in self._crashes if crash.counts_until >= now]
        self._crashes.append(_Crash(self, now + self._policy.within))
        if len(self._crashes) > limit:
            return None

        # A task cannot crash while it waits, so its delays could put the limit out of reach.
        for crash in self._crashes:
            if crash.task is self:
                crash.counts_until += delay
        return delay

    def reset_backoff(self) -> None:
        """Go back to the shortest delay. Earlier crashes still count towards the limit."""
        self._consecutive_crashes = 0

    def limit_error(self, *, counts_returns: bool = False, advice: str = "") -> BarnacleCrashed:
        """Return the error for giving up. ``counts_returns`` is true for a permanent task."""
        limit = self._policy.max_restarts
        # Siblings share the limit. The latest comes first, because its exception is the cause.
        names = list(dict.fromkeys(one_line(crash.task.name) for crash in reversed(self._crashes)))
        if len(names) > 1:
            listed = ", ".join(names[:MAX_NAMES_IN_ERROR])
            if len(names) > MAX_NAMES_IN_ERROR:
                listed += f" and {len(names) - MAX_NAMES_IN_ERROR} more"
            what = f"{listed} together ended more than {limit} times"
        elif counts_returns:
            what = f"{self.name} ended more than {limit} times"
        else:
            what = f"{self.name} had more than {limit} crashes"
        return BarnacleCrashed(f"{what} within {self._policy.within:g} s{advice}")


async def catch_crash(name: str, task: Callable[[], Awaitable[object]]) -> Exception | None:
    """Run a task once. Return the exception that it crashed with, or None if it returned.

    An exception that the task raises while it is being cancelled is not a crash, and is logged.
    """
    await trio.lowlevel.checkpoint()
    try:
        with log_cleanup_errors(name):
            await task()
    except Exception as error:
        if not is_cancelled():
            return error
        log_cleanup_error(name, error)

    await trio.lowlevel.checkpoint_if_cancelled()  # The task may have swallowed its `Cancelled`.
    return None


def is_cancelled() -> bool:
    """Return whether the current task is inside a cancelled scope."""
    return trio.current_effective_deadline() == -inf
