"""Lets a node that discovery does not list learn of the nodes that will therefore not dial it.

Two new nodes may know only the same old one, or the same seed. So each dials its peers' peers once.
Those that it cannot reach are missing while every peer between them is.
"""

import logging
import math
from collections.abc import Collection

import trio

from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.errors import RemoteError
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.names import NodeName
from .context import NodeContext
from .names.messages import read_nodes
from .rules.limits import MAX_LOST_PEERS

logger = logging.getLogger("barnacle_trio.node")

# Seconds between two questions, apart from the first one to each peer.
ASK_INTERVAL = 5.0


class PeersOfPeers:
    """Calls ``erlang:nodes()``, which both BEAM nodes and Python nodes answer."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._driver = context.driver
        self._ask_at: dict[NodeName, float] = {}
        self._heard_of: BoundedDict[NodeName, None] = BoundedDict(MAX_LOST_PEERS)

    def check(self) -> None:
        """Ask the peers whose turn it is. Call it regularly, and when a peer has connected."""
        self._ask_at = {
            peer: self._ask_at.get(peer, -math.inf) for peer in self._driver.machine.informants
        }
        for peer, ask_at in self._ask_at.items():
            if trio.current_time() >= ask_at and not self._context.processes.phase.is_closed:
                self._ask_at[peer] = math.inf  # A blocked peer must not collect questions.
                self._context.nursery.start_soon(self._ask, peer, name=f"list the peers of {peer}")

    @trio.lowlevel.enable_ki_protection  # Ctrl-C must not end the node before its goodbye.
    async def _ask(self, peer: NodeName) -> None:
        delay = ASK_INTERVAL * len(self._ask_at)
        await trio.lowlevel.checkpoint()
        try:
            if peer in self._context.peers:  # Otherwise the call would dial it.
                names = read_nodes(await self._context.call(peer, "erlang", "nodes", ()))
                self._meet(peer, names)
        except RemoteError:
            delay = math.inf  # It does not expose the function, and logs each attempt.
        except Exception as error:  # A bad reply from a peer must not crash this node.
            logger.debug("[%s] did not list its peers: %s", peer, safe_repr(error))
        if peer in self._ask_at:
            self._ask_at[peer] = trio.current_time() + delay

    def _meet(self, informant: NodeName, names: Collection[NodeName]) -> None:
        new_names = [name for name in names if name not in self._heard_of]
        with self._driver as machine:
            # Until those dials end, only the informant refuses the others' locks, and it may exit.
            for name in new_names:
                if name != machine.local.name and self._driver.has_gone(name):
                    machine.quorum.wait_for(name, trio.current_time())
            machine.told_of_peers(informant, names)
        for name in new_names:
            self._heard_of[name] = None
            self._driver.search.meet_if_unknown(name)
