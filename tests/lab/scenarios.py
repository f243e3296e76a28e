"""Fault scenarios for a cluster on the lab's hosts, with their measurements and goals."""

import itertools
import random
import signal
import tempfile
from contextlib import asynccontextmanager
from functools import partial, wraps
from pathlib import Path
from statistics import median

import trio

from tests.benchmarks.compare.programs import cpu_seconds
from tests.lab.cluster import DNS_HOST, open_cluster
from tests.lab.name_server import DNS_FAULTS
from tests.support.cluster_history import both_ways, choose_cut
from tests.support.erlang import require_erlangs

POLL_INTERVAL = 5.0
"""The poll interval in seconds that the goals assume."""
GOAL_FACTOR = 3.0
GOAL_SLACK = 4.0
"""On a busy machine, a result may exceed its goal by this factor, or by this many seconds."""

SCENARIOS = {}


class Trial:
    """One run of a scenario: its random generator, its measurements and its event history."""

    def __init__(self, scenario, seed):
        self.scenario = scenario
        self.seed = seed
        self.rng = random.Random(seed)
        self.figures = {}
        self.history = ""

    def record(self, what, value, goal):
        """Record a measurement and its upper limit."""
        self.figures[what] = (value, goal)

    def missed_goals(self, factor=GOAL_FACTOR, slack=GOAL_SLACK):
        """Describe the measurements above ``factor`` times their goal.

        A duration must also exceed its goal by ``slack`` seconds.
        """
        missed = []
        for what, (value, goal) in self.figures.items():
            allowance = slack if what.endswith(", s") else 0
            if value > goal * factor and value > goal + allowance:
                missed.append(f"{what}: {value:.2f}, the goal is {goal:.2f}")

        return missed

    @asynccontextmanager
    async def cluster(self, kinds, *, timeout=30, poll=POLL_INTERVAL, **options):
        """Yield a cluster once it is a full mesh. On exit, check its history for errors."""
        options["barnacle"] = {"poll_interval": poll, **options.get("barnacle", {})}
        async with open_cluster(kinds, seed=self.seed, **options) as cluster:
            await cluster.start()
            await cluster.mesh(timeout)
            yield cluster
            cluster.history.check()
            self.history = str(cluster.history)


def scenario(function):
    """Register a scenario. The decorated function takes a seed and returns its `Trial`."""

    @wraps(function)
    async def run(seed=0, **options):
        trial = Trial(function.__name__, seed)
        await function(trial, **options)
        return trial

    SCENARIOS[function.__name__] = run
    return run


def hosts(count, *, mixed=False):
    """Return Python hosts ``a``, ``b``, ...; if ``mixed``, also one per Erlang runtime."""
    beams = {f"erl{erlang.version}": erlang for erlang in require_erlangs()} if mixed else {}
    return dict.fromkeys("abcdefghijklmnopqrstuvwxyz"[:count]) | beams


# -- Network faults -------------------------------------------------------------------------------


@scenario
async def partition(trial, *, heals=2, black_holes=3, nodes=3):
    """Partition the network repeatedly. Both sides must notice, and the mesh must heal."""
    noticed = []
    healed = []

    async with trial.cluster(hosts(nodes), black_holes=black_holes) as cluster:
        for _ in range(heals):
            await trio.sleep(trial.rng.uniform(0, 2))
            cut = choose_cut("partition", cluster.members, trial.rng)

            with cluster.record_fault("partition", between=cut) as fault, cluster.lan.cut(*cut):
                noticed.append(await cluster.wait_down(cut, 60) - fault.begin)
                await trio.sleep(trial.rng.uniform(0, 2 * POLL_INTERVAL))

            healed.append(await cluster.mesh(60) - fault.end)

    trial.record("partition noticed by all, worst, s", max(noticed), 12)
    trial.record("healed to a mesh, median, s", median(healed), 1.2)
    trial.record("healed to a mesh, p95, s", sorted(healed)[int(0.95 * heals)], 2.0)


