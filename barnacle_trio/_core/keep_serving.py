"""Runs the background task of a strategy, for a barnacle or for a strategy that wraps others."""

import logging
import math
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import trio

from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.logs import CrashLimiter
from barnacle_trio._base.names import NodeName
from .strategy import EXPECTED_ERRORS, ServedStrategy
from .supervision.restarts import RestartTracker, catch_crash

logger = logging.getLogger("barnacle_trio.strategies")


async def keep_serving(
    strategy: ServedStrategy,
    local: NodeName,
    *,
    changed: Callable[[], None],
    ready: trio.Event,
    restarts: RestartTracker,
    start_timeout: float | None = None,
) -> None:
    """Run a strategy's background task until it returns, and restart it after each crash.

    ``ready`` is set when the task has started for the first time, or has failed to start. With a
    ``start_timeout``, a task that has neither started nor returned after these seconds has crashed.

    Raises:
      BarnacleCrashed: there were more crashes than ``restarts`` allows.
    """

    async def serve() -> None:
        def started(value: object = None) -> None:
            scope.deadline = math.inf
            if ready.is_set():
                changed()  # A restarted service may know different nodes.
            ready.set()

        status: Any = SimpleNamespace(started=started)
        with trio.move_on_after(start_timeout or math.inf) as scope:
            await strategy.serve(local, changed=changed, task_status=status)
        if scope.cancelled_caught:
            raise trio.TooSlowError(f"the service did not start within {start_timeout:g} s")

    crashes = CrashLimiter()
    while True:
        started_at = trio.current_time()
        error = await catch_crash(restarts.name, serve)
        ready.set()
        if error is None:
            return

        delay = restarts.record_crash(started_at)
        if delay is None:
            raise restarts.limit_error() from error

        passed = crashes.record(error)
        logger.log(
            logging.WARNING if passed else logging.DEBUG,
            "%s crashed: %s; restarting in %.1f s%s",
            restarts.name,
            safe_repr(error, 200),
            delay,
            passed.note if passed else "",
            exc_info=error if passed and not isinstance(error, EXPECTED_ERRORS) else None,
        )
        del error  # Its traceback holds the service's local variables.
        await trio.sleep(delay)
