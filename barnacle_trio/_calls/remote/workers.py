"""Implements `Node.workers`, from the ``pg`` groups of the cluster."""

from barnacle_trio._base.names import NodeName
from barnacle_trio._calls.jobs.protocol import SCOPE
from .directory import group_of
from .function import definition_of
from .host import Host


async def find_workers(host: Host, function: object) -> list[NodeName]:
    """Return the sorted names of the nodes that serve a function and are not draining."""
    host.check_open()
    group = group_of(definition_of(function, "workers"))
    scope = host.groups.scope(SCOPE)
    await host.joining.wait()
    await scope.wait_for_discovery()

    # A draining worker stays in its function's groups, because it still takes its own node's calls.
    serving = {NodeName(pid.node.name) for pid in scope.counts(group)}
    if host.processes.phase.handing_over.is_set():
        serving.discard(host.name)
    return sorted(name for name in serving if not host.peers.is_draining(name))
