"""Tests of connections between Python nodes and real BEAM nodes."""

from contextlib import AsyncExitStack

import pytest
import trio

from barnacle_trio import NodeName, open_node
from barnacle_trio._base.errors import (
    CookieRejected,
    HandshakeRefused,
    NameTakenError,
    PeerUnreachable,
)
from barnacle_trio._beam.protocol import probes
from barnacle_trio.epmd import names
from tests.node.test_peer_events import record, summarize
from tests.support.beam import COOKIE, NO_AUTO_CONNECT, open_beam, unique
from tests.support.cluster_lab import connects, sees, watch_nodes
from tests.support.erlang import require_erlangs
from tests.support.process import WAIT_TIMEOUT, until
from tests.support.scale import count_open_sockets


@pytest.mark.parametrize("hidden", ["neither", "python", "beam"])
async def test_connect_both_ways(erlang, hidden):
    flags = ("-hidden",) if hidden == "beam" else ()
    async with (
        open_node(unique("py"), cookie=COOKIE, hidden=hidden == "python") as node,
        open_beam(erlang, flags=flags) as beam,
    ):
        seen = node.nodes if hidden == "neither" else node.hidden_nodes
        for dial in (node.connect(beam.name), connects(beam, node.name)):
            await dial
            await seen.wait_value(frozenset({NodeName(beam.name)}))
            assert node.nodes.value == (set() if hidden == "beam" else {beam.name})
            assert node.hidden_nodes.value == (set() if hidden == "neither" else {beam.name})
            if hidden != "beam":
                await sees(beam, node.name, kind="hidden" if hidden == "python" else "visible")
                await sees(beam, kind="visible" if hidden == "python" else "hidden")
            await node.disconnect(beam.name)
            await sees(beam)
        assert await beam.eval(f"net_adm:ping('{node.name}')") == "pong"
        assert await node.ping(beam.name)
        assert await beam.eval("net_adm:ping('nobody@127.0.0.1')") == "pang"
        assert seen.value == {beam.name}, "a ping must not close the connection"


async def test_wrong_and_per_peer_cookies(erlang, caplog):
    name = unique("beam")
    friend = unique("friend")
    options = {"cookie": "this_is_not_their_cookie", "cookies": {friend: COOKIE}}
    async with (
        open_node(unique("py"), **options) as node,
        open_beam(erlang, name) as beam,
        open_beam(erlang, friend),
    ):
        with pytest.raises(CookieRejected, match="cookie") as caught:
            await node.connect(name)
        assert "this_is_not_their_cookie" not in str(caught.value)
        assert caught.value.location == (await names())[name.partition("@")[0]]
        assert not await connects(beam, node.name)
        assert "uses a different cookie" in caplog.text
        assert COOKIE not in caplog.text
        await node.connect(friend)
        assert node.nodes.value == {friend}
        with pytest.raises(NameTakenError, match=name.partition("@")[0]):
            async with open_node(name, cookie=COOKIE):
                raise AssertionError("two nodes have the same name")


async def test_unknown_node_and_self_are_refused():
    name = unique("py")
    async with open_node(name, cookie=COOKIE) as node:
        with pytest.raises(PeerUnreachable):
            await node.connect(unique("nobody"))
        with pytest.raises(HandshakeRefused, match="leads back to this node"):
            await node.connect(name.replace("127.0.0.1", "localhost"))


async def test_reconnects_leak_nothing(erlang):
    async with (
        open_node(unique("py"), cookie=COOKIE) as node,
        open_beam(erlang, flags=NO_AUTO_CONNECT) as beam,
    ):
        for _ in range(3):
            await node.connect(beam.name)
            await node.disconnect(beam.name)
        await sees(beam)
        await trio.testing.wait_all_tasks_blocked()
        sockets = count_open_sockets()
        tasks = trio.lowlevel.current_statistics().tasks_living
        for _ in range(20):
            await node.connect(beam.name)
            await node.disconnect(beam.name)
        await sees(beam)  # Otherwise it could mistake the closing connection for a new one.
        for _ in range(20):
            await until(lambda: connects(beam, node.name))
            assert await beam.eval(f"erlang:disconnect_node('{node.name}')") == "true"
            await node.nodes.wait_value(frozenset())
        await trio.testing.wait_all_tasks_blocked()
        # For a few seconds, the node tries the peer's port, to learn whether it has exited.
        await until(lambda: trio.lowlevel.current_statistics().tasks_living == tasks)
        await until(lambda: count_open_sockets() == sockets)


