"""Tests of gossip on one host, with several nodes (including an Erlang node) sharing a port."""

import errno
import logging
import os
import socket
from functools import partial
from ipaddress import IPv4Address

import pytest
import trio

from barnacle_trio import Refreshed, fallback, gossip, merge, open_barnacle, run_once
from barnacle_trio._base.errors import ConfigurationError, NodeName
from barnacle_trio.cli._run import print_discovered_nodes
from barnacle_trio.strategies._gossip.group import (
    DEFAULT_GROUP,
    GossipGroup,
    is_local_address,
    parse_group,
)
from barnacle_trio.strategies._gossip.packets import EncryptedCodec, PlainCodec, SealedCodec
from barnacle_trio.strategies._gossip.service import LOG_PERIOD, MAX_LOG_LINES, IgnoredPacketLog
from barnacle_trio.testing import EventRecorder, FakeTransport
from tests.support import gossip_lab
from tests.support.gossip_lab import (
    LOOPBACK,
    SECRET,
    fast_gossip,
    open_gossip_nodes,
    open_libcluster_emulator,
    send_packets,
)
from tests.support.platforms import (
    LOOPBACK_ADDRESSES,
    WINDOWS,
    needs_linux,
    needs_posix,
    not_under_wine,
)
from tests.support.process import until
from tests.support.strategies import ask, serving

pytestmark = pytest.mark.real_time

A, B, C = "a@127.0.0.1", "b@127.0.0.1", "c@127.0.0.1"
PLAIN = {"insecure": True, "match": "*"}
MODES = {"plain": PLAIN, "encrypted": {}, "sealed": {"wire": "sealed"}}


@pytest.fixture(params=MODES)
def mode(request):
    return MODES[request.param]


def test_is_local_address():
    assert all(map(is_local_address, LOOPBACK_ADDRESSES))
    foreign = ("192.0.2.1", "2001:db8::1", "fe80::1%1", "fe80::1%x", "nonsense")
    assert not any(map(is_local_address, foreign))


def test_is_local_address_without_free_fds(monkeypatch):
    def fail(*_args):
        raise OSError(errno.EMFILE, "Too many open files")

    assert is_local_address("127.0.0.1")
    monkeypatch.setattr("socket.socket", fail)
    assert is_local_address("127.0.0.1")
    assert not is_local_address("192.0.2.1")


def ignored_counts(served):
    return served.strategy._services_for(served.name)[-1].ignored


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "the same secret=... on all nodes (including Elixir nodes), or insecure=True"),
        ({"secret": SECRET, "insecure": True}, "not both"),
        ({"secret": ""}, "non-empty"),
        ({"secret": 7}, "secret must be a non-empty str or bytes"),
        ({"insecure": True, "wire": "sealed"}, "requires a secret"),
        ({"secret": "short", "wire": "sealed"}, "at least 16 bytes"),
        ({"secret": SECRET, "wire": "other"}, "'libcluster' or 'sealed'"),
        ({"group": "10.0.0.1"}, "not a multicast address; pass broadcast=True"),
        ({"group": "localhost"}, "must be an IP address"),
        ({"group": "ff02::1%lo"}, "must not include a zone"),
        ({"group": "ff15::7a", "broadcast": True}, "IPv6 does not support broadcast"),
        ({"group": "239.0.0.1", "broadcast": True}, "not a broadcast address"),
        ({"port": 0}, "port must be an integer from 1 to 65535"),
        ({"port": True}, "port must be an integer"),
        ({"ttl": 256}, "ttl must be an integer from 0 to 255"),
        ({"interface": ""}, "interface must be a name"),
        ({"interface": -1}, "interface must be a name"),
        ({"interface": "127.0.0.1", "broadcast": True}, "must be a name or an index"),
        ({"interface": "127.0.0.1", "group": "ff15::7a"}, "must be a name or an index"),
        ({"interface": "::1"}, "must be a name or an index"),
        ({"interval": 5}, "interval must be (min, max)"),
        ({"interval": (5, 1)}, "got interval=(5, 1)"),
        ({"interval": (0, 0)}, "got interval=(0, 0)"),
        ({"expire_after": 5.0}, "and expire_after=5.0"),
        ({"expire_after": "15"}, "expire_after must be a number of seconds > 0, got '15'"),
        ({"max_names": 0}, "max_names must be an integer >= 1"),
        ({"max_new_names": 0}, "max_new_names must be a number > 0"),
        ({"match": 7}, "match must be a glob"),
    ],
)
def test_invalid_options(options, message):
    if options and not {"secret", "insecure", "wire"} & options.keys():
        options = {"secret": SECRET, **options}
    with pytest.raises(ConfigurationError) as caught:
        gossip(**options)
    assert message in str(caught.value)
    assert SECRET not in str(caught.value)


