"""`NamesLock`, under which a member changes the global names of all members."""

from collections.abc import Set
from functools import partial
from typing import Any

import trio

from barnacle_trio._base.names import NodeName
from barnacle_trio._owners.keys import GLOBAL
from barnacle_trio._owners.locks.driver import Driver
from barnacle_trio._owners.locks.lock_set import DISCONNECTED, NO_SERVER
from barnacle_trio._owners.locks.single_lock import SingleLock
from barnacle_trio._owners.rules.claim import Kind
from barnacle_trio._owners.rules.limits import REPLY_TIMEOUT


class NamesLock(SingleLock):
    """The process that holds the names lock. Members accept changes only from that process."""

    def __init__(self, driver: Driver, requester: Any = None) -> None:
        super().__init__(driver, GLOBAL, requester)

    async def take(self, members: Set[NodeName], *, wait: bool) -> bool:
        return await self.acquire(Kind.NAMES, wait=wait, voters=frozenset(members))

    async def multicall(
        self, nodes: Set[NodeName], request: Any
    ) -> tuple[dict[NodeName, Any], Set[NodeName]]:
        """Call ``global_name_server`` on each node.

        Returns the replies, and the nodes that timed out. Disconnected nodes appear in neither.
        """
        replies: dict[NodeName, Any] = {}
        pending = set(nodes)
        done = trio.Event()

        def on_reply(node: NodeName, reply: Any) -> None:
            pending.discard(node)
            if reply is not DISCONNECTED and reply is not NO_SERVER:
                replies[node] = reply
            if not pending:
                done.set()

        for node in sorted(nodes):
            self.start_call(node, request, partial(on_reply, node))

        await trio.lowlevel.checkpoint()
        if pending:
            with trio.move_on_after(REPLY_TIMEOUT):
                await done.wait()
        return replies, frozenset(pending)
