"""`current_node`: the node on whose behalf a function is running."""

from threading import get_ident

import trio

from .node import Node
from .serving_node import require_serving_node


def current_node() -> Node:
    """Return the node that is running this async function, so that it can call others.

    ::

        @remote
        async def checkout(order: Order) -> Order:
            return await current_node().run(discount, order, percent=5)

    This works in every function or handler that a node serves, and in the tasks that it starts. In
    an asyncio task, the node's methods are awaitable in asyncio. A function that is not async uses
    `barnacle_trio.blocking.current_client` instead.

    Raises:
      RuntimeError: no node is running this function, or it runs in a thread or a worker process.
    """
    serving = require_serving_node("current_node")
    if get_ident() != serving.thread_id:
        raise RuntimeError(
            "current_node() works only in an async function, in the node's event loop. In a plain "
            "function, use blocking.current_client()"
        )

    node: Node | None = serving.node if trio.lowlevel.in_trio_task() else serving.asyncio_proxy
    if node is None:
        raise RuntimeError(
            "current_node() was called from asyncio, but the node was opened on Trio: open it with "
            "aio.open_node()"
        )
    return node
