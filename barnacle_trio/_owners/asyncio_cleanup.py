"""Cancels lock blocks and singleton jobs without interrupting their cleanup code on asyncio.

Cleanup code on Trio shields itself. On asyncio, it relies on being cancelled only once.
"""

from collections.abc import Mapping

import trio

from barnacle_trio._base.user_code import is_cancelled_asyncio_task, let_cancellations_spread

# Seconds between two checks of the cancelled tasks. asyncio does not report that a cancellation was
# withdrawn, as it is when the block catches its own timeout.
POLL_INTERVAL = 0.02
# Seconds for which tasks are cancelled one by one. After that, the rest are cancelled together.
MAX_STAGGER_SECONDS = 0.25


async def cancel_once(task_by_scope: Mapping[trio.CancelScope, object], reason: str) -> None:
    """Cancel each scope, but not while its task is an asyncio task that is already cancelled.

    Return when each scope is cancelled or has left ``task_by_scope``, which has the oldest first.
    """
    for scope, task in tuple(task_by_scope.items()):
        if isinstance(task, trio.lowlevel.Task):
            scope.cancel(reason)

    stagger_until = trio.current_time() + MAX_STAGGER_SECONDS
    while remaining := [item for item in task_by_scope.items() if not item[0].cancel_called]:
        for scope, task in remaining:
            if trio.current_time() < stagger_until:
                # The block that was cancelled last may have a task group, which cancels this task.
                await let_cancellations_spread()
            if not is_cancelled_asyncio_task(task):
                scope.cancel(reason)
        await trio.sleep(POLL_INTERVAL)
