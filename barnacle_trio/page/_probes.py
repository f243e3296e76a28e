"""Answers the probes of a load balancer or of Kubernetes: ``/ready`` and ``/live``."""

import inspect
import logging
from collections.abc import Awaitable, Callable

import trio

from barnacle_trio._base.callables import is_async
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.phase import Phase
from barnacle_trio._base.workarounds.asyncio_advice import add_asyncio_advice, is_in_asyncio_loop
from barnacle_trio._base.workarounds.thread_advice import add_no_loop_advice
from barnacle_trio._core.strategy import run_with_limiter
from barnacle_trio._status.model import StoreInfo

logger = logging.getLogger("barnacle_trio.page")

READY_TIMEOUT = 5.0  # seconds for the program's check
FAILURE_LOG_INTERVAL = 60.0  # seconds

type ReadyCheck = Callable[[], bool | Awaitable[bool]]


class Probes:
    """Decides whether a node is ready and alive. ``ready`` is the program's own check, if any.

    A worker that refuses its stored keys is not ready, or a rolling deployment with a wrong store
    would go on to replace the workers that have the right one. An outage of the store does not
    count, because it hits all workers alike.
    """

    def __init__(
        self,
        phase: Phase,
        ready: ReadyCheck | None,
        get_store: Callable[[], StoreInfo | None] = lambda: None,
    ) -> None:
        if ready is not None and not callable(ready):
            raise ConfigurationError(
                "ready must be a function without parameters that returns True or False, "
                f"got {safe_repr(ready)}"
            )
        self._phase = phase
        self._ready = ready
        self._get_store = get_store
        self._lock = trio.Lock()
        self._thread_limiter = trio.CapacityLimiter(1)  # A check that hangs keeps its thread.
        self._finished_checks = 0
        self._last_result = False
        self._log = RateLimitedLogger(logger, interval=FAILURE_LOG_INTERVAL)

    def is_live(self) -> bool:
        """Return False only if a restart would help. A closed node never rejoins its cluster."""
        return not self._phase.is_closed

    async def is_ready(self) -> bool:
        """Return whether the node is in service, and the program's check has passed."""
        await trio.lowlevel.checkpoint()
        if self._ready is None or not self._is_in_service():
            return self._is_in_service()

        # Probes need no token, so those that arrive during a check share its result.
        finished_checks = self._finished_checks
        async with self._lock:
            if self._finished_checks == finished_checks:
                self._last_result = await self._check(self._ready)
                self._finished_checks += 1
            return self._last_result and self._is_in_service()

    def _is_in_service(self) -> bool:
        if (store := self._get_store()) and any(info.refusal for info in store.stored):
            return False
        phase = self._phase
        return not (phase.is_out_of_service or phase.is_draining or phase.is_closed)

    async def _check(self, ready: ReadyCheck) -> bool:
        result: object = None
        try:
            with trio.move_on_after(READY_TIMEOUT) as scope:
                result = await self._call(ready)
        except Exception as error:
            self._log.warning("ready= has raised an exception, so /ready answers 503", error=error)
            return False

        if scope.cancelled_caught:
            self._log.warning("ready= took over %g s, so /ready answers 503", READY_TIMEOUT)
        elif result is None:
            self._log.warning("ready= has returned None, so /ready answers 503: return True")
        return bool(result)

    async def _call(self, ready: ReadyCheck) -> object:
        result = ready() if is_async(ready) else await self._call_in_thread(ready)
        try:
            return await result if inspect.isawaitable(result) else result
        except Exception as error:
            add_asyncio_advice(error)
            raise

    async def _call_in_thread(self, ready: ReadyCheck) -> object:
        try:
            # The result is wrapped in a list because Trio rejects a coroutine from a thread.
            [result] = await run_with_limiter(lambda: [ready()], self._thread_limiter)
        except Exception as error:
            add_no_loop_advice(error, ready, has_asyncio=is_in_asyncio_loop())
            raise
        return result
