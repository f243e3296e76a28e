"""The base classes of strategies that run a background task."""

import random
from collections.abc import Callable, Iterable
from typing import Protocol

import trio

from barnacle_trio._base.background import open_background
from barnacle_trio._base.errors import BarnacleCrashed
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.rates import backoff
from barnacle_trio._core.strategy import SERVE_MODE, ServeMode, Strategy
from ._base import FunctionStrategy

# A service reports the first error of an outage, until that has not recurred for this long.
STALE_ERROR_SECONDS = 20.0


class Backoff:
    """Computes retry delays in seconds, with exponential backoff and jitter.

    The jitter spreads out the retries, because a server outage affects all nodes at the same time.
    """

    def __init__(self, initial_delay: float, max_delay: float) -> None:
        self._initial_delay = initial_delay
        self._max_delay = max_delay
        self.failures = 0

    def next_delay(self) -> float:
        """Count a failure, and return how long to wait before the next attempt."""
        self.failures += 1
        return backoff(self.failures, self._initial_delay, self._max_delay) * random.random()


class Service(Protocol):
    """The background task of a strategy. It discovers nodes for one local node during `run`."""

    local: NodeName

    async def run(self) -> None:
        """Run until cancelled, retrying whenever the source fails."""

    async def answer(self) -> Iterable[str]:
        """Wait for a discovery result, then return the node names or raise `DiscoveryError`."""

    async def leave(self) -> None:
        """Notify other nodes that the local node is leaving, and stop announcing it."""


class BackgroundStrategy(FunctionStrategy):
    """A strategy that gets node names from a background `Service`, which `serve` runs.

    If no service is running, the strategy calls ``find_nodes`` instead. The default ``find_nodes``
    runs a temporary service that does not announce the local node.
    """

    def __init__(
        self,
        label: str,
        make_service: Callable[[NodeName, Callable[[], None], ServeMode], Service],
        find_nodes: Strategy | None = None,
    ) -> None:
        super().__init__(label, find_nodes or self._query_temporary_service)
        self._make_service = make_service
        self._services: list[Service] = []

    async def __call__(self, local: NodeName) -> Iterable[str]:
        services = self._services_for(local)
        if services:
            return await services[-1].answer()
        return await self._find_nodes(local)

    async def _query_temporary_service(self, local: NodeName) -> Iterable[str]:
        service = self._make_service(local, lambda: None, ServeMode.QUERY)
        async with open_background(self._label, BarnacleCrashed) as nursery:
            nursery.start_soon(service.run)
            return await service.answer()

    async def serve(
        self,
        local: NodeName,
        *,
        changed: Callable[[], None],
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run a service until cancelled. Startup succeeds even if the source is unreachable."""
        service = self._make_service(local, changed, SERVE_MODE.get())
        self._services.append(service)
        try:
            task_status.started()
            await service.run()
        finally:
            self._services.remove(service)

    async def leave(self, local: NodeName) -> None:
        async with trio.open_nursery() as nursery:
            for service in self._services_for(local):
                nursery.start_soon(service.leave)

    def _services_for(self, local: NodeName) -> list[Service]:
        return [service for service in self._services if service.local == local]
