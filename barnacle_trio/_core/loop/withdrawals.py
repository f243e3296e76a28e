"""Postpones the goodbye of `gossip` and `postgres` until their draining node owns nothing any more.

A new node learns of a lock or a name from its owner, so it must still be able to find that node.
"""

from collections.abc import Awaitable, Callable

import trio

# Notifies other nodes through one strategy. It takes bounded time, and logs its own errors.
type Withdraw = Callable[[], Awaitable[None]]


class Withdrawals:
    """The withdrawals that the barnacles of a node have left to the node's drain.

    Args:
      may_own: returns whether the node takes part in locks, global names or singletons.
      is_stopping: returns whether the node's drain has started, or is about to start.
      nursery: has the node's tasks. It is None if the transport is not a node.
    """

    def __init__(
        self,
        may_own: Callable[[], bool] = lambda: False,
        is_stopping: Callable[[], bool] = lambda: False,
        nursery: trio.Nursery | None = None,
    ) -> None:
        self._may_own = may_own
        self._is_stopping = is_stopping
        self.nursery = nursery
        self.pending: set[Withdraw] = set()
        self._has_run = False

    @property
    def must_wait(self) -> bool:
        """Whether a strategy must keep announcing the node during its drain."""
        return not self._has_run and self._may_own()

    @property
    def will_run(self) -> bool:
        """Whether the node is draining, and has yet to run the pending withdrawals."""
        return not self._has_run and self._is_stopping()

    async def run(self) -> None:
        """Run the pending withdrawals. The drain calls this before it notifies the peers."""
        self._has_run = True
        async with trio.open_nursery() as nursery:
            while self.pending:
                nursery.start_soon(self.pending.pop())
