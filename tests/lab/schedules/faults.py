"""The random faults of a schedule, and the record of them."""

import logging
import math
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from itertools import combinations
from typing import NamedTuple

import trio

from tests.lab.simulation import REGISTRY

logger = logging.getLogger("lab")

HOSTS = "abcdefghijklmnop"
MAX_NODES = 6
# The first node is a member and never exits, so that global names are always available.
NODE_OPTIONS = ({"member": True}, {"member": True}, {}, {}, {"hidden": True})


class Profile(NamedTuple):
    faults: tuple[str, ...]
    count: int
    mean_interval: float  # seconds
    discoveries: tuple[str, ...] = ("static", "seeds", "registry", "gossip")
    is_healthy: bool = False  # whether only exits and starts happen
    is_severe: bool = False  # whether a fault may cancel an owner that does not exit


CHURN = ("join", "drain", "close", "kill", "restart")
SEVERE = ("split", "split", "cut_one_way", "cut_link", "reset", "freeze", "block", "heal")
PROFILES = {
    "churn": Profile(CHURN, 5, 1, is_healthy=True),
    "mild": Profile(("mild",), 1, 2),
    "partitions": Profile(SEVERE, 6, 8, ("static",), is_severe=True),
    "everything": Profile((*CHURN, "vanish", *SEVERE), 6, 8, is_severe=True),
}


@dataclass
class Period:
    """The time of a fault. ``hosts`` are the paused or vanished host, or the ends of cut links.

    For the kind ``hub exits``, they are two nodes that have lost their only common peer.
    """

    kind: str
    hosts: set[str]
    begin: float
    end: float = math.inf

    def intersects(self, begin, end):
        return self.begin <= end and begin <= self.end


def _has_peers(process, *others):
    return process.node and all(other.name in process.node._runtime.peers for other in others)


