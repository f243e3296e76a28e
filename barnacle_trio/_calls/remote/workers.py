"""Implements `Node.workers`, from the ``pg`` groups of the cluster."""

from barnacle_trio._base.names import NodeName
from barnacle_trio._calls.jobs.protocol import SCOPE
from barnacle_trio.etf import Atom
from .directory import group_of
from .function import definition_of
from .host import Host

# A draining worker stays in its function's groups, because it still takes its own node's calls.
DRAINING_GROUP = (Atom("barnacle_jobs"), Atom("draining"))


async def find_workers(host: Host, function: object) -> list[NodeName]:
    """Return the sorted names of the nodes that serve a function and are not draining."""
    host.check_open()
    group = group_of(definition_of(function, "workers"))
    scope = host.groups.scope(SCOPE)
    await host.joining.wait()
    await scope.wait_for_discovery()

    serving = {pid.node for pid in scope.counts(group)}
    draining = {pid.node for pid in scope.counts(DRAINING_GROUP)}
    return sorted(NodeName(node.name) for node in serving - draining)


def announce_drain(host: Host) -> None:
    """Tell all peers that this node is draining."""
    scope = host.groups.scope(SCOPE)
    scope.join(scope.pid, DRAINING_GROUP)
