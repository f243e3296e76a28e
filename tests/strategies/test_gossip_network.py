"""Tests of gossip between real nodes in bridged network namespaces, including outages."""

import json
from contextlib import asynccontextmanager, contextmanager

import pytest
import trio

from tests.lab.network import open_lan
from tests.support.cluster_lab import open_all
from tests.support.gossip_lab import SECRET
from tests.support.process import PYTHON, Program, run_program

pytestmark = pytest.mark.needs_hosts

PLAIN = {"insecure": True}
SEALED = {"secret": SECRET, "wire": "sealed"}
MODES = {
    "multicast-plain": PLAIN,
    "multicast-secret": {"secret": SECRET},
    "interface-plain": {**PLAIN, "interface": "eth0"},
    "interface-secret": {"secret": SECRET, "interface": "<host address>"},
    "broadcast-plain": {**PLAIN, "broadcast": True},
    "broadcast-secret": {"secret": SECRET, "broadcast": True, "group": "<subnet broadcast>"},
    "broadcast-interface": {**PLAIN, "broadcast": True, "interface": "eth0"},
    "multicast-sealed": {**SEALED, "interface": 2},
    "ipv6-plain": {**PLAIN, "group": "ff15::7a"},
    "ipv6-interface": {**SEALED, "group": "ff02::7a:7a", "interface": "eth0"},
}
"""The configurations to test: libcluster's six, and our own. Each uses a separate port."""


class Host:
    def __init__(self, lan, host, number):
        self._lan = lan
        self._host = host
        self.ip = host.configure
        self.ipv4 = host.address
        self.ipv6 = f"fd77::{number}"

        self.ip("addr flush dev eth0 scope global")  # This also removes the lab's routes.
        self.set_up()

    def plug_in(self):
        self._lan.plug_in(self._host)
        self.set_up()

    def set_up(self):
        """Give ``eth0`` its addresses and a default route."""
        self.ip(
            "link set eth0 up",
            f"addr replace {self.ipv4}/24 brd + dev eth0",
            f"addr replace {self.ipv6}/64 dev eth0 nodad",
            "route replace default dev eth0",
        )

    def nft(self, commands):
        self._host.run("nft", commands)

    def address(self, mode):
        return self.ipv6 if mode.startswith("ipv6") else self.ipv4

    def run(self, modes, **overrides):
        settings = {}
        for number, mode in enumerate(MODES):
            options = {"port": 20_000 + number, **MODES[mode], **overrides}
            if options.get("interface") == "<host address>":
                options["interface"] = self.ipv4
            if options.get("group") == "<subnet broadcast>":
                options["group"] = f"{self.ipv4.rpartition('.')[0]}.255"
            if mode in modes:
                settings[mode] = (self.address(mode), options)
        return self.run_nodes(settings)

    def run_nodes(self, settings):
        command = (*PYTHON, "-m", "tests.support.gossip_lab", json.dumps(settings))
        return run_program(*self._host.command(*command), kind=GossipProgram)


class GossipProgram(Program):
    """A running `gossip_lab` program, which prints its connections and disconnections."""

    async def wait_for_peers(self, mode, *names):
        """Wait until exactly these nodes are connected."""

        def connected():
            nodes = set()
            for line in self.lines:
                line_mode, event, node = line.split(maxsplit=2)
                if (line_mode, event) == (mode, "up"):
                    nodes.add(node)
                elif (line_mode, event) == (mode, "down"):
                    nodes.discard(node)
            return nodes == set(names)

        await self.wait(connected)

    def lines_containing(self, word):
        return [line for line in self.lines if word in line]


@contextmanager
def open_hosts(size):
    with open_lan("abc"[:size]) as lan:
        yield [Host(lan, host, number) for number, host in enumerate(lan.hosts.values(), 1)]


@asynccontextmanager
async def open_connected_programs(hosts, modes, **overrides):
    """Run a program on each host, and wait until all their nodes are connected."""
    async with open_all(host.run(modes, **overrides) for host in hosts) as programs:
        for host, program in zip(hosts, programs, strict=True):
            for mode in modes:
                others = [f"{mode}@{peer.address(mode)}" for peer in hosts if peer is not host]
                await program.wait_for_peers(mode, *others)
        yield programs


