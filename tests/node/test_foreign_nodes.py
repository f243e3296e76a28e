"""Tests with C nodes, Go nodes, dynamically named nodes, and the handshake of older OTP."""

import os
import socket
import struct
from pathlib import Path

import pytest
import trio

from barnacle_trio import (
    DYNAMIC_NAME,
    Atom,
    ConfigurationError,
    PeerUnreachable,
    epmd,
    open_barnacle,
    open_node,
)
from barnacle_trio._base import anonymous_names
from barnacle_trio._beam.connections.challenges import digest
from barnacle_trio._beam.protocol import probes
from barnacle_trio._beam.protocol.control import RegSend
from barnacle_trio._beam.protocol.frames import OUR_FLAGS, Flag
from barnacle_trio.epmd import names
from barnacle_trio.etf import encode
from tests.support.beam import COOKIE, unique
from tests.support.ei import compile_ei
from tests.support.handshakes import challenge_in, framed, reply_message, status
from tests.support.intruder import complete_handshake, reachable_node, read
from tests.support.platforms import needs_linux
from tests.support.process import WAIT_TIMEOUT, run_program
from tests.support.programs import skip_missing

pytestmark = pytest.mark.real_time


@pytest.mark.parametrize("kind", ["-name", pytest.param("-sname", marks=pytest.mark.slow)])
async def test_dynamic_beam_node_gets_a_name(erlang, kind):
    host = "127.0.0.1" if kind == "-name" else "localhost"
    async with (
        open_node(unique("py", host), cookie=COOKIE) as node,
        node.open_mailbox("inbox") as inbox,
    ):
        code = (
            f"true = net_kernel:connect_node('{node.name}'), "
            f"{{inbox, '{node.name}'}} ! {{self(), node()}}, receive stop -> halt() end."
        )
        command = erlang.command(kind, f"undefined@{host}", "-setcookie", COOKIE, "-eval", code)
        async with run_program(*command, env=erlang.environ()) as beam:
            sender, name = await inbox.receive()
            assert node.hidden_nodes.value == {name.name}
            await node.send(sender, Atom("stop"))
            assert (await beam.end(None)).code == 0


@needs_linux("names are reserved with abstract sockets")
async def test_dynamic_names_are_reused(beam, monkeypatch):
    """A BEAM node never frees the atom for a node name."""
    # Use a separate set of names, because concurrent tests can take any number of the usual ones.
    namespace = anonymous_names._network_namespace_id()
    assert namespace is not None
    monkeypatch.setattr(anonymous_names, "_network_namespace_id", lambda: f"test{os.getpid()}")

    names = set()
    for _ in range(10):
        async with (
            open_node(DYNAMIC_NAME, cookie=COOKIE) as one,
            open_node(DYNAMIC_NAME, cookie=COOKIE) as other,
        ):
            assert await one.ping(beam.name)
            assert await other.ping(beam.name)
            names |= {one.name, other.name}
    assert len(names) == 2, "names must be reused"


@pytest.mark.parametrize(
    ("source", "flags"),
    [
        ("constant", "-name ignored@127.0.0.1"),
        ("-name", "-name undefined@127.0.0.1"),
        ("-sname", "-sname undefined"),
        ("-dist_listen", "-name job@127.0.0.1 -dist_listen false"),
    ],
)
async def test_non_listening_node_can_dial(node, beam, source, flags, monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "localhost")
    name = DYNAMIC_NAME if source == "constant" else None
    monkeypatch.setenv("ERL_FLAGS", flags)
    async with (
        open_node(name, cookie=COOKIE) as one,
        open_node(name, cookie=COOKIE) as other,
        other.open_mailbox("inbox") as inbox,
    ):
        if source != "-dist_listen":
            assert one.name != other.name
            assert await one.rpc(beam.name, "erlang", "node") == Atom(beam.name)
        with pytest.raises(PeerUnreachable):
            await node.connect(other.name)
        assert await other.rpc(beam.name, "erlang", "node") == Atom(beam.name)
        assert f"'{other.name}'" in await beam.eval("nodes(hidden)")
        await beam.eval(f"{{inbox, '{other.name}'}} ! hello")
        assert await inbox.receive() == Atom("hello")
        assert set(await names()) == {node.name.basename, beam.name.partition("@")[0]}
        await other.drain()
    with pytest.raises(ConfigurationError, match="does not listen"):
        async with open_node(DYNAMIC_NAME, cookie=COOKIE, listen=("127.0.0.1", 0)):
            pass


async def test_otp_24_handshake_from_raw_bytes():
    flags = int(OUR_FLAGS)
    name = "old@127.0.0.1"
    async with (
        reachable_node() as (node, port),
        await trio.open_tcp_stream("127.0.0.1", port) as stream,
    ):
        greeting = struct.pack(">cHI", b"n", 5, flags & 0xFFFFFFFF) + name.encode()
        await stream.send_all(framed(greeting))
        assert await read(stream) == status(b"ok")
        proof = digest(COOKIE.encode(), challenge_in(await read(stream)))
        complement = framed(struct.pack(">cII", b"c", flags >> 32, 77))
        await stream.send_all(complement + reply_message(5, proof))
        await node.hidden_nodes.wait_value(lambda nodes: name in nodes)
        peer = node._runtime.peers.get(name).peer
        assert (peer.flags, peer.creation) == (flags, 77)


