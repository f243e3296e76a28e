"""Helpers for testing programs that use barnacle-trio.

They need neither a network nor Erlang, and work with any Trio clock. The in-memory nodes and the
event recorder also work on asyncio.
"""

# `_memory.py` has the in-memory nodes and the event recorder, and `_client.py` the in-memory
# client. `_fakes.py` has the fake strategies and transports, and the checks for custom ones.

from barnacle_trio._base import exports as _exports
from ._client import MemoryClient, open_client
from ._fakes import HANG, FakePeer, FakeTransport, ScriptedStrategy, check_strategy, check_transport
from ._memory import EventRecorder, MemoryNetwork, open_memory_nodes

__all__ = [
    "HANG",
    "EventRecorder",
    "FakePeer",
    "FakeTransport",
    "MemoryClient",
    "MemoryNetwork",
    "ScriptedStrategy",
    "check_strategy",
    "check_transport",
    "open_client",
    "open_memory_nodes",
]

_exports.set_public_module(__name__, __all__)
