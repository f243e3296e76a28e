"""Broadcasts for the blocking client, which has no subscribers.

It starts no adapter, so other nodes do not send it their messages, and never wait for it.
"""

from typing import Any, Final

import trio

from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._node.node import Node, runtime_of
from barnacle_trio.etf import Atom
from .notices import Notices
from .protocol import FORWARD, SCOPE, TO_SUBSCRIBERS, group_name
from .publisher import Publisher

# Seconds for which a broadcast waits for the receipt of a busy peer. By then, the peer's host has
# usually acknowledged the message.
RECEIPT_TIMEOUT: Final = 0.25

_senders: dict[tuple[Node, str], _Sender] = {}  # Each lives as long as its node.


async def broadcast(node: Node, pubsub: str, topic: str, term: Any) -> None:
    """Send a term to the subscribers of a topic, and wait briefly until their nodes have it."""
    runtime_of(node).check_open()
    if (node, pubsub) not in _senders:
        _senders[node, pubsub] = _Sender(node, pubsub)
    await _senders[node, pubsub].broadcast(topic, term)


class _Sender:
    """The sending half of one pubsub. It remembers its broadcasts, for the notices."""

    def __init__(self, node: Node, name: str) -> None:
        self._node = node
        self._name = name
        self._runtime = runtime = runtime_of(node)
        self._group = Atom(group_name(name, 1))
        self._notices = Notices(runtime, self._group, notify_all=lambda: None)
        self._publisher = Publisher(
            node,
            runtime,
            name,
            self._group,
            self._notices,
            deliver_local=self._deliver_local,
            check_open=runtime.check_open,
        )
        runtime.nursery.start_soon(self._send_notices, name=f"notices of {name}")

    async def broadcast(self, topic: str, term: Any) -> None:
        await self._publisher.send_to_all(topic, term, TO_SUBSCRIBERS)

        # A forked process often ends with `os._exit`, which would discard what is still queued.
        receivers = {adapter.node.name for adapter in self._notices.get_adapters()}
        async with trio.open_nursery() as nursery:
            for connection in self._runtime.peers:
                if connection.peer.name in receivers and not connection.health.is_slow:
                    nursery.start_soon(self._wait_for_receipt, connection)

    async def _wait_for_receipt(self, connection: Connection) -> None:
        await connection.writer.flush()  # The probe would overtake a large message.
        await self._runtime.round_trips.make(connection, RECEIPT_TIMEOUT)

    def _deliver_local(self, topic: str, term: Any, dispatcher: Atom) -> None:
        """Serve the node's own subscribers, which the node of `current_client` may have."""
        for adapter in self._runtime.groups.scope(SCOPE).local_members(self._group):
            self._node.send_nowait(adapter, (FORWARD, topic, term, dispatcher))

    async def _send_notices(self) -> None:
        try:
            await self._notices.run()
        finally:
            del _senders[self._node, self._name]