@scenario
async def long_partition(trial, *, nodes=25, seconds=60, heals=1):
    """Split a larger cluster in half for a long time, and measure how soon it is a mesh again."""
    names = list(hosts(nodes))
    cut = both_ways(names[::2], names[1::2])
    first, healed, cpu, accepted = [], [], [], []

    async with trial.cluster(hosts(nodes), timeout=120) as cluster:
        processes = [member.program.process for member in cluster.running]
        for _ in range(heals):
            await trio.sleep(4)  # Let every node answer its first probe.
            with cluster.record_fault("partition", between=cut) as fault, cluster.lan.cut(*cut):
                await cluster.wait_down(cut, 60)
                remaining = max(0, fault.begin + seconds - cluster.history.now)
                await trio.sleep(remaining + trial.rng.random())
                healing_at, cpu_before = cluster.history.now, cpu_seconds(processes)
                accepted_before = sum(map(count_accepted, processes))

            healed.append(await cluster.mesh(60) - fault.end)
            cpu.append(cpu_seconds(processes) - cpu_before)
            accepted.append(sum(map(count_accepted, processes)) - accepted_before)
            first.append(cluster.history.since(healing_at, "up")[0].at - fault.end)

    trial.record("the first connection, median, s", median(first), 0.3)
    trial.record("healed to a mesh, median, s", median(healed), 0.3)
    trial.record("healed to a mesh, worst, s", max(healed), 0.6)
    trial.record("CPU time of all nodes until then, median, s", median(cpu), float("inf"))
    trial.record("TCP connections for each pair", median(accepted) / (len(cut) / 2), float("inf"))