def test_repr_hides_secret():
    for options, expected in (
        (
            {"secret": SECRET, "wire": "sealed", "match": "my_app", "interface": "eth0"},
            "'233.252.1.32:45892 on eth0', secret=..., wire='sealed', match='my_app'",
        ),
        ({"secret": "p\udce4ss"}, "'233.252.1.32:45892', secret=..., wire='libcluster'"),
        ({"insecure": True, "broadcast": True}, "'255.255.255.255:45892', insecure=True"),
        ({"insecure": True, "group": "ff15::7a"}, "'[ff15::7a]:45892', insecure=True"),
    ):
        assert repr(gossip(**options)) == f"gossip({expected})"


async def test_nodes_join_and_leave(mode, port, steady_clock):
    long_expiry = {**mode, "expire_after": 1000.0}
    async with open_gossip_nodes(port, A, B, C, **long_expiry) as (a, b, c):
        await a.names(B, C)
        await b.names(A, C)
        await c.names(A, B)
        assert not ignored_counts(a)
        changes = a.changes
        assert changes >= 2
        await b.strategy.leave(b.name)
        await c.strategy.leave(c.name)
        await a.names()
        assert a.changes > changes
        await trio.sleep(3 * gossip_lab.FAST_TIMING["interval"][1])
        assert (await a.ask()).nodes == set(), "a node that left must not send heartbeats"
        for _ in range(2):  # A node can rejoin under the same name.
            async with open_gossip_nodes(port, B, **long_expiry) as [restarted]:
                await a.names(B)
                await restarted.strategy.leave(restarted.name)
                await a.names()


async def test_new_node_gets_early_reply(port):
    slow = {"interval": (30.0, 30.0), "expire_after": 100.0}
    async with open_gossip_nodes(port, A, **slow) as [a]:
        await trio.sleep(0.05)
        async with open_gossip_nodes(port, B, **slow) as [b]:
            for node, other in ((a, B), (b, A)):
                with trio.fail_after(10):
                    answer = await node.ask()
                assert (answer.kind, answer.nodes) == ("partial", {other})
                assert "discovering all nodes takes up to 30 s" in answer.error.reason


@pytest.mark.slow
async def test_lone_node_waits_for_warm_up(port, steady_clock):
    async with open_gossip_nodes(port, A) as [a]:
        answer = await a.ask()
        assert (answer.kind, answer.nodes) == ("complete", set())
    async with open_gossip_nodes(port, A, interval=(1.0, 60.0), expire_after=99.0) as [a]:
        with trio.fail_after(10):
            answer = await a.ask()
        assert (answer.kind, answer.nodes) == ("partial", set())


async def test_silent_node_expires(port):
    async with open_gossip_nodes(port, A) as [a]:
        async with open_gossip_nodes(port, B):
            await a.names(B)
        await a.names()


@pytest.mark.parametrize("secret", [None, SECRET], ids=["plain", "encrypted"])
async def test_interop_with_libcluster_emulator(erlang, secret, port):
    options = PLAIN if secret is None else {"secret": secret}
    async with (
        open_gossip_nodes(port, A, **options) as [a],
        open_libcluster_emulator(erlang, port, B, secret) as beam,
    ):
        await beam.line(f"heard {A}")
        await a.names(B)
        await a.strategy.leave(a.name)
        async with open_gossip_nodes(port, C, **options):  # The BEAM must survive the goodbye.
            await beam.line(f"heard {C}")


async def test_exit_leaves_no_tasks(port):
    before = trio.lowlevel.current_statistics().tasks_living
    strategy = merge(fast_gossip(port), fallback(fast_gossip(port)))
    async with open_gossip_nodes(port, A) as [a], serving(strategy, B, poll=0.01) as b:
        await b.names(A)
    assert not a.strategy._services_for(a.name)
    assert trio.lowlevel.current_statistics().tasks_living == before


