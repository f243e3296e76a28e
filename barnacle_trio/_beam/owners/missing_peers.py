"""Makes a node that was paused wait for its peers, before it takes a lock or a name.

When a frozen process resumes, it finds that its peers have disconnected it. Their locks and names
then look free, although those peers are healthy and about to reconnect.
"""

import trio

from barnacle_trio._base.names import NodeName
from barnacle_trio._core.loop.joining import JOIN_DIAL_TIMEOUT


class MissingPeers:
    """The peers that were lost while this process was paused, and may still return."""

    def __init__(self) -> None:
        self._deadlines: dict[NodeName, float] = {}
        self._waiters = trio.lowlevel.ParkingLot()
        self.losses = 0  # how often a peer has gone missing

    def __bool__(self) -> bool:
        self._expire()
        return bool(self._deadlines)

    def expect(self, peer: NodeName) -> None:
        """Give a lost peer as long to reconnect as a starting node gives its first dials."""
        self._expire()
        self.losses += 1
        self._deadlines[peer] = trio.current_time() + JOIN_DIAL_TIMEOUT

    def record_return(self, peer: NodeName) -> None:
        if self._deadlines.pop(peer, None) is not None:
            self._waiters.unpark_all()

    async def wait(self) -> None:
        """Wait until each peer has returned or timed out. This is not always a checkpoint."""
        while self:
            with trio.move_on_at(max(self._deadlines.values())):
                await self._waiters.park()

    def _expire(self) -> None:
        now = trio.current_time()
        self._deadlines = {peer: at for peer, at in self._deadlines.items() if now < at}
