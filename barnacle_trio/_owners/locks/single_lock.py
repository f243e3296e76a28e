"""`SingleLock`, a set of one lock, for which a task waits."""

from collections.abc import Callable, Set
from typing import Any

import trio

from barnacle_trio._base.errors import PeerUnreachable
from barnacle_trio._base.names import NodeName
from barnacle_trio._owners.rules.claim import Kind, Stage
from .driver import Driver, Lock
from .lock_set import LockSet


class SingleLock(LockSet):
    """After `acquire`, a loss of the lock sets ``lost_because``, and calls ``cancel``."""

    def __init__(self, driver: Driver, resource: Any, requester: Any = None) -> None:
        super().__init__(driver, requester)
        self.is_held = False  # This stays true while the code of a lost lock cleans up.
        self.lost_because: str | None = None
        self.cancel: Callable[[str], None] = lambda _reason: None
        self._resource = resource
        self._decided = trio.Event()
        self._lacks_peer = False

    async def acquire(self, kind: Kind, *, wait: bool, voters: Set[NodeName] | None = None) -> bool:
        """Take the lock, and return whether that has succeeded. Call `stop` in any case.

        Raises:
          PeerUnreachable: this is a client without a peer.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        while not self.ended:
            lock = self.create(self._resource, kind, waits=wait, voters=voters)
            self._decided = trio.Event()
            self.want([lock])
            await self._decided.wait()
            if lock.stage is not Stage.LOST and not (lock.awaited or lock.refusing):
                self.is_held = lock.is_used = lock.stage is Stage.HELD
                break
            # Before this task could use the lock, it was lost, or a possible holder has connected.
            self.release([lock])

        if self._lacks_peer:
            raise PeerUnreachable(
                "this client is connected to no node, so its lock would exclude no other "
                "program: try again when a worker is running, or open a full node with "
                "open_node()"
            )
        return self.is_held

    def exit(self, reason: Any) -> None:
        super().exit(reason)
        self._decided.set()

    def on_taken(self, lock: Lock) -> None:
        self._decided.set()

    def on_refused(self, lock: Lock, *, lacks_peer: bool) -> None:
        self._lacks_peer = lacks_peer
        self._decided.set()

    def on_lost(self, lock: Lock, reason: str) -> None:
        self._decided.set()
        if lock.is_used:
            self.lost_because = reason
            self.cancel(reason)
