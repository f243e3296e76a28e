"""Start, stop, freeze and kill real Python and BEAM nodes on the lab's hosts."""

import json
import math
import os
import signal
import sys
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from tests.lab.name_server import QUERY, NameServer
from tests.lab.network import open_lan
from tests.support.cluster_history import Fault, History, both_ways
from tests.support.cluster_lab import Peer, beam_command, fork_program
from tests.support.owners import BEAM
from tests.support.process import KILL_SIGNAL, run_program, until

COOKIE = "a_cookie_of_the_laboratory"
DNS_HOST = "dns"
"""The name of the host that runs the optional DNS server."""


class Member:
    """One node of a cluster. ``program`` is None while the node is not running."""

    def __init__(self, host, kind):
        self.host = host
        self.kind = kind
        self.name = f"n@{host.address}"
        self.peers = []
        self.program = None
        self.ended = trio.Event()


class Cluster:
    """The nodes on a `Lan` and their event history. Use `open_cluster` to create one."""

    def __init__(self, lan, kinds, nursery, options):
        self.lan = lan
        self.history = History()
        self.members = {host: Member(lan[host], kind) for host, kind in kinds.items()}
        self._nursery = nursery
        self._options = options
        self._port_mappers = {}
        self.name_server = None

    def __getitem__(self, host):
        return self.members[host]

    def names(self, hosts):
        return [self.members[host].name for host in hosts]

    @property
    def running(self):
        return [member for member in self.members.values() if member.program is not None]

    async def start(self, *hosts):
        """Start the given nodes (by default, all) concurrently, and wait until they are running."""
        async with trio.open_nursery() as starting:
            for host in hosts or self.members:
                starting.start_soon(self._nursery.start, self._run, self.members[host])

    async def _run(self, member, *, task_status):
        member.ended = trio.Event()
        async with self._open_program(member) as member.program:
            await member.program.started()
            task_status.started()
            await member.program.end(None, math.inf)
        member.program = None
        self.history.record("end", member.name)
        member.ended.set()

    @asynccontextmanager
    async def _open_program(self, member):
        if member.kind is None and "env" not in self._options:
            async with fork_program(self._spec(member), self.history, member.host.network) as peer:
                yield peer
            return

        if member.kind is None:
            program = "tests.support.cluster_program"
            command = [sys.executable, "-m", program, json.dumps(self._spec(member))]
            environment = {**os.environ, **self._options["env"]}
        else:
            await self.start_port_mapper(member.host.name)
            owns = self._options.get("owns")
            turns = self._options.get("turns")
            extra_code = BEAM % (1000 * turns["hold"], ",".join(owns)) if owns else ""
            command = beam_command(member.kind, member.name, COOKIE, member.peers, extra_code)
            environment = member.kind.environ()

        kind = partial(Peer, member.name, history=self.history)
        async with run_program(*member.host.command(*command), kind=kind, env=environment) as peer:
            yield peer

    def _spec(self, member):
        discover = member.peers
        if self.name_server is not None:
            discover = {"query": QUERY, "resolver": self.lan[DNS_HOST].address}

        is_member = member.host.name in self._options.get("members", ())
        return {
            "name": member.name,
            "cookie": COOKIE,
            "discover": discover,
            **{name: value for name, value in self._options.items() if name != "env"},
            "node": {"member": is_member, **self._options.get("node", {})},
        }

    # -- Faults --

    async def end(self, host, how=KILL_SIGNAL):
        """Send a node a signal and wait for it to exit. With SIGTERM, it drains first."""
        member = self.members[host]
        assert member.program is not None, f"{host} has already exited:\n{self.history}"
        self.history.record("fault", member.name, reason=how.name)
        member.program.process.send_signal(how)
        await member.ended.wait()

    async def start_port_mapper(self, host):
        """Run epmd on a BEAM node's host. An epmd that the BEAM started would outlive it."""

        async def serve(task_status):
            async with run_program(*self.lan[host].command("epmd")) as daemon:
                await until(is_listening)  # A BEAM node exits if epmd is not listening yet.
                task_status.started(daemon)
                await trio.sleep_forever()

        async def is_listening():
            with trio.socket.from_stdlib_socket(self.lan[host].socket()) as sock:
                try:
                    port = int(os.environ.get("ERL_EPMD_PORT", "4369"))
                    await sock.connect(("127.0.0.1", port))
                except OSError:
                    return False

                return True

        if host not in self._port_mappers:
            self._port_mappers[host] = await self._nursery.start(serve)

    async def kill_port_mapper(self, host):
        """Kill a host's epmd, and wait until it has exited."""
        self.history.record("fault", self.members[host].name, reason="the port mapper is killed")
        await self._port_mappers.pop(host).kill()

    async def count(self, host):
        """Return a Python node's current number of tasks, file descriptors and resident bytes."""
        started_at = self.history.now
        member = self.members[host]
        member.program.process.send_signal(signal.SIGUSR1)
        await self.history.until(lambda: self.history.since(started_at, "count"), 30, "a count")
        return [int(field) for field in self.history.since(started_at, "count")[0].reason.split()]

    @contextmanager
    def record_fault(self, what, *, between=(), whole=()):
        """Record a fault for the duration of the block, between pairs of hosts or on whole ones."""
        pairs = {frozenset(self.names(pair)) for pair in between}
        fault = Fault(pairs, set(self.names(whole)), self.history.record("fault", reason=what).at)
        self.history.faults.append(fault)
        yield fault
        fault.end = self.history.record("heal", reason=what).at

    async def cut_sockets(self, one, other):
        """Break a connection and wait until both ends notice. Return the time of the break."""
        with self.record_fault(f"sockets of {one} and {other}", between=[(one, other)]) as fault:
            self.lan[one].kill_sockets(self.lan[other])
        await self.wait_reported("down", both_ways([one], [other]), 30, since=fault.begin)
        return fault.begin

    # -- Waiting --

    async def mesh(self, timeout):
        """Wait until all running nodes report a full mesh, and return the time."""

        def is_mesh():
            names = {member.name for member in self.running}
            return all(self.history.met[name] >= names - {name} for name in names)

        return await self.history.until(is_mesh, timeout, "a full mesh")

    async def wait_reported(self, what, pairs, timeout, *, since):
        """Wait until an event has been reported for every ``(observer, peer)`` pair of hosts.

        The state that the event describes may have changed again by then.
        """
        expected = {tuple(self.names(pair)) for pair in pairs}

        def all_reported():
            return self.history.counts(what, since).keys() >= expected

        return await self.history.until(all_reported, timeout, f"{what}: {expected}")

    async def wait_down(self, pairs, timeout):
        """Wait until every ``(observer, peer)`` pair of hosts is disconnected."""
        name_pairs = [self.names(pair) for pair in pairs]

        def all_down():
            return all(peer not in self.history.met[observer] for observer, peer in name_pairs)

        return await self.history.until(all_down, timeout, f"down: {name_pairs}")


