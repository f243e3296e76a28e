"""The life cycle of a node: how far it has got in leaving the cluster."""

from collections.abc import Iterator
from contextlib import contextmanager

import trio

# Seconds for which a node that has left stays open for a call of `drain` that has not returned. The
# cleanup of a strategy, for which such a call waits, may itself be waiting for the node to close.
DRAIN_RETURN_TIMEOUT = 2.0


class Phase:
    """The life cycle of a node, which all its parts share.

    A drain takes all the steps below; see `Drain.run`. No step is ever undone. A node whose block
    ends without a drain is closed immediately. Most steps are plain attributes, because every call
    and every message reads one.
    """

    def __init__(self) -> None:
        self.is_draining = False  # The node dials no peer, and finishes the calls that it has.
        # It leaves new work to other nodes, and tells its peers so. This also happens without a
        # drain, if its servers run in another node's block of `Node.drain_on_signal`.
        self.handing_over = trio.Event()
        self.is_delivering = False  # It waits for its last messages. Later ones may be lost.
        self.is_disconnecting = False  # It wants no peer any more, and says goodbye.
        self.has_left = False  # It makes no more connections.
        self.is_closed = False  # Its operations raise `trio.ClosedResourceError`.

        self._closed = trio.Event()
        self._drain_callers: set[trio.Event] = set()  # Each is set when its caller continues.

    def close(self) -> None:
        self.has_left = self.is_closed = True
        self._closed.set()

    async def wait_closed(self) -> None:
        await self._closed.wait()

    @contextmanager
    def as_drain_caller(self) -> Iterator[None]:
        """Enclose the program's wait for a drain, after which it cancels its other tasks."""
        returned = trio.Event()
        self._drain_callers.add(returned)
        try:
            yield
        finally:
            self._drain_callers.remove(returned)
            returned.set()

    async def wait_for_drain_callers(self) -> None:
        """Wait until the program knows that the drain has ended. No task may fail before then."""
        with trio.move_on_after(DRAIN_RETURN_TIMEOUT):  # noqa: ASYNC912 - there may be no caller
            for returned in tuple(self._drain_callers):
                await returned.wait()
