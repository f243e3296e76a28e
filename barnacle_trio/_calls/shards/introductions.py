"""Dials the workers of which callers tell this node.

Workers that only know their callers would each believe that they own all shards.
"""

import logging
from collections.abc import Awaitable, Callable, Container, Iterable

import trio

from barnacle_trio._base.names import NodeName
from .protocol import MAX_NAMED_WORKERS

logger = logging.getLogger("barnacle_trio.messages")

# A name is dialled at most once in this many seconds after a dial has ended. At most
# `MAX_NAMED_WORKERS` names are being dialled or are pausing.
DIAL_PAUSE = 4.0


class Introductions:
    """Connects a node to other workers. ``peers`` has the names of its connected peers."""

    def __init__(
        self,
        local: NodeName,
        peers: Container[str],
        connect: Callable[[str], Awaitable[None]],
        nursery: trio.Nursery,
    ) -> None:
        self._local = local
        self._peers = peers
        self._connect = connect
        self._nursery = nursery
        self._recent: set[NodeName] = set()

    def meet(self, names: Iterable[NodeName]) -> None:
        """Start to dial those of ``names`` that are not connected."""
        for name in names:
            is_new = name != self._local and name not in self._peers and name not in self._recent
            if is_new and len(self._recent) < MAX_NAMED_WORKERS:
                self._recent.add(name)
                self._nursery.start_soon(self._dial, name, name=f"dial the worker {name}")

    async def _dial(self, name: NodeName) -> None:
        try:
            await self._connect(name)
        except Exception as error:  # From ``allow=`` too, which must not crash the node.
            logger.debug("[%s] cannot reach a worker that a caller has named: %s", name, error)
        await trio.sleep(DIAL_PAUSE)
        self._recent.remove(name)