def count_accepted(process):
    """Return how many TCP connections the host of a process has accepted."""
    lines = Path(f"/proc/{process.pid}/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(values[names.index("PassiveOpens")])


async def notice_and_heal(trial, cluster, what, apply, pairs, whole):
    """Apply a fault, and measure how long it takes to be noticed and to heal."""
    await trio.sleep(4)  # Let every node answer its first probe.
    with cluster.record_fault(what, whole=whole) as fault, apply:
        # A handshake fits through an MTU hole, so the first side to notice may reconnect before the
        # other side is down. Whether both are ever down at the same moment is a matter of chance.
        noticed = await cluster.wait_reported("down", pairs, 100, since=fault.begin) - fault.begin
    trial.record("noticed by both sides, s", noticed, 20)
    trial.record("healed to a mesh, s", await cluster.mesh(60) - fault.end, 2.0)


@scenario
async def one_way(trial):
    """Block packets in one direction only. Both sides must notice."""
    async with trial.cluster(hosts(3)) as cluster:
        cut = cluster.lan.cut(("b", "a"), ("c", "a"))
        pairs = both_ways("a", "bc")
        await notice_and_heal(trial, cluster, "nothing reaches a", cut, pairs, "a")


@scenario
async def mtu_hole(trial, *, size=600):
    """Drop only large packets, which ticks cannot detect. Both sides must notice."""
    async with trial.cluster(hosts(2), chatter=2000) as cluster:
        shrunk = cluster.lan.shrink(size, "a", "b")
        pairs = both_ways("a", "b")
        await notice_and_heal(trial, cluster, "an MTU hole", shrunk, pairs, "ab")


@scenario
async def lossy(trial, *, seconds=25, loss=5, delay=50, jitter=40):
    """Drop, delay and reorder some packets. No connection may be lost."""
    wire = {"loss": loss, "delay": delay, "jitter": jitter}
    async with trial.cluster(hosts(3), wire=wire, timeout=60) as cluster:
        await trio.sleep(seconds)
        trial.record("false downs", len(cluster.history.since(0, "down")), 0)


@scenario
async def heavy_loss(trial, *, seconds=120, loss=30, nodes=10):
    """Drop many packets. With Linux 6.15, hardly any connection may be lost."""
    async with trial.cluster(hosts(nodes)) as cluster:
        with (
            cluster.record_fault(f"{loss} % loss", whole=cluster.members) as fault,
            cluster.lan.lose(loss, *cluster.members),
        ):
            await trio.sleep(seconds)
        trial.record("false downs", len(cluster.history.since(fault.begin, "down")), 2)


@scenario
async def outage(trial, *, seconds=5, timeout=10, rounds=5, nodes=4):
    """Drop all packets, within ``failure_timeout``. With Linux 6.15, no connection may be lost."""
    async with trial.cluster(hosts(nodes), node={"failure_timeout": timeout}) as cluster:
        pairs = list(itertools.permutations(cluster.members, 2))
        for _ in range(rounds):
            await trio.sleep(trial.rng.uniform(0, 3))  # Vary the time since the last tick.
            with cluster.record_fault("outage", between=pairs), cluster.lan.cut(*pairs):
                await trio.sleep(seconds)
            await trio.sleep(timeout - seconds + 1)
        trial.record("false downs", len(cluster.history.since(0, "down")), 0)


@scenario
async def slow_link(trial, *, round_trip=1.2, timeout=7):
    """Delay all packets. Nodes must connect, and do so again after a restart."""
    async with trial.cluster(
        hosts(2),
        wire={"delay": 1000 * round_trip / 2},
        timeout=60,
        node={"connect_timeout": timeout},
        barnacle={"dial_timeout": timeout},
    ) as cluster:
        started_at = cluster.history.since(0, "start")[-1].at
        trial.record("connected, s", cluster.history.now - started_at, 6 * round_trip)

        with cluster.record_fault("b is restarted", whole="b") as fault:
            await cluster.end("b")
            await cluster.start("b")
        trial.record("connected again, s", await cluster.mesh(60) - fault.end, 6 * round_trip)


@scenario
async def name_service(trial, *, seconds=6, poll=1):
    """Make the DNS server fail in every way. Connections must stay up, and broken ones heal."""
    recovery_times = []
    async with trial.cluster(hosts(3), with_dns=True, poll=poll) as cluster:
        for kind in DNS_FAULTS:
            with cluster.record_fault(f"dns: {kind}"):
                async with cluster.name_server.failing(kind):
                    await trio.sleep(seconds / 2)
                    cut_at = await cluster.cut_sockets(*trial.rng.sample("abc", 2))
                    recovery_times.append(await cluster.mesh(30) - cut_at)
                    await trio.sleep(seconds / 2)

    trial.record("reconnected, worst, s", max(recovery_times), 1.0)


# -- Restarts and clock jumps ---------------------------------------------------------------------


def assert_one_down_and_up(cluster, host, since):
    """Assert that every Python node reported exactly one down and one up for the node on a host."""
    name = cluster[host].name
    observers = [peer.name for peer in cluster.running if not peer.kind and peer.name != name]

    for what in ("down", "up"):
        counts = cluster.history.counts(what, since)
        wrong = {node: counts[node, name] for node in observers if counts[node, name] != 1}
        assert not wrong, f"expected one {what} of {host} per node, got {wrong}\n{cluster.history}"


@scenario
async def rolling_restart(trial, *, rounds=2, mixed=True, gap=0.3):
    """Kill and restart the nodes in turn. Every peer must report one down and one up."""
    times = []
    kinds = hosts(3, mixed=mixed)

    async with trial.cluster(kinds) as cluster:
        for host in itertools.islice(itertools.cycle(kinds), rounds * len(kinds)):
            with cluster.record_fault(f"{host} is restarted", whole=[host]) as fault:
                await cluster.end(host)
                await trio.sleep(gap)
                await cluster.start(host)

            times.append(await cluster.mesh(60) - fault.end)
            await trio.sleep(gap)  # Wait for any late duplicates.
            assert_one_down_and_up(cluster, host, fault.begin)

    trial.record("mesh after a restart, worst, s", max(times), 6.0 if mixed else 0.5)


@scenario
async def vanished(trial):
    """Restart a host before its peers notice its loss. The new node must replace the old one."""
    async with trial.cluster(hosts(3)) as cluster:
        await trio.sleep(4)
        with cluster.record_fault("c vanishes", whole="c") as fault:
            with cluster.lan.cut(*both_ways("c", "ab")):  # Its peers must not see a FIN.
                await cluster.end("c")
            await cluster.start("c")

        at = await cluster.wait_reported("up", ["ac", "bc"], 30, since=fault.begin)
        trial.record("new node up everywhere, s", at - fault.end, 1.0)
        await trio.sleep(POLL_INTERVAL)  # Wait for any late duplicates.
        assert_one_down_and_up(cluster, "c", fault.begin)


@scenario
async def leaving(trial, *, seconds=8):
    """Drain a node. Every peer must report it down once, and Python peers with reason "left"."""
    async with trial.cluster(hosts(3, mixed=True)) as cluster:
        with cluster.record_fault("a leaves", whole="a") as fault:
            await cluster.end("a", signal.SIGTERM)
        trial.record("drained, s", fault.end - fault.begin, 6.0)
        await trio.sleep(seconds)
        [name] = cluster.names("a")
        downs = [down for down in cluster.history.since(fault.begin, "down") if down.peer == name]
        observers = sorted(down.node for down in downs)
        assert observers == sorted(member.name for member in cluster.running), str(cluster.history)

        reasons = {down.reason for down in downs if down.node in cluster.names("bc")}
        assert reasons == {"left"}, f"{reasons}\n{cluster.history}"


def find_clock():
    """Return the path of libfaketime, or None if it is not installed."""
    found = Path("/usr/lib").glob("*-linux-gnu/faketime/libfaketimeMT.so.1")
    return next(map(str, found), None)


@scenario
async def wall_clock(trial, *, seconds=4):
    """Move the wall clock by a day in both directions. No event may result."""
    library = find_clock()
    assert library, "this scenario needs libfaketime (apt-get install faketime)"

    with tempfile.NamedTemporaryFile("w") as offset:
        clock = trio.Path(offset.name)
        await clock.write_text("+0")
        environment = {
            "LD_PRELOAD": library,
            "FAKETIME_TIMESTAMP_FILE": offset.name,
            "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }

        async with trial.cluster(hosts(2), env=environment) as cluster:
            formed = cluster.history.now
            for jump in ("+1d", "-1d", "+0"):
                await clock.write_text(jump)
                await trio.sleep(seconds)

            trial.record("events", len(cluster.history.since(formed)), 0)


# -- Random faults --------------------------------------------------------------------------------

WITNESS = "a"
"""The host whose node is never restarted, so that resource leaks show."""
LONG_RUN_SECONDS = 600.0
"""Runs of at least this length start with the largest DNS response, to warm up memory."""


class Nemesis:
    """Injects random faults into a cluster."""

    def __init__(self, cluster, rng):
        self._cluster = cluster
        self._chance = rng
        self._busy = set()  # Hosts that currently have a process fault.
        self._faults = [partial(self._cut, how) for how in ("partition", "ring", "pair", "one_way")]
        self._faults += [
            self._lose_packets,
            self._kill_sockets,
            self._restart,
            self._freeze,
            self._kill_port_mapper,
        ]
        if cluster.name_server is not None:
            self._faults.append(self._fail_dns_randomly)

    async def run(self, seconds, concurrency):
        """Inject faults for ``seconds``. All faults have been removed when this returns."""
        end = self._cluster.history.now + seconds

        async def inject_faults():
            while self._cluster.history.now < end:
                await self._chance.choice(self._faults)()
                await trio.sleep(self._chance.uniform(0, 3))

        async with trio.open_nursery() as nursery:
            for _ in range(concurrency):
                nursery.start_soon(inject_faults)

    async def _sleep_randomly(self):
        await trio.sleep(self._chance.uniform(0.5, 18))

    async def _cut(self, how):
        pairs = choose_cut(how, self._cluster.members, self._chance)
        with (
            self._cluster.record_fault(f"{how}: {pairs}", between=pairs),
            self._cluster.lan.cut(*pairs),
        ):
            await self._sleep_randomly()

    async def _lose_packets(self):
        one, *others = self._shuffled_hosts()
        pairs = both_ways([one], others)
        what = f"{one} loses 30 % of its packets"
        with self._cluster.record_fault(what, between=pairs), self._cluster.lan.lose(30, one):
            await self._sleep_randomly()

    async def _kill_sockets(self):
        one, other, *_ = self._shuffled_hosts()
        with self._cluster.record_fault(f"sockets of {one} and {other}", between=[(one, other)]):
            self._cluster.lan[one].kill_sockets(self._cluster.lan[other])

    def _shuffled_hosts(self):
        return self._chance.sample(list(self._cluster.members), len(self._cluster.members))

    async def _apply_to_idle_host(self, hosts, inject):
        """Call ``inject`` for the first of these hosts that has no process fault, if any."""
        host = next((host for host in hosts if host not in self._busy), None)
        if host is not None:
            self._busy.add(host)
            await inject(host)
            self._busy.discard(host)

    async def _restart(self):
        async def restart(host):
            with self._cluster.record_fault(f"{host} is restarted", whole=[host]):
                await self._cluster.end(host)
                await trio.sleep(self._chance.uniform(0, 6))
                await self._cluster.start(host)

        await self._apply_to_idle_host(
            [host for host in self._shuffled_hosts() if host != WITNESS], restart
        )

    async def _freeze(self):
        async def freeze(host):
            with self._cluster.record_fault(f"{host} is frozen", whole=[host]):
                self._cluster[host].program.freeze()
                await self._sleep_randomly()
                self._cluster[host].program.thaw()

        await self._apply_to_idle_host(self._shuffled_hosts(), freeze)

    async def _kill_port_mapper(self):
        """Kill and restart the epmd of a BEAM host. No connection may be lost."""

        async def end(host):
            await self._cluster.kill_port_mapper(host)
            await trio.sleep(self._chance.uniform(0, 6))
            await self._cluster.start_port_mapper(host)

        await self._apply_to_idle_host(
            [host for host in self._shuffled_hosts() if self._cluster[host].kind], end
        )

    async def _fail_dns_randomly(self):
        async def fail(_host):
            await self.fail_dns(self._chance.choice(DNS_FAULTS), self._chance.uniform(0.5, 18))

        await self._apply_to_idle_host([DNS_HOST], fail)

    async def fail_dns(self, kind, seconds):
        """Make the DNS server fail for ``seconds``. No connection may be lost."""
        with self._cluster.record_fault(f"dns: {kind}"):
            async with self._cluster.name_server.failing(kind):
                await trio.sleep(seconds)


@scenario
async def at_random(trial, *, seconds=40, nodes=4, at_once=2, mixed=0, dns=0):
    """Inject random faults. The mesh must heal, and every lost connection must have a cause.

    ``mixed`` adds BEAM nodes. ``dns`` uses a DNS server for discovery, which also fails.
    One node is never restarted, and is checked for leaks.
    """
    kinds = hosts(nodes, mixed=mixed)
    holes = 0 if dns else 2

    async with trial.cluster(kinds, with_dns=bool(dns), black_holes=holes) as cluster:
        nemesis = Nemesis(cluster, trial.rng)
        warm_up = min(60.0, seconds / 10)
        if dns and seconds >= LONG_RUN_SECONDS:
            await nemesis.fail_dns("huge", 60)  # Reach the peak number of names early.

        await nemesis.run(warm_up, at_once)
        # A node that was cut off may not have noticed it yet.
        await cluster.mesh(60)
        before = await cluster.count(WITNESS)
        await nemesis.run(seconds - warm_up, at_once)
        end = cluster.history.now
        trial.record("full mesh afterwards, s", max(0.0, await cluster.mesh(60) - end), 15.0)
        after = await cluster.count(WITNESS)
        trial.record("faults", len(cluster.history.faults), float("inf"))
        tasks, descriptors, memory = (b - a for a, b in zip(before, after, strict=True))
        trial.record("growth in tasks", tasks, 10)
        trial.record("growth in descriptors", descriptors, 10)
        trial.record("growth in memory, MiB", memory / 2**20, 16)