async def test_run_once_waits_for_all_nodes(port, steady_clock):
    slow = {"interval": (0.8, 0.8), "expire_after": 5.0}
    # libcluster nodes do not reply to a new node, so their first heartbeat can arrive late.
    async with open_gossip_nodes(port, B, **slow), trio.open_nursery() as nursery:

        async def send_late_heartbeat():
            await trio.sleep(0.6)
            send_packets(port, EncryptedCodec(SECRET.encode()).encode("heartbeat", NodeName(C)))

        nursery.start_soon(send_late_heartbeat)
        result = await run_once(fast_gossip(port, **slow), FakeTransport(A, reachable=[B, C]))
    assert result.nodes == {B, C}
    assert result.discovery_error is None


async def test_one_off_query_is_not_announced(port, capfd, steady_clock):
    # These nodes send several heartbeats while a query listens.
    async with open_gossip_nodes(port, A, B, interval=(0.01, 0.1)) as (a, b):
        assert (await ask(fast_gossip(port))).nodes == {A, B}
        slow = await ask(fast_gossip(port, interval=(1.0, 60.0), expire_after=99.0), within=1)
        assert (slow.kind, slow.nodes) == ("partial", {A, B})
        await print_discovered_nodes(
            merge(fast_gossip(port)), NodeName(C), timeout=30, as_json=False
        )
        assert capfd.readouterr().out.split() == [A, B]
        await a.names(B)
        await b.names(A)
        assert not ignored_counts(a)


async def test_partial_discovery_is_logged_once(port, caplog, steady_clock):
    caplog.set_level(logging.INFO, logger="barnacle_trio")
    recorder = EventRecorder()
    slow = {"interval": (0.5, 0.5), "expire_after": 2.0}
    transport = FakeTransport(B, reachable=[A])
    async with (
        open_gossip_nodes(port, A, **slow),
        open_barnacle(
            fast_gossip(port, **slow), transport, poll_interval=0.1, listener=recorder.send
        ) as barnacle,
    ):
        await barnacle.wait_for_nodes(1)
        await recorder.wait_for(Refreshed, lambda event: not event.result.discovery_error)
        rounds = barnacle.status().refreshes
        await until(lambda: barnacle.status().refreshes >= rounds + 5)
    partial, complete = [line for line in caplog.messages if "discovery" in line]
    assert "discovery is partial" in partial
    assert "discovery is complete" in complete, "a partial result must not count as a failure"


async def test_retries_while_port_is_in_use(port):
    message = f": another program is using UDP port {port}; set a different port="
    if not WINDOWS:  # It reports that access is denied.
        message = os.strerror(errno.EADDRINUSE) + message
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as blocker:
        blocker.bind(("", port))
        async with open_gossip_nodes(port, A, B) as (a, _):
            await a.fails(message)
            assert message in (await ask(fast_gossip(port))).error.reason
            changes = a.changes
            blocker.close()
            await a.names(B)
            assert a.changes > changes


FIRST_INTERFACE = "" if WINDOWS else "lo"  # macOS has lo0, and Windows has no fixed name.


async def test_missing_interface_error(port):
    async with open_gossip_nodes(port, A, interface="nowhere0") as [a]:
        await a.fails("no interface named nowhere0 (available: " + FIRST_INTERFACE)


@not_under_wine("it reports an unknown interface address as an invalid argument")
async def test_missing_interface_address_error(port):
    reason = (await ask(fast_gossip(port, interface="192.0.2.1"))).error.reason
    advice = f"interface= also accepts a name: {FIRST_INTERFACE}"
    assert f"no interface has the address 192.0.2.1; {advice}" in reason


def test_no_route_error_lists_interfaces(port):
    group = parse_group(group="233.252.1.32", port=port, interface=None, ttl=1, broadcast=False)
    for number in (errno.ENODEV, errno.ENETUNREACH):
        message = group.describe_error(OSError(number, os.strerror(number)))
        assert "; set interface= to one of: lo" in message


async def test_silent_packet_loss_is_detected(port, monkeypatch):
    """Sending succeeds without an error, but no node receives the packets."""
    async with open_gossip_nodes(port, A, B) as (a, b):
        await a.names(B)
        with socket.socket(type=socket.SOCK_DGRAM) as sink, monkeypatch.context() as patch:
            sink.bind((LOOPBACK, 0))
            patch.setattr(GossipGroup, "destination", sink.getsockname())
            for node in (a, b):
                await node.fails("this node does not receive its own packets")
        await a.names(B)
        await b.names(A)


