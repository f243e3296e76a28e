"""The entry points for asyncio programs: `run` and the ``open_*`` functions."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import partial, wraps
from typing import Any

import barnacle_trio
from ._context import ContextManagerProxy
from ._guest import open_guest
from ._objects import bind_unwrapped, call_in_trio, call_with_advice, wrap


async def run[T](function: Callable[..., Awaitable[T]], *args: Any, **options: Any) -> T:
    """Call a Trio async function from asyncio, and return its result.

    If the caller is cancelled, the function is cancelled too, and this waits until it has ended.

    Raises:
      Exception: whatever the function raises.
    """
    async with open_guest() as guest:
        return await call_in_trio(guest, partial(call_with_advice, function), args, options)


def _for_asyncio[**P, T](
    trio_function: Callable[P, AbstractAsyncContextManager[T]], *, is_node: bool = False
) -> Callable[P, AbstractAsyncContextManager[T]]:
    @wraps(trio_function)
    def open_proxy(*args: Any, **options: Any) -> Any:
        # Call the function now, so that invalid arguments raise here, as they do under Trio.
        manager = bind_unwrapped(trio_function, args, options)()
        return ContextManagerProxy(manager, wrap, is_node=is_node)

    return open_proxy


open_node = _for_asyncio(barnacle_trio.open_node, is_node=True)
open_client_node = _for_asyncio(barnacle_trio.open_client_node, is_node=True)
open_barnacle = _for_asyncio(barnacle_trio.open_barnacle)
open_pubsub = _for_asyncio(barnacle_trio.open_pubsub)