@asynccontextmanager
async def open_cluster(kinds, *, wire=None, seed=0, black_holes=0, with_dns=False, **options):
    """Create the hosts, with one node on each that is not started yet.

    Args:
      kinds: Maps each host name to an Erlang runtime, or to None for a Python node.
      wire: See `open_lan`.
      seed: See `open_lan`.
      black_holes: The number of unresponsive addresses at the start of every node's peer list.
      with_dns: Add a host with a DNS server, which the Python nodes use for discovery.
      options: ``env`` is the nodes' environment. ``node``, ``barnacle`` and ``chatter`` configure
        Python nodes. ``members`` lists the hosts with ``member=True``. ``owns`` lists the resources
        that all nodes contend for, and ``turns`` holds the arguments of `contend`.
    """
    host_names = [*kinds, DNS_HOST] if with_dns else [*kinds]
    with (
        TemporaryDirectory(prefix="lab-") as folder,
        open_lan(host_names, wire=wire, seed=seed) as lan,
    ):
        async with trio.open_nursery() as nursery:
            cluster = Cluster(lan, kinds, nursery, options)
            members = cluster.members.values()
            holes = [f"n@{hole}" for hole in lan.add_black_holes(black_holes)]
            for member in members:
                member.peers = [*holes, *(other.name for other in members if other is not member)]

            if with_dns:
                addresses = [member.host.address for member in members]
                stale_addresses = lan.add_black_holes(2)
                cluster.name_server = NameServer(
                    lan[DNS_HOST], Path(folder), addresses, stale_addresses, nursery
                )
                await cluster.name_server.restore()

            yield cluster
            nursery.cancel_scope.cancel("the cluster is taken down")
