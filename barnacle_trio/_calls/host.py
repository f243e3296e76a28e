"""What the calls of a node need from its other parts."""

from typing import Protocol

import trio

from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.peers import PeerTable, Settings
from barnacle_trio._beam.processes.groups import Groups
from barnacle_trio._beam.processes.messaging import Messaging
from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._core.loop.joining import Joining
from barnacle_trio._execution.executors import Executors
from barnacle_trio._owners.cluster import ClusterServices


class NodeParts(Protocol):
    """The parts of `Runtime` from the layers below this folder."""

    name: NodeName
    nursery: trio.Nursery
    settings: Settings
    joining: Joining
    peers: PeerTable
    processes: Processes
    groups: Groups
    messaging: Messaging
    executors: Executors
    cluster: ClusterServices

    def check_open(self) -> None: ...