class Faults:
    """Each public method injects one fault into random nodes, if the cluster is large enough."""

    def __init__(self, cluster, rng, node_options):
        self.cluster = cluster
        self.periods = []
        self._rng = rng
        self._node_options = node_options
        self._network = cluster.network
        self._unused_hosts = rng.sample(HOSTS, len(HOSTS))
        self._options = {}
        self._cuts = []

    async def start_cluster(self, size):
        async with trio.open_nursery() as nursery:
            for _ in range(size):
                nursery.start_soon(self._start, self._new_host())

    def _new_host(self):
        host = self._unused_hosts.pop()
        # Two visible nodes are the smallest cluster.
        choices = (NODE_OPTIONS[:1], NODE_OPTIONS[:-1], NODE_OPTIONS)[min(len(self._options), 2)]
        self._options[host] = self._rng.choice(choices)
        self.cluster.hosts.append(host)
        return host

    async def _start(self, host, listed_after=0.0):
        logger.info("%s starts with %s", host, self._options[host])
        options = self._options[host] | self._node_options(self.cluster, host)
        await self.cluster.start(host, listed_after=listed_after, **options)

    def _shuffled_hosts(self):
        hosts = [process.host for process in self.cluster.living]
        return self._rng.sample(hosts, len(hosts))

    def _two_sides(self):
        hosts = self._shuffled_hosts()
        size = self._rng.randint(1, max(1, len(hosts) - 1))
        return hosts[:size], hosts[size:]

    def _choose_running(self, *, to_exit=False):
        """Return a list with one process that is neither paused nor leaving, or an empty one."""
        running = [process for process in self.cluster.living if not process.is_leaving]
        if to_exit:
            permanent_host = next(iter(self._options))
            running = [process for process in running if process.host != permanent_host]
        running = [process for process in running if not process.pause]
        return self._rng.sample(running, 1) if len(running) > to_exit else []

    def _begin(self, kind, hosts):
        period = Period(kind, set(hosts), trio.current_time())
        self.periods.append(period)
        return period

    @contextmanager
    def _during(self, kind, hosts):
        period = self._begin(kind, hosts)
        yield
        period.end = trio.current_time()

    @contextmanager
    def _exiting(self, process):
        """Record the pairs of nodes between which an exiting process is the only link."""
        visible = [other for other in self.cluster.living if not other.is_hidden]
        others = [other for other in self.cluster.living if other is not process]
        periods = [
            self._begin("hub exits", (one.host, other.host))
            for one, other in combinations(others, 2)
            if not _has_peers(one, other)
            and [hub for hub in visible if _has_peers(hub, one, other)] == [process]
        ]
        yield
        for period in periods:
            period.end = trio.current_time()

    # -- Nodes come and go --

    async def join(self):
        """Start a new node. During a cut, it is on the side of some other node."""
        if len(self.cluster.living) < MAX_NODES:
            neighbour = self._shuffled_hosts()[0]
            host = self._new_host()
            for pair in tuple(self._network.cuts):
                self._network.cuts.add(tuple(host if end == neighbour else end for end in pair))
            for period in self._cuts:
                period.hosts.add(host)
            await self._start(host, listed_after=self._rng.uniform(0, 5))

    async def drain(self):
        for process in self._choose_running(to_exit=True):
            logger.info("%s drains", process.host)
            with self._exiting(process):
                await process.drain()

    async def close(self):
        for process in self._choose_running(to_exit=True):
            logger.info("%s closes", process.host)
            with self._exiting(process):
                await process.close()

    async def kill(self):
        for process in self._choose_running(to_exit=True):
            logger.info("%s is killed", process.host)
            with self._exiting(process):
                process.kill()

    async def restart(self):
        for process in self._choose_running(to_exit=True):
            logger.info("%s is killed, and will restart", process.host)
            with self._exiting(process):
                process.kill()
            await trio.sleep(self._rng.choice([0, 1]) * self._rng.random())
            # A stated limit: a draining node dials nobody, so it may miss that this one has exited.
            is_missed = any(other.is_draining for other in self.cluster.living)
            with self._during("restart", process.host) if is_missed else nullcontext():
                await self._start(process.host)

    async def vanish(self):
        """Power a host off. Later it boots without its node, and so refuses dials."""
        for process in self._choose_running(to_exit=True):
            logger.info("%s vanishes", process.host)
            with self._during("vanished", process.host):
                process.vanish()
                await trio.sleep(self._rng.uniform(5, 30))
                self._network.power_on(process.host)
            logger.info("the host %s is back", process.host)

    # -- Processes pause --

    async def freeze(self, seconds=None):
        await self._pause("frozen", seconds)

    async def block(self, seconds=None):
        await self._pause("blocked", seconds)

    async def _pause(self, how, seconds):
        seconds = seconds or self._rng.uniform(1, 25)
        for process in self._choose_running():
            logger.info("%s is %s for %.1f s", process.host, how, seconds)
            with self._during(how, process.host):
                await (process.freeze if how == "frozen" else process.block)(seconds)

    # -- The network fails --

    async def split(self):
        await self.heal()
        side, rest = self._two_sides()
        if self.cluster.discovery.__name__ == "registry" and self._rng.random() < 0.5:
            rest.append(REGISTRY)
        logger.info("%s are split from %s", side, rest)
        self._network.split(side, rest)
        self._cuts.append(self._begin("cut", side + rest))

    async def cut_one_way(self):
        await self.heal()
        side, rest = self._two_sides()
        logger.info("%s cannot send to %s", side, rest)
        self._network.cut_one_way(side, rest)
        self._cuts.append(self._begin("cut", side + rest))

    async def cut_link(self):
        ends = self._shuffled_hosts()[:2]
        logger.info("the link between %s is cut", ends)
        self._network.split(ends[:1], ends[1:])
        self._cuts.append(self._begin("cut", ends))

    async def reset(self, sides=None):
        side, rest = sides or self._two_sides()
        logger.info("the connections between %s and %s are reset", side, rest)
        with self._during("reset", side + rest):
            self._network.reset(side, rest)

    async def heal(self):
        if self._cuts:
            logger.info("the network heals")
        self._network.heal_all()
        while self._cuts:
            self._cuts.pop().end = trio.current_time()

    # -- Faults that must cancel nothing --

    def _survives_cut_link(self):
        """Return whether there is a third node, and a second one that stores a singleton's name."""
        visible = [options for options in self._options.values() if "hidden" not in options]
        return len(visible) > 2 and sum("member" in options for options in visible) > 1

    def _has_member(self, hosts):
        return any("member" in self._options[host] for host in hosts)

    async def mild(self):
        match self._rng.choice(["outage", "loss", "link", "reset", "gil", "block"]):
            case "outage":
                await self.split()
                await trio.sleep(5)
            case "loss":
                logger.info("30 % of the packets are lost")
                with self._during("loss", self._shuffled_hosts()):
                    self._network.loss = 0.3
                    await trio.sleep(30)
                    self._network.loss = 0
            case "link" if self._survives_cut_link():
                await self.cut_link()
                await trio.sleep(30)
            case "reset" if all(map(self._has_member, sides := self._two_sides())):
                await self.reset(sides)  # Without a member, a guest would lose its singleton.
            case "gil":
                await self.freeze(6)
            case "block":
                await self.block(20)
        await self.heal()
