"""Lets a Trio cancel scope cancel a block of asyncio code."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from ._guest import GuestRun


@asynccontextmanager
async def enter_scope(scope: trio.CancelScope, guest: GuestRun) -> AsyncIterator[None]:
    """Like ``with scope:``, for an asyncio task. A Trio task enters the scope on its behalf."""
    timeout = asyncio.timeout(None)  # It tells its own cancellation from those of other code.
    is_open = True
    was_cancelled = False

    async def wait_in_scope() -> None:
        with scope:
            await trio.sleep_forever()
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
