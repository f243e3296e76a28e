"""Runs the background task of a strategy, and notifies the strategy when the node leaves."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

import trio

from barnacle_trio._formatting import safe_repr
from barnacle_trio._strategy import LeavingStrategy, ServedStrategy
from barnacle_trio._supervisor import GIVE_UP, RestartTracker, open_task_nursery, run_with_restarts
from barnacle_trio._transport import supports
from barnacle_trio._util.logs import CrashDeduplicator
from barnacle_trio._util.user_code import log_cleanup_errors
from .options import BarnacleConfig

logger = logging.getLogger("barnacle_trio.barnacle")

LEAVE_TIMEOUT = 2.0  # seconds for a strategy to notify other nodes that this node is leaving
DRAIN_MARGIN = 5.0  # seconds for a transport to drain, in addition to the grace period


async def supervise_service(
    strategy: ServedStrategy, config: BarnacleConfig, changed: Callable[[], None], ready: trio.Event
) -> None:
    """Run a strategy's background task, and restart it after a crash.

    ``ready`` is set when the task has started for the first time, or has failed to start.
    """
    options = config.options
    timeout = options.discovery_timeout
    crashes = CrashDeduplicator()

    async def serve() -> None:
        async with open_task_nursery() as nursery:
            with trio.move_on_after(timeout) as scope:
                service = partial(strategy.serve, config.local, changed=changed)
                await nursery.start(service, name="strategy.serve")
            if scope.cancelled_caught:
                raise trio.TooSlowError(f"the service did not start within {timeout:g} s")
            if ready.is_set():
                changed()  # A restarted service may know different nodes.
            ready.set()

    def report(error: Exception, delay: float) -> None:
        ready.set()
        is_new = delay != GIVE_UP and crashes.is_new(error)
        is_bug = not isinstance(error, (OSError, trio.TooSlowError))
        logger.log(
            logging.WARNING if is_new else logging.DEBUG,
            "[%s] the strategy's service crashed: %s; restarting in %.1f s",
            options.name,
            safe_repr(error, 200),
            delay,
            exc_info=error if is_new and is_bug else None,
        )

    name = f"{options.name}: the strategy's service"
    restarts = RestartTracker(options.restart_policy, options.poll_interval)
    await run_with_restarts(name, serve, restarts, report, healthy_after=options.poll_interval)


async def leave_cluster(config: BarnacleConfig, grace: float) -> None:
    """Let the strategy announce that this node is leaving, then drain the transport.

    A failure of the strategy is logged, and the drain continues.
    """
    await trio.lowlevel.checkpoint()  # Do not call the strategy after a cancellation.
    strategy, transport, local, options = config

    if isinstance(strategy, LeavingStrategy):
        try:
            with (
                trio.move_on_after(LEAVE_TIMEOUT) as scope,
                log_cleanup_errors("the strategy's leave()"),
            ):
                await strategy.leave(local)
            if scope.cancelled_caught:
                logger.warning("[%s] the strategy's leave() timed out", options.name)
        except Exception:
            logger.exception("[%s] the strategy's leave() failed", options.name)

    if supports(transport, "drain"):
        try:
            with trio.move_on_after(grace + DRAIN_MARGIN) as scope, log_cleanup_errors("draining"):
                await transport.drain(grace)
            if scope.cancelled_caught:
                logger.warning("[%s] the transport did not drain in time", options.name)
        except trio.ClosedResourceError:
            logger.debug("[%s] the transport was already closed", options.name)
