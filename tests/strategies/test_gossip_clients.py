"""Tests of gossip clients whose network changes.

A client sends no heartbeats, so it cannot tell a broken socket from a cluster without workers.
"""

import json
from contextlib import asynccontextmanager

import pytest

from tests.lab.network import open_lan
from tests.support.beam import COOKIE
from tests.support.gossip_lab import SECRET
from tests.support.process import PYTHON, run_program

pytestmark = pytest.mark.needs_hosts

MODES = {
    "multicast": {},
    "interface name": {"interface": "eth0"},
    "interface address": {"interface": "<host address>"},
    "broadcast": {"broadcast": True},
    "broadcast on interface": {"broadcast": True, "interface": "eth0"},
    "ipv6": {"group": "ff15::7a"},
    "ipv6 on interface": {"group": "ff02::7a", "interface": "eth0"},
    "sealed": {"wire": "sealed"},
}
"""The options of `gossip` to test. A program can run several modes, each on a separate port."""

PRELUDE = """
import json, sys
import trio
from barnacle_trio import gossip, open_barnacle, open_client_node, open_node, remote

INTERVAL = 0.3
name, address, settings = json.loads(sys.argv[1])

@remote(name="worker_name")
async def worker_name() -> str:
    return name

async def run_each_mode(function):
    async with trio.open_nursery() as nursery:
        for mode, options in settings.items():
            nursery.start_soon(function, mode, gossip(interval=(0.2, INTERVAL), **options))
"""

WORKERS = """
async def serve(mode, strategy):
    node_name = f"{name}_{mode.replace(' ', '_')}@{address}"
    async with open_node(node_name) as node, open_barnacle(strategy, node):
        await node.serve(worker_name)

trio.run(run_each_mode, serve)
"""

CLIENTS = """
may_call_again = trio.Event()

async def call_twice(mode, strategy):
    async with open_client_node(strategy) as client:
        print(mode, "called", await client.run(worker_name), flush=True)
        await may_call_again.wait()
        print(mode, "called", await client.run(worker_name.options(retries=3)), flush=True)

async def main():
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_each_mode, call_twice)
        while (await trio.to_thread.run_sync(input)) == "idle":
            for _ in range(3):
                await trio.sleep(INTERVAL)
            print("idled", flush=True)
        may_call_again.set()

trio.run(main)
"""

# This program sends heartbeats to a strategy that only listens, as that of a client does.
LISTENER = """
import select
from functools import partial
from trio.testing import MockClock, wait_all_tasks_blocked
from barnacle_trio import NodeName
from barnacle_trio._core.strategy import SERVE_MODE, ServeMode

LOCAL = NodeName(f"{name}@{address}")
clock = MockClock()

async def pass_intervals(count):
    for _ in range(count):
        await wait_all_tasks_blocked()
        clock.jump(1)

async def listen(mode, scenario):
    strategy = gossip(interval=(0, 1), expire_after=3600, **settings[mode])
    sender = strategy._make_service(LOCAL, lambda: None, ServeMode.CLUSTER)
    announced = set()

    def announce(basename):
        worker = NodeName(f"{basename}@{address}")
        announced.add(worker)
        with sender.group.open() as sock:
            sender.group.send(sock, sender.codec.encode("heartbeat", worker))
            select.select([sock], [], [])  # Wait until the kernel has delivered the packet.

    SERVE_MODE.set(ServeMode.QUERY)
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(strategy.serve, LOCAL, changed=lambda: None))
        await scenario(announce)
        await pass_intervals(2)
        print(mode, "missed", len(announced - await strategy(LOCAL)))
        nursery.cancel_scope.cancel()

def run_scenario(scenario):
    for mode in settings:
        trio.run(listen, mode, scenario, clock=clock)
"""

HEARTBEATS_AS_INTERVAL_ENDS = """
async def scenario(announce):
    for number in range(20):
        await pass_intervals(3)
        for _ in range(number % 5):  # Try each step of the scheduler after a silent interval.
            await trio.lowlevel.checkpoint()
        announce(f"worker{number}")

run_scenario(scenario)
"""

HEARTBEATS_NEAR_RATE_LIMIT = """
from barnacle_trio.strategies._gossip.members import MAX_SOURCE_PACKETS_PER_SECOND

async def scenario(announce):
    await pass_intervals(3)
    for _ in range(MAX_SOURCE_PACKETS_PER_SECOND * 3 // 4):
        await wait_all_tasks_blocked()
        announce("worker")

run_scenario(scenario)
"""


