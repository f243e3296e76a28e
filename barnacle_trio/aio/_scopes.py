"""Lets a Trio cancel scope cancel a block of asyncio code."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from barnacle_trio._base.user_code import is_cancelled_asyncio_task, let_cancellations_spread
from barnacle_trio._owners.asyncio_cleanup import POLL_INTERVAL
from ._guest import GuestRun


@asynccontextmanager
async def enter_scope(
    scope: trio.CancelScope, guest: GuestRun, *, is_nested: bool
) -> AsyncIterator[None]:
    """Like ``with scope:``, for an asyncio task. A Trio task enters the scope on its behalf.

    If the scope ``is_nested`` in another one, both may be cancelled together. The task is then
    cancelled only by the outer scope, since a second cancellation would interrupt its cleanup.
    """
    task = asyncio.current_task()
    timeout = asyncio.timeout(None)  # It tells its own cancellation from those of other code.
    is_open = True
    was_cancelled = False

    async def wait_in_scope() -> None:
        with scope:
            await trio.sleep_forever()
        if is_nested:
            await let_cancellations_spread()  # The outer one may have to pass through task groups.
            while is_cancelled_asyncio_task(task):  # noqa: ASYNC110 - asyncio has no event for it
                await trio.sleep(POLL_INTERVAL)
        if is_open:
            timeout.reschedule(guest.loop.time())

    waiting = trio.CancelScope()
    try:
        async with timeout:
            guest.start(wait_in_scope, waiting)
            try:
                yield
            except asyncio.CancelledError:
                was_cancelled = True
                raise
            finally:
                is_open = False
                waiting.cancel()  # From now on, `scope` catches no cancellation.
    except TimeoutError:
        if not was_cancelled:  # The block itself has raised it.
            raise
