"""Runs the background task of a strategy, and notifies the strategy when the node leaves."""

import logging
from collections.abc import Awaitable, Callable

import trio

from barnacle_trio._base.phase import Phase
from barnacle_trio._base.user_code import log_cleanup_errors
from barnacle_trio._core.keep_serving import keep_serving
from barnacle_trio._core.strategy import TRANSPORT, LeavingStrategy, ServedStrategy, traits_of
from barnacle_trio._core.supervision.restarts import RestartTracker
from barnacle_trio._core.transport import supports
from .options import BarnacleConfig
from .withdrawals import Withdrawals

logger = logging.getLogger("barnacle_trio.barnacle")

LEAVE_TIMEOUT = 2.0  # seconds for a strategy to notify other nodes that this node is leaving
DRAIN_MARGIN = 5.0  # seconds for a transport to drain, in addition to the grace period


async def supervise_service(
    strategy: ServedStrategy, config: BarnacleConfig, changed: Callable[[], None], ready: trio.Event
) -> None:
    """Call `keep_serving` with the barnacle's restart policy and timeouts."""
    options = config.options
    restarts = RestartTracker(f"{options.name}: the strategy's service", options.restart_policy)
    await keep_serving(
        strategy,
        config.local,
        changed=changed,
        ready=ready,
        restarts=restarts,
        start_timeout=options.discovery_timeout,
    )


class Departure:
    """The steps by which a barnacle leaves the cluster: the strategy's ``leave``, and the drain.

    A barnacle can end during its node's drain, as it does in the block of `Node.drain_on_signal`.
    New nodes must still find this one, so the background task of a strategy that announces the node
    is a task of the node. If the barnacle ends first, the task runs until the strategy's goodbye.
    """

    def __init__(self, config: BarnacleConfig, withdrawals: Withdrawals, phase: Phase) -> None:
        self._config = config
        self._withdrawals = withdrawals
        self._phase = phase
        self._service_scope = trio.CancelScope()
        self._node_task_ended: trio.Event | None = None  # None unless the node runs the service.
        self._has_started_withdrawal = False
        self._has_withdrawn = False
        self._outlives_barnacle = False

    def start_service(
        self, nursery: trio.Nursery, serve: Callable[[], Awaitable[None]], name: str
    ) -> None:
        """Start the strategy's background task. ``nursery`` is that of the barnacle."""
        ended = trio.Event()

        async def run_service() -> None:
            try:
                with self._service_scope:
                    await serve()
            finally:
                ended.set()

        node_nursery = None if self._phase.is_closed else self._withdrawals.nursery
        if node_nursery is not None and traits_of(self._config.strategy).announces:
            nursery = node_nursery
            self._node_task_ended = ended
        nursery.start_soon(run_service, name=name)

    async def run(self, grace: float) -> None:
        """Let the strategy announce that this node is leaving, and drain the transport.

        A failure of the strategy is logged, and the drain continues.
        """
        await trio.lowlevel.checkpoint()  # Do not call the strategy after a cancellation.

        # A user's `leave` is not postponed, because it may still need to dial or to take a lock.
        if not (traits_of(self._config.strategy).announces and self._withdrawals.must_wait):
            await self._withdraw()
            await self._drain_transport(grace, DRAIN_MARGIN)
            return

        self._withdrawals.pending.add(self._withdraw)
        await self._drain_transport(grace, DRAIN_MARGIN + LEAVE_TIMEOUT)
        await self._withdraw_if_pending()  # The node may have closed without a drain.

    async def stop_service(self) -> None:
        """End the strategy's background task with the barnacle, unless a goodbye is still due."""
        if self._node_task_ended is not None and self._is_goodbye_due():
            self._outlives_barnacle = True
            if not self._has_started_withdrawal:
                self._withdrawals.pending.add(self._withdraw)
            return

        self._service_scope.cancel("the barnacle has ended")
        if self._node_task_ended is not None:
            with trio.CancelScope(shield=True):  # like the exit of a nursery
                await self._node_task_ended.wait()

    def _is_goodbye_due(self) -> bool:
        if self._has_started_withdrawal:
            return not self._has_withdrawn
        return self._withdrawals.will_run and not self._phase.is_closed

    async def _withdraw_if_pending(self) -> None:
        if self._withdraw in self._withdrawals.pending:
            await self._withdraw()

    async def _withdraw(self) -> None:
        self._withdrawals.pending.discard(self._withdraw)
        self._has_started_withdrawal = True
        try:
            await self._call_leave()
        finally:
            self._has_withdrawn = True
            if self._outlives_barnacle:
                self._service_scope.cancel("the strategy has said goodbye")

    async def _call_leave(self) -> None:
        strategy, transport, local, options = self._config
        if not isinstance(strategy, LeavingStrategy):
            return

        token = TRANSPORT.set(transport)  # This may run in a task of the node.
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
        finally:
            TRANSPORT.reset(token)

    async def _drain_transport(self, grace: float, margin: float) -> None:
        transport = self._config.transport
        if not supports(transport, "drain"):
            return

        name = self._config.options.name
        try:
            with trio.move_on_after(grace + margin) as scope, log_cleanup_errors("draining"):
                await transport.drain(grace)
            if scope.cancelled_caught:
                logger.warning("[%s] the transport did not drain in time", name)
        except trio.ClosedResourceError:
            logger.debug("[%s] the transport was already closed", name)
