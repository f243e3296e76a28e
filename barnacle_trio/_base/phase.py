"""How far a node is on its way out of the cluster."""

import trio


class Phase:
    """The life cycle of a node. All its parts share this object, and only `_node` changes it.

    A node is running until the first flag is set, and no flag is ever cleared. A drain sets all of
    them; see `Drain.run`. A node whose block ends without a drain is closed in one step.

    The flags are plain attributes, because every call and every message reads one.
    """

    def __init__(self) -> None:
        self.is_draining = False  # It dials no peer, and still serves the calls that it has.
        self.is_delivering = False  # It waits for its last messages. Later ones may be lost.
        self.has_left = False  # It makes no more connections.
        self.is_closed = False  # Its operations raise `trio.ClosedResourceError`.
        self.closed = trio.Event()

    def close(self) -> None:
        self.has_left = self.is_closed = True
        self.closed.set()

    async def wait_closed(self) -> None:
        await self.closed.wait()
