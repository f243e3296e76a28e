"""Dials lost peers to find out whether they have exited, since a node may have no barnacle."""

import logging
from collections.abc import Callable, Sequence

import trio

from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.dial import Dialler

logger = logging.getLogger("barnacle_trio.node")

# Seconds before each dial after a connection has closed. A process that is being killed can close
# its connections before its port. All of these dials start within `RETURN_TIMEOUT`.
FIRST_DELAYS = (0.02, 0.28, 0.6, 0.9)
# Seconds between later dials of one peer.
REPEAT_DELAY = 2.0
MAX_CONCURRENT_DIALS = 64


class PeerSearch:
    """Runs at most one task for each peer. The `Dialler` reports the outcomes.

    ``should_connect`` returns whether to connect to a peer, rather than only to try its port.
    """

    def __init__(
        self, dialler: Dialler, nursery: trio.Nursery, should_connect: Callable[[NodeName], bool]
    ) -> None:
        self._dialler = dialler
        self._nursery = nursery
        self._should_connect = should_connect
        self._scopes: dict[NodeName, trio.CancelScope] = {}
        self._slots = trio.Semaphore(MAX_CONCURRENT_DIALS)

    def start(self, name: NodeName, delays: Sequence[float] = (0.0,)) -> None:
        """Dial a peer after each delay, unless it has been dialled within `REPEAT_DELAY`."""
        if name not in self._scopes and not self._nursery.cancel_scope.cancel_called:
            scope = self._scopes[name] = trio.CancelScope()
            self._nursery.start_soon(self._search, name, delays, scope, name=f"look for {name}")

    def stop(self, name: NodeName) -> None:
        if scope := self._scopes.pop(name, None):
            scope.cancel("the peer is no longer lost")

    @trio.lowlevel.enable_ki_protection  # Ctrl-C must not end the node before its goodbye.
    async def _search(
        self, name: NodeName, delays: Sequence[float], scope: trio.CancelScope
    ) -> None:
        with scope:
            for delay in delays:
                await trio.sleep(delay)
                async with self._slots:
                    await self._dial(name)
            await trio.sleep(REPEAT_DELAY)
        if self._scopes.get(name) is scope:
            del self._scopes[name]

    async def _dial(self, name: NodeName) -> None:
        try:
            if self._should_connect(name):
                await self._dialler.connect(name)
            else:
                await self._dialler.try_port(name)
        except Exception as error:  # Even the user's `allow=` function must not crash the node.
            logger.debug("[%s] is still lost: %s", name, safe_repr(error))
