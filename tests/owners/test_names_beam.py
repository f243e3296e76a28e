"""Tests of guests, whose global names are stored on BEAM nodes."""

import pytest
import trio

from barnacle_trio import (
    Atom,
    ConfigurationError,
    Down,
    GlobalName,
    PeerUnreachable,
    ProcessDown,
    ProcessExit,
    open_node,
)
from barnacle_trio.etf import EncodeError
from barnacle_trio.testing import open_memory_nodes
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.gen_server_players import echo, serving
from tests.support.process import WAIT_TIMEOUT, until

ECHO = Atom("echo")


@pytest.fixture
def one(beam):
    return beam


@pytest.fixture
async def two(erlang, node):
    async with open_beam(erlang) as beam:
        yield beam


async def connect_beams(one, two):
    assert await one.eval(f"net_kernel:connect_node('{two.name}')") == "true"
    assert await one.eval("global:sync()") == "ok"


async def until_known(name, pid, *nodes):
    """Wait until ``name`` resolves to ``pid`` on all nodes."""

    async def known():
        return {await node.whereis_name(name) for node in nodes} == {pid}

    await until(known)


async def test_global_name_as_destination(node, one, erlang):
    async with (
        open_node(unique("py"), cookie=COOKIE) as other,
        open_beam(erlang, flags=("-hidden",)) as hidden,
        other.open_mailbox() as watcher,
    ):
        await node.connect(hidden.name)  # A hidden node does not share global names.
        with pytest.raises(PeerUnreachable, match="no visible BEAM node is connected"):
            await node.whereis_name(ECHO)
        await node.connect(one.name)
        await other.connect(one.name)
        assert await other.whereis_name(ECHO) is None
        for method in (other.send, other.cast, other.call):
            with pytest.raises(ProcessDown, match="echo"):
                await method(GlobalName(ECHO), b"x")
        ref = watcher.monitor(GlobalName(ECHO))
        assert await watcher.receive() == Down(ref, GlobalName(ECHO), Atom("noproc"))

        async with serving(node, echo, None) as pid:
            assert await node.register_name(ECHO, pid)
            assert await node.register_name(ECHO, pid)  # Registering is idempotent.
            assert not await other.register_name(ECHO, watcher)
            assert await other.whereis_name(ECHO) == pid
            assert await other.call(GlobalName(ECHO), b"hello") == b"hello"
            assert await one.eval('gen_server:call({global, echo}, <<"a">>)') == '<<"a">>'
            ref = watcher.monitor(GlobalName(ECHO))
            watcher.demonitor(watcher.monitor(GlobalName(ECHO)))
            watchers = node._runtime.processes.table.by_pid[pid].watchers
            await until(lambda: any(held.endswith(ref.wire) for held in watchers))
        assert await watcher.receive() == Down(ref, GlobalName(ECHO), Atom("shutdown"))
        assert not len(watcher)
        await until_known(ECHO, None, other)

        assert await other.register_name("text", watcher)
        assert await one.eval('global:send(<<"text">>, hello), ok') == "ok"
        assert await watcher.receive() == Atom("hello")
        await node.send(GlobalName(b"text"), 1)
        assert await watcher.receive() == 1
        with pytest.raises(ConfigurationError, match="open a separate mailbox for each name"):
            await other.register_name("second", watcher)
        await node.unregister_name("text")
        assert await other.whereis_name("text") is None


async def test_conflict_kills_greater_node(one, two):
    """When a partition heals, a BEAM node asks the Python node to resolve the conflict."""
    async with (
        open_node("a@127.0.0.1", cookie=COOKIE) as a,
        open_node("b@127.0.0.1", cookie=COOKIE) as b,
        a.open_mailbox() as winner,
        b.open_mailbox() as loser,
    ):
        for node, beam, box in ((a, one, winner), (b, two, loser)):
            await node.connect(beam.name)
            assert await node.register_name(ECHO, box)
        assert await one.eval(f"net_kernel:connect_node('{two.name}')") == "true"
        with pytest.raises(ProcessExit, match="killed"):
            await loser.receive()
        await until_known(ECHO, winner.pid, a, b)
        assert not winner.ended


async def test_guest_does_not_block_registration(node, one, two):
    for beam in (one, two):
        await node.connect(beam.name)
    await connect_beams(one, two)
    async with node.lock("anything"):
        # The Python node stops replying.
        node._runtime.processes.handle = lambda *_args, **_named: None
        for number in range(3):
            register = f"global:register_name({number}, spawn(timer, sleep, [infinity]))"
            assert await one.eval(register) == "yes"
        assert await two.eval("node(global:whereis_name(2))") == f"'{one.name}'"


async def test_invalid_arguments():
    async with open_memory_nodes("a@memory") as (node,), node.open_mailbox() as box:
        with pytest.raises(ConfigurationError, match="a mailbox or a Pid, got 'me'"):
            await node.register_name("x", "me")
        with pytest.raises(
            PeerUnreachable, match=r"connect to one with Node\.connect or a barnacle"
        ):
            await node.register_name("x", box)
        with pytest.raises(EncodeError):
            box.monitor(GlobalName(object()))
        ref = box.monitor(GlobalName("x"))
        assert await box.receive() == Down(ref, GlobalName("x"), Atom("noconnection"))
    with pytest.raises(trio.ClosedResourceError):
        await node.register_name("x", box)


async def test_names_restored_after_reconnect(node, one, two, monkeypatch):
    monkeypatch.setattr("barnacle_trio._owners.names.names.WHEREIS_TIMEOUT", WAIT_TIMEOUT)
    await connect_beams(one, two)
    for beam in (one, two):
        await node.connect(beam.name)
    async with node.open_mailbox() as kept, node.open_mailbox() as taken:
        assert await node.register_name("kept", kept)
        assert await node.register_name("taken", taken)
        async with node.open_mailbox() as short:
            assert await node.register_name("short", short)
        assert len(node._runtime.cluster.names.local_names or ()) == 2
        await node.disconnect(one.name)
        # `one` would reassign the name, but `two` still knows its holder.
        async with open_node(unique("py"), cookie=COOKIE) as other, other.open_mailbox() as late:
            for beam in (one, two):
                await other.connect(beam.name)
            assert not await other.register_name("kept", late)
        assert await two.eval('global:unregister_name(<<"taken">>), ok') == "ok"
        await node.connect(one.name)
        await until(lambda: len(node._runtime.cluster.names.local_names) == 1)  # It forgets one.
        for beam in (one, two):

            async def knows(beam=beam):
                return await beam.eval('global:whereis_name(<<"kept">>)') != "undefined"

            await until(knows)
            assert await beam.eval('global:whereis_name(<<"taken">>)') == "undefined"
        await node.unregister_name("kept")
        assert len(node._runtime.cluster.names.local_names or ()) == 0
