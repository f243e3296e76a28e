"""Opens the node of a blocking client. This code runs in the client's background thread."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from barnacle_trio._base.background import open_background
from barnacle_trio._client.node import ClientSettings as ClientSettings
from barnacle_trio._client.node import open_client_parts
from barnacle_trio._node.node import runtime_of
from ._reachability import Reachability

if TYPE_CHECKING:
    from barnacle_trio import Node


class Session:
    """The running node of a blocking client, its `Caller`, and the monitor of its connections."""

    def __init__(self, node: Node, reachability: Reachability) -> None:
        self.node = node
        self.caller = runtime_of(node).caller
        self.reachability = reachability


@asynccontextmanager
async def open_session(settings: ClientSettings) -> AsyncIterator[Session]:
    """Run the node of a client. Entering the block does not wait for discovery."""
    async with (
        open_client_parts(settings) as (node, barnacle, strategy_label),
        open_background("the client") as nursery,
    ):
        runtime = runtime_of(node)
        runtime.joining.end()  # `Reachability` decides how long this client waits.
        reachability = Reachability(
            node.name,
            barnacle,
            strategy_label,
            settings.connect_timeout,
            explain_wait=runtime.dialler.explain_wait,
        )
        nursery.start_soon(reachability.run)
        yield Session(node, reachability)
