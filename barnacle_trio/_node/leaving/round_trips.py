"""Probes that a leaving node sends, to learn that a connection has caught up.

A connection keeps the order of its data. So the reply to a probe shows that the peer has read what
this node wrote before the probe, and that this node has read what the peer wrote before the reply.
"""

from collections.abc import Awaitable, Callable
from functools import partial

import trio

from barnacle_trio._beam.connections.connection import INITIAL_WINDOW_BYTES, Connection
from barnacle_trio._beam.connections.network import Network
from barnacle_trio._beam.connections.peers import ConnectionManager


class RoundTrips:
    """Sends the probes, and waits for their replies."""

    def __init__(self, manager: ConnectionManager, network: Network) -> None:
        self._manager = manager
        self._network = network

    async def make(self, connection: Connection, seconds: float, *, is_brief: bool = True) -> bool:
        """Probe a peer, and return whether it has replied within ``seconds``.

        A wait that ``is_brief`` also ends if a test cuts the link, since its clock may stand still.
        """
        has_replied = False
        with trio.move_on_after(seconds) as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cancel_after, connection.closed.wait, scope)
                if is_brief:
                    wait_for_cut = partial(self._network.wait_for_cut, connection.peer.name)
                    nursery.start_soon(cancel_after, wait_for_cut, scope)
                await self._manager.ping(connection)
                has_replied = True
                scope.cancel()
        return has_replied

    async def make_all(self, seconds: float) -> None:
        """Probe the peers concurrently, and wait up to ``seconds`` for their replies."""
        async with trio.open_nursery() as nursery:
            for connection in self._manager.peers:
                # Behind a backlog, the probe would only give a sender time to lengthen it. A little
                # queued data is normal, such as the notice of the drain.
                if connection.waiting_bytes <= INITIAL_WINDOW_BYTES:
                    nursery.start_soon(self.make, connection, seconds)


async def cancel_after(wait: Callable[[], Awaitable[None]], scope: trio.CancelScope) -> None:
    await wait()
    scope.cancel()