@pytest.mark.parametrize(
    ("size", "modes"),
    [(2, ["ipv6-interface"]), pytest.param(3, MODES, marks=pytest.mark.slow, id="all")],
)
async def test_hosts_connect_in_each_mode(size, modes):
    with open_hosts(size) as hosts:
        async with open_connected_programs(hosts, modes) as programs:
            for program in programs:
                assert not program.lines_containing(" down ")
                assert not program.lines_containing("ignored")


@pytest.mark.parametrize(
    ("host_count", "default_route", "named_after", "interface", "warnings"),
    [
        (2, "wan0", "eth0", None, 2),
        (2, "eth0", "wan0", None, 0),
        (1, "wan0", "eth0", "eth0", 0),
        (1, "eth0", "eth0", None, 0),
    ],
    ids=["wrong interface", "another host is found", "interface is set", "right interface"],
)
async def test_second_interface(host_count, default_route, named_after, interface, warnings):
    """Each host runs two nodes. Only ``eth0`` leads to other hosts."""

    def run(host, number):
        wan_address = f"192.0.2.{number}"
        host.ip(
            "link add wan0 up type veth peer name wan1",
            "link set wan1 up",
            f"addr add {wan_address}/24 dev wan0",
            f"route replace default dev {default_route}",
        )
        address = host.ipv4 if named_after == "eth0" else wan_address
        options = {"secret": SECRET, "interface": interface, "interval": (0.1, 3)}
        return host.run_nodes(dict.fromkeys(["one", "two"], (address, options)))

    with open_hosts(host_count) as hosts:
        async with open_all(run(host, number) for number, host in enumerate(hosts, 1)) as programs:
            for program in programs:
                for node in ["one", "two"] * 3:
                    await program.line(f"{node} complete answer")
                found = program.lines_containing("has found no other host")
                assert len(found) == warnings
                assert all("interface=" in line for line in found)


DROP_CHAIN = "chain in { type filter hook input priority 0; ip daddr 233.252.1.32 drop; };"
OUTAGES = {
    "no route": (lambda host: host.ip("route delete default"), Host.set_up),
    "packets vanish": (
        lambda host: host.nft(f"table ip lab {{ {DROP_CHAIN} }}"),
        lambda host: host.nft("delete table ip lab"),
    ),
    "link down": (lambda host: host.ip("link set eth0 down"), Host.set_up),
    "interface gone": (lambda host: host.ip("link delete eth0"), Host.plug_in),
    "addresses gone": (lambda host: host.ip("addr flush dev eth0"), Host.set_up),
}


@pytest.mark.slow
@pytest.mark.parametrize(("start_outage", "end_outage"), OUTAGES.values(), ids=OUTAGES)
async def test_outage_disconnects_no_node(start_outage, end_outage):
    """An outage of over three poll intervals logs one failure and one recovery."""
    mode = "multicast-secret"
    fast_timing = {"interval": (0.01, 0.5), "expire_after": 1.5}
    with open_hosts(3) as (host, other, new_host):
        async with open_connected_programs([host, other], [mode], **fast_timing) as programs:
            affected = programs[0]
            # What is logged here depends on whether the first answer was complete.
            await affected.line("complete answer")
            lines_before = len(affected.lines_containing("] discovery "))
            start_outage(host)
            assert "cannot use gossip group 233.252.1.32" in await affected.line("discovery failed")
            await trio.sleep(1)
            end_outage(host)
            await affected.line("discovery works again")

            # Discovering a new node proves that the group was rejoined.
            async with new_host.run([mode], **fast_timing) as third:
                names = [f"{mode}@{peer.ipv4}" for peer in (host, other, new_host)]
                for number, program in enumerate([*programs, third]):
                    await program.wait_for_peers(mode, *names[:number], *names[number + 1 :])
                    assert not program.lines_containing(" down ")
            assert len(affected.lines_containing("] discovery ")) - lines_before == 2