async def test_unknown_signals_are_ignored(node, peer):
    one = peer.pid(1)
    await peer.send(
        b"\x70" + encode((99, 1, 2)),  # An unknown control message.
        RegSend(one, Atom("global_name_server"), (Atom("$gen_cast"), [1])),
        RegSend(one, Atom("net_kernel"), (Atom("$gen_call"), (one, 1), Atom("x"))),
    )
    await peer.receive_all_pending()
    assert node.hidden_nodes.value == {peer.name}


# -- C nodes, which support fewer signals and expect only replies ---------------------------------

SOURCE = Path(__file__).parents[1] / "support" / "c_node.c"


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return compile_ei(SOURCE, tmp_path_factory.mktemp("c_node")) or skip_missing("ei")


@pytest.fixture
async def c(node, program):
    """A C node that accepts messages and calls. It uses the port mapper of `node`."""
    name = unique("c")
    async with run_program(program, "serve", name, COOKIE) as c:
        await c.line("ready")
        c.name = name
        yield c


@pytest.fixture
def node(node, monkeypatch):
    """A node that probes silent peers after a short time."""
    monkeypatch.setattr(probes, "PROBE_AFTER", 0.1)
    return node


async def test_c_node_calls_and_monitors(node, c):
    service = ("any", c.name)
    async with node.open_mailbox() as mailbox:
        assert await node.call(service, 42) == 42
        ref = mailbox.monitor(service)
        mailbox.monitor(service)
        await trio.sleep(1)  # The C node is silent during this time.
        mailbox.demonitor(ref)
        await node.send(service, (Atom("hello"), 1))
        assert await node.call(service, "still there") == b"still there"
        await c.line("message hello")
        assert c.lines == ["ready", "message hello"]
        await c.kill()
        with trio.fail_after(WAIT_TIMEOUT):
            assert (await mailbox.receive()).reason is Atom("noconnection")


async def test_c_node_gets_no_goodbye(node, c):
    async with open_node(unique("py"), cookie=COOKIE) as leaving:
        await leaving.connect(c.name)
    await c.line("closed")
    assert c.lines == ["ready", "closed"]


async def test_survey_does_not_disturb_c_node(node, program, monkeypatch):
    async def echo(number):
        return number

    async def keep_surveying():
        while True:
            await node._runtime.status_service.ask_others()
            await trio.sleep(0.05)

    monkeypatch.setattr("barnacle_trio._node.monitoring.status_service.SURVEY_INTERVAL", 0.1)
    name = unique("c")
    async with open_barnacle(epmd([name, "away@127.0.0.1"]), node), trio.open_nursery() as nursery:
        nursery.start_soon(keep_surveying)
        with node.expose({("echo", "echo"): echo}):
            async with run_program(program, "ask", name, COOKIE, node.name, "5") as c:
                answers = "".join(f"answer {number}\n" for number in range(5))
                assert (await c.end(None)).out == answers
        nursery.cancel_scope.cancel()


# -- other nodes, which have processes but none of OTP's standard services -------------------------

KINDS = {"ergo 3.1": 0xD03877FBD, "AtomVM 0.8": 0xD035F5FBC}


@pytest.mark.parametrize("flags", KINDS.values(), ids=KINDS)
async def test_foreign_node_gets_only_ticks(flags, monkeypatch):
    monkeypatch.setattr(probes, "PROBE_AFTER", 0.1)
    monkeypatch.setattr(probes, "TICK_AFTER", 0.2)
    async with reachable_node() as (node, port), node.open_mailbox() as mailbox:
        name = unique("go")
        async with (
            await trio.open_tcp_stream("127.0.0.1", port) as stream,
            open_barnacle(epmd([name, "away@127.0.0.1"]), node),
        ):
            await complete_handshake(stream, name, COOKIE, flags)
            await node.wait_for_node(name)
            mailbox.join_group("pg", Atom("workers"))
            await node._runtime.status_service.ask_others()
            await trio.sleep(1)
            await node.drain()
            received = await stream.receive_some(1000)
        assert received
        assert not any(received), "expected only ticks"


async def test_wait_for_process_on_c_node(node, c):
    await node.wait_for_process(("any", c.name))
    assert c.lines == ["ready"]


async def test_foreign_node_takes_no_part_in_locks():
    """Like a Go node, this peer is visible, and has neither the atom cache nor OTP 25's digest."""
    name = unique("foreign")
    flags = OUR_FLAGS & ~Flag.MANDATORY_25_DIGEST | Flag.PUBLISHED
    async with (
        reachable_node() as (node, port),
        await trio.open_tcp_stream("127.0.0.1", port) as stream,
    ):
        await complete_handshake(stream, name, COOKIE, flags)
        await node.nodes.wait_value(frozenset({name}))
        async with node.lock("x", wait=False) as held:
            assert held
            assert node.nodes.value == {name}, "the lock waited until that peer was lost"