@needs_linux("broadcast on the loopback interface")
def test_broadcast_reaches_all_sockets(port):
    address = IPv4Address("127.255.255.255")
    group = GossipGroup(address=address, port=port, interface="lo", ttl=1, broadcast=True)
    with group.open() as one, group.open() as other:
        one.sendto(b"hello", group.destination)
        for sock in (one, other):
            sock.settimeout(10)
            assert sock.recv(10) == b"hello"


@needs_posix("Windows cannot bind a socket to a multicast address")
async def test_unicast_packets_are_not_received(port):
    async with open_gossip_nodes(port, A, expire_after=1000.0, **PLAIN) as [a]:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.sendto(PlainCodec().encode("heartbeat", NodeName(B)), (LOOPBACK, port))
        send_packets(port, PlainCodec().encode("heartbeat", NodeName(C)))
        await a.names(C)


async def test_invalid_packets_are_logged_once(mode, port, caplog):
    if "insecure" in mode:
        mode = {**mode, "match": "[abc]@*"}
    intruder = NodeName("evil@127.0.0.1")
    hostile = [
        b"",
        b"heartbeat::",
        b"heartbeat::garbage",
        PlainCodec().encode("heartbeat", intruder),
        PlainCodec().encode("goodbye", NodeName(B)),
        EncryptedCodec(b"another").encode("heartbeat", intruder),
        SealedCodec(b"another secret of theirs").encode("goodbye", NodeName(B)),
        bytes(65_000),
        b"\x83" + b"l\x00\x00\x00\x01" * 200,
    ]
    async with open_gossip_nodes(port, A, B, **mode) as (a, b):
        await a.names(B)
        # Without a secret, the forged goodbye is accepted, because it comes from B's address.
        accepted_count = 1 if "insecure" in mode else 0
        for _ in range(10):
            expected_count = ignored_counts(a).total() + len(hostile) - accepted_count
            send_packets(port, *hostile)
            await until(
                lambda expected_count=expected_count: ignored_counts(a).total() >= expected_count
            )
        await a.names(B)
        await b.names(A)
    lines = [line for line in caplog.messages if "ignored" in line]
    assert len(lines) == 2  # One line per node.
    assert lines[0].startswith(f"gossip group 233.252.1.32:{port} on 127.0.0.1: ignored a packet")
    assert SECRET not in caplog.text


async def test_rejected_name_is_logged(port, caplog):
    async with (
        open_gossip_nodes(port, A, insecure=True),
        open_gossip_nodes(port, "friend@127.0.0.1", insecure=True),
    ):
        expected = "announcing friend@127.0.0.1: the base name differs"
        await until(lambda: any(expected in line for line in caplog.messages))


async def test_ignored_packet_log_is_bounded(autojump_clock, caplog, port):
    caplog.set_level(logging.INFO)
    group = parse_group(group=DEFAULT_GROUP, port=port, interface=None, ttl=1, broadcast=False)
    log = partial(IgnoredPacketLog().log, group)
    for _ in range(2):
        caplog.clear()
        log("10.0.0.1", None, "bad packet")
        for number in range(100):
            log("10.0.0.1", None, "bad packet")
            log("10.0.0.1", NodeName(f"n{number}@10.0.0.1"), "bad packet")
            log(f"10.0.1.{number}", None, "bad packet")
        assert len(caplog.records) == MAX_LOG_LINES
        assert "n0@10.0.0.1" in caplog.text
        assert caplog.messages[-1].endswith("suppressing further messages for now")
        await trio.sleep(LOG_PERIOD)

    log("10.0.0.1", None, "bad packet")
    assert caplog.messages[-1].endswith(" more like it were not logged)")


async def test_flood_does_not_evict_members(port, steady_clock):
    """A flood of new names does not block discovery, admits few of them and evicts no member."""
    codec = PlainCodec()
    flood = [codec.encode("heartbeat", NodeName(f"x{number}@10.9.9.9")) for number in range(1000)]
    async with open_gossip_nodes(port, A, B, **PLAIN, expire_after=1000.0) as (a, b):
        await a.names(B)
        for _ in range(30):
            send_packets(port, *flood)
            await trio.lowlevel.checkpoint()
        answer = await a.ask()
        assert answer.kind == "partial"
        assert "a limit was exceeded" in answer.error.reason
        assert B in answer.nodes
        assert len(answer.nodes) < 200
        assert ignored_counts(a)["too many new names per second (max_new_names)"]
        assert ignored_counts(b)["packet rate limit exceeded"]