@pytest.mark.slow
async def test_different_ticktimes():
    async with open_node(unique("py"), cookie=COOKIE) as node, AsyncExitStack() as stack:
        beams = []
        for erlang in require_erlangs():
            for ticktime in ("8", "240"):
                flags = ("-kernel", "net_ticktime", ticktime)
                beam = await stack.enter_async_context(open_beam(erlang, flags=flags))
                await node.connect(beam.name)
                beams.append(beam)
        for beam in beams:
            await beam.eval("net_kernel:monitor_nodes(true, [{node_type, all}])")
        changes = record(node)
        await trio.sleep(13)  # Longer than both the 8 s ticktime and failure_timeout.
        assert changes == []
        for beam in beams:
            downs = await beam.eval("receive {nodedown, N, _} -> N after 0 -> none end")
            assert downs == "none"


async def test_busy_net_kernel_stays_connected(erlang, monkeypatch):
    """net_kernel blocks like this while it dials a dead node and DNS does not respond."""
    monkeypatch.setattr(probes, "PROBE_AFTER", 0.1)  # Leave most of the timeout for the reply.
    async with (
        open_node(unique("py"), cookie=COOKIE, failure_timeout=3) as node,
        open_beam(erlang) as beam,
    ):
        await node.connect(beam.name)
        assert await node.ping(beam.name)
        changes = record(node)
        busy = "sys:replace_state(net_kernel, fun(S) -> timer:sleep(4500), S end)"
        await beam.eval(f"spawn(fun() -> {busy} end), ok")
        await trio.sleep(4)
        assert changes == []


async def test_frozen_and_killed_beam_reconnect(erlang, monkeypatch):
    monkeypatch.setattr(probes, "PROBE_AFTER", 0.1)  # Leave most of the timeout for the reply.
    async with open_node(unique("py"), cookie=COOKIE, failure_timeout=3) as node:
        async with open_beam(erlang) as beam:
            await node.connect(beam.name)
            await sees(beam, node.name)
            pinged_at = trio.current_time()
            assert await node.ping(beam.name)  # This reply implies a reply to the first probe.
            changes = record(node)
            beam.freeze()
            with trio.fail_after(WAIT_TIMEOUT):  # With ticks only, this would take 45 s.
                await node.nodes.wait_value(frozenset())
            assert trio.current_time() - pinged_at >= 2
            async with trio.open_nursery() as nursery:
                nursery.start_soon(node.connect, beam.name)
                await trio.sleep(0.5)
                beam.thaw()
                await node.nodes.wait_value(frozenset({NodeName(beam.name)}))
            await sees(beam, node.name)
            await beam.kill()
            await node.nodes.wait_value(frozenset())
            assert summarize(changes) == ["silent", "up", "lost"]
        async with open_beam(erlang, beam.name):
            await node.connect(beam.name)
            assert node.nodes.value == {beam.name}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("host", "options"),
    [
        pytest.param("::1", {"flags": ("-proto_dist", "inet6_tcp")}, marks=pytest.mark.needs_ipv6),
        ("localhost", {"short": True}),
    ],
    ids=["IPv6", "short names"],
)
async def test_ipv6_and_short_names(erlang, host, options):
    async with (
        open_node(unique("py", host), cookie=COOKIE) as node,
        open_beam(erlang, unique("beam", host), **options) as beam,
    ):
        await node.connect(beam.name)
        await sees(beam, node.name)
        await watch_nodes(beam)
        await node.disconnect(beam.name)
        await beam.eval("receive {nodedown, _} -> ok end")  # A ping on the old connection fails.
        assert await beam.eval(f"net_adm:ping('{node.name}')") == "pong"


async def test_simultaneous_connects(erlang):
    for basename in ("a_first", "z_last"):  # These sort before and after the BEAM node's name.
        async with (
            open_node(unique(basename), cookie=COOKIE) as node,
            open_beam(erlang, flags=NO_AUTO_CONNECT) as beam,
        ):
            for _ in range(10):
                changes = record(node)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(node.connect, beam.name)
                    nursery.start_soon(connects, beam, node.name)
                await sees(beam, node.name)
                assert len(changes) == 1, changes
                await node.disconnect(beam.name)
                await sees(beam)


@pytest.mark.parametrize("basename", ["shop.web", "shop+web"])
async def test_error_names_the_characters_that_a_beam_node_accepts(erlang, basename):
    async with (
        open_node(f"{basename}@127.0.0.1", cookie=COOKIE, connect_timeout=2) as node,
        open_beam(erlang) as beam,
    ):
        with pytest.raises(PeerUnreachable, match="only letters, digits, '_' and '-' before the"):
            await node.connect(beam.name)
