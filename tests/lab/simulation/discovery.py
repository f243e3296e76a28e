"""The kinds of discovery of a simulated cluster. Each function returns one process's strategy."""

import trio

from barnacle_trio import DiscoveryError, epmd, peers_of
from barnacle_trio.strategies._base import FunctionStrategy

REGISTRY = "registry"
"""The host of the registry. Cut it off to make that kind of discovery fail."""
REGISTRY_TTL = 30.0
REGISTRY_TIMEOUT = 3.0
GOSSIP_TTL = 15.0


def static(cluster, _process):
    """A list of all nodes that have ever been started."""

    async def find_nodes(local):
        return await epmd([f"{host}@memory" for host in cluster.hosts])(local)

    return FunctionStrategy("static", find_nodes)


def seeds(cluster, _process):
    """`peers_of`, with the first two nodes as its seeds."""
    return peers_of([f"{host}@memory" for host in cluster.hosts[:2]])


def registry(cluster, process):
    """A service such as Consul, which lists the nodes that have recently reached it."""

    async def find_nodes(_local):
        with trio.move_on_after(REGISTRY_TIMEOUT):
            await cluster.network.round_trip(process.host, REGISTRY)
            return _recently_heard(cluster, REGISTRY, cluster.registrations, REGISTRY_TTL)
        raise DiscoveryError("the registry does not reply")

    return FunctionStrategy("registry", find_nodes)


def gossip(cluster, process):
    """Like `barnacle_trio.gossip`, it lists the nodes whose packets have recently arrived."""
    heard_at = {}

    async def find_nodes(_local):
        await trio.lowlevel.checkpoint()
        return _recently_heard(cluster, process.host, heard_at, GOSSIP_TTL)

    strategy = FunctionStrategy("gossip", find_nodes)
    strategy.announces = strategy.lists_reachable = True
    return strategy


def _recently_heard(cluster, observer, heard_at, ttl):
    now = trio.current_time()
    for process in cluster.processes.values():
        is_announcing = process.is_alive and process.pause != "frozen" and now >= process.listed_at
        if is_announcing and not cluster.network.is_cut(process.host, observer):
            heard_at[process.name] = now
    return [name for name, at in heard_at.items() if now - at < ttl]


DISCOVERIES = {function.__name__: function for function in (static, seeds, registry, gossip)}
