"""`current_node`: the node on whose behalf a function is running."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from threading import get_ident
from typing import TYPE_CHECKING, Any

import trio

if TYPE_CHECKING:
    from .node import Node


class ServingNode:
    """A node, and what the functions that it serves need in order to reach it."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.asyncio_proxy: Any = None
        self.thread_id = get_ident()
        self.token = trio.lowlevel.current_trio_token()

    @contextmanager
    def as_current(self) -> Iterator[None]:
        """Make this the current node of the servers that start in the block."""
        token = serving_node.set(self)
        try:
            yield
        finally:
            serving_node.reset(token)


serving_node: ContextVar[ServingNode | None] = ContextVar("serving node", default=None)


def require_serving_node(asker: str) -> ServingNode:
    """Return the current node, or raise a `RuntimeError` that names the function ``asker``."""
    serving = serving_node.get()
    if serving is None:
        raise RuntimeError(
            f"{asker}() works only in a function that a node is running, and not with in_process "
            "or in a thread that the function has started. Elsewhere, use the node from "
            "open_node(), or a blocking.Client"
        )
    return serving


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
    if trio.lowlevel.in_trio_task():
        return serving.node

    proxy: Node | None = serving.asyncio_proxy
    if proxy is None:
        raise RuntimeError(
            "current_node() was called from asyncio, but the node was opened on Trio: open it with "
            "aio.open_node()"
        )
    return proxy
