"""Finds out whether a node's only peer is a *hub*, which has other peers.

Of two nodes, both continue after a split. But a node that knows only a hub is one of many, and the
hub lets another one take over from it. A node does not ask if discovery lists just it and its peer:
any other node of the cluster would dial both, so the peer can only have visitors, such as scripts.
"""

import logging
import math

import trio

from barnacle_trio._base.errors import RemoteError
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.names import NodeName
from .context import NodeContext
from .messages import read_nodes

logger = logging.getLogger("barnacle_trio.node")

# Seconds between two questions to the same peer.
HUB_CHECK_INTERVAL = 5.0


class HubCheck:
    """Calls ``erlang:nodes()``, which both BEAM nodes and Python nodes answer."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._quorum = context.quorum
        self._peer: NodeName | None = None
        self._ask_at = -math.inf

    def check(self) -> None:
        """Ask the only peer again, if there is one and that is due. Call it regularly."""
        peer = self._quorum.only_peer
        if peer != self._peer:
            self._peer, self._ask_at = peer, -math.inf
        if peer is not None and trio.current_time() >= self._ask_at:
            self._ask_at = math.inf  # A blocked peer must not collect questions.
            self._context.nursery.start_soon(self._ask, peer, name=f"list the peers of {peer}")

    @trio.lowlevel.enable_ki_protection  # Ctrl-C must not end the node before its goodbye.
    async def _ask(self, peer: NodeName) -> None:
        delay = HUB_CHECK_INTERVAL
        await trio.lowlevel.checkpoint()
        try:
            if self._quorum.is_listed_pair(peer):
                self._quorum.record_peers_of(peer, ())
            elif peer in self._context.peers:  # Otherwise the call would dial it.
                names = await self._context.call(peer, "erlang", "nodes", ())
                self._quorum.record_peers_of(peer, read_nodes(names))
        except RemoteError:
            delay = math.inf  # It does not expose the function, and logs each attempt.
        except Exception as error:  # A bad reply from a peer must not crash this node.
            logger.debug("[%s] did not list its peers: %s", peer, safe_repr(error))
        if peer == self._peer:
            self._ask_at = trio.current_time() + delay
