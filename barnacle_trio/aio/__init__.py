"""Nodes and barnacles for asyncio programs.

    from barnacle_trio import aio, local_epmd

    async with (
        aio.open_node("web@127.0.0.1", cookie="my_cookie") as node,
        aio.open_barnacle(local_epmd(), node) as barnacle,
    ):
        await barnacle.wait_for_nodes(1)

While such a block is open, Trio runs as a guest in asyncio's thread. The objects have the same
methods as in Trio programs, and `asyncio.timeout`, cancellation, ``async with`` and ``async for``
work as in any other asyncio code.

`Node.serve` runs async functions on asyncio. Other functions that the library calls, such as a
strategy or the handler of `Node.serve_process`, run on Trio unless you wrap them in `in_asyncio`.
"""

# This package only adapts the Trio objects. A feature belongs in the layers below.
#
# entry points        `_api.py`
# the guest run       `_trio_run.py` runs Trio on asyncio's loop; `_signals.py` keeps the exceptions
#                     of signal handlers out of it
# asyncio calls Trio  `_objects.py` has the proxies, which call through `_guest.py`; `_context.py`
#                     enters a block, and `_calls.py` waits for a call
# Trio calls asyncio  `_functions.py` has `in_asyncio`, `_scopes.py` cancels asyncio code, and
#                     `_remote.py` reads the arguments of `Node.run_many`

from barnacle_trio._base import exports as _exports
from ._api import open_barnacle, open_client_node, open_node, open_pubsub, run
from ._functions import in_asyncio

__all__ = ["in_asyncio", "open_barnacle", "open_client_node", "open_node", "open_pubsub", "run"]

_exports.set_public_module(__name__, __all__)
