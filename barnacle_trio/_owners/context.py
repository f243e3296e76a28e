"""The parts of the local node that this package uses."""

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import trio

from barnacle_trio._beam.connections.peers import PeerTable
from barnacle_trio._beam.processes.messaging import Messaging
from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._core.loop.joining import Joining
from barnacle_trio.etf import Atom
from .locks.driver import Driver

# Calls a function on another node. The arguments are node, module, function and argument tuple.
type RemoteCall = Callable[[str, str | Atom, str | Atom, Any], Awaitable[Any]]


class NodeContext(NamedTuple):
    """The parts and settings of the local node that this package uses."""

    processes: Processes
    peers: PeerTable
    messaging: Messaging
    call: RemoteCall
    connect: Callable[[str], Awaitable[None]]
    # Records and logs a status event, given its name, level, text and peer.
    record_event: Callable[..., None]
    nursery: trio.Nursery
    hidden: bool
    # Whether other nodes can dial this one. A client has only the peers that it has dialled.
    listens: bool
    member: bool
    joining: Joining
    driver: Driver