def run_on(host, source, name, modes):
    settings = {}
    for port, mode in enumerate(modes, 20_000):
        options = settings[mode] = {"port": port, "secret": SECRET, **MODES[mode]}
        if options.get("interface") == "<host address>":
            options["interface"] = host.address

    command = (*PYTHON, "-c", PRELUDE + source, json.dumps([name, host.address, settings]))
    return run_program(*host.command(*command), BARNACLE_COOKIE=COOKIE)


def set_up(host, interface="eth0"):
    """Give an interface the host's addresses, and a default route that multicast follows."""
    host.configure(
        f"addr flush dev {interface} scope global",  # This also removes the lab's routes.
        f"link set {interface} up",
        f"addr add {host.address}/24 dev {interface}",
        f"addr add fd77::{host.address}/64 dev {interface} nodad",
        f"route replace default dev {interface}",
    )


def add_tunnel(host):
    """Add an interface that leads to no other host."""
    host.configure(
        "link add tun0 up type veth peer name tun1",
        "link set tun1 up",
        "addr add 192.0.2.1/24 dev tun0",
    )


@pytest.fixture
def lan():
    with open_lan(["client", "old", "new", "unused"]) as lan:
        for host in lan.hosts.values():
            set_up(host)
        yield lan


async def idle(clients):
    """Wait until several gossip intervals have passed in the clients' own event loop."""
    await clients.write("idle\n")
    await clients.line("idled")


@asynccontextmanager
async def expect_calls_before_and_after(lan, modes=("multicast",)):
    """Check that clients call an old worker before the block, and a new worker after it.

    No worker runs during the block.
    """
    async with run_on(lan["client"], CLIENTS, "client", modes) as clients:
        async with run_on(lan["old"], WORKERS, "old", modes):
            for mode in modes:
                await clients.line(f"{mode} called old")

        yield clients
        await idle(clients)

        async with run_on(lan["new"], WORKERS, "new", modes):
            await clients.write("call\n")
            for mode in modes:
                await clients.line(f"{mode} called new")


@pytest.mark.parametrize(
    "modes",
    [
        ["multicast"],
        pytest.param(["interface name", "broadcast on interface"], marks=pytest.mark.slow),
        pytest.param(["ipv6", "ipv6 on interface"], marks=pytest.mark.slow),
    ],
    ids=", ".join,
)
async def test_client_finds_worker_after_interface_is_replaced(lan, modes):
    host = lan["client"]
    async with expect_calls_before_and_after(lan, modes) as clients:
        host.configure("link delete eth0")
        await idle(clients)
        lan.plug_in(host)
        set_up(host)


@pytest.mark.slow
async def test_client_finds_worker_through_second_interface(lan):
    host = lan["client"]
    async with expect_calls_before_and_after(lan, ["multicast", "interface address"]):
        lan["unused"].configure(
            "link set eth0 down", "link set eth0 name eth1", f"link set eth1 netns {host.namespace}"
        )
        host.configure("addr flush dev eth0", "link set eth0 down")
        set_up(host, "eth1")


@pytest.mark.slow
async def test_client_finds_worker_after_default_route_moves_to_tunnel(lan):
    async with expect_calls_before_and_after(lan):
        add_tunnel(lan["client"])
        lan["client"].configure("route replace default dev tun0")


@pytest.mark.slow
async def test_client_finds_worker_without_default_route(lan):
    async with expect_calls_before_and_after(lan):
        lan["client"].configure("route delete default")


@pytest.mark.slow
async def test_client_finds_worker_after_interface_address_changes(lan):
    host = lan["client"]
    network = host.address.rpartition(".")[0]
    async with expect_calls_before_and_after(lan, ["interface address"]):
        host.configure("addr flush dev eth0", f"addr add {network}.100/24 dev eth0")


@pytest.mark.slow
async def test_client_finds_worker_after_ipv6_route_moves_to_tunnel(lan):
    async with expect_calls_before_and_after(lan, ["ipv6"]):
        add_tunnel(lan["client"])
        lan["client"].configure("route add multicast ff15::/16 dev tun0 table local")


@pytest.mark.parametrize(
    "scenario",
    [HEARTBEATS_AS_INTERVAL_ENDS, HEARTBEATS_NEAR_RATE_LIMIT],
    ids=["as an interval ends", "near the rate limit"],
)
async def test_each_heartbeat_counts_once_after_silence(lan, scenario):
    async with run_on(lan["client"], LISTENER + scenario, "client", MODES) as listener:
        result = await listener.end(None)

    assert result.out.splitlines() == [f"{mode} missed 0" for mode in MODES], result.err
    assert "duplicate" not in result.err  # A sealed packet that is read twice looks like a replay.
