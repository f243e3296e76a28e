"""Lets worker processes start and stop while the program uses all of Trio's threads.

trio-parallel does both in a thread of Trio's default limiter, and has no option for another one.
It would wait behind the program's threads, and for ever if those wait for a worker process.
"""

from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

import outcome
import trio

from barnacle_trio._base.platform.processes import PIPES_BELONG_TO_ONE_LOOP


async def skip_thread_queue(function: Callable[..., Awaitable[Any]], *args: Any) -> Any:
    """Await a function of trio-parallel, in another Trio run if no thread is free in this one.

    Each run has its own default limiter. A cancellation is forwarded to the function.
    """
    if PIPES_BELONG_TO_ONE_LOOP or trio.to_thread.current_default_thread_limiter().available_tokens:
        return await function(*args)

    token: Future[trio.lowlevel.TrioToken] = Future()
    scope = trio.CancelScope()

    async def main() -> Any:
        token.set_result(trio.lowlevel.current_trio_token())
        with scope:
            return await function(*args)

    def cancel(_token: object) -> None:
        with suppress(trio.RunFinishedError):
            token.result().run_sync_soon(scope.cancel)

    async def forward_cancellation() -> None:
        try:
            await trio.sleep_forever()
        finally:
            token.add_done_callback(cancel)

    run = partial(trio.to_thread.run_sync, trio.run, main, limiter=trio.CapacityLimiter(1))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(forward_cancellation)
        result = await outcome.acapture(run)  # The nursery would wrap an error in a group.
        nursery.cancel_scope.cancel()
    return result.unwrap()
