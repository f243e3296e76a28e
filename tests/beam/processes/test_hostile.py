"""Unexpected and invalid signals, sent by hand from authenticated peers."""

from contextlib import suppress
from dataclasses import replace

import pytest
import trio

from barnacle_trio import Atom, Down, Exit, NodeName, Pid, ProcessExit
from barnacle_trio._beam.processes import table
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.fragments import Transfer
from barnacle_trio._beam.protocol.frames import OUR_FLAGS, UNFRAGMENTED_FLAGS, Flag, frame
from barnacle_trio.etf import encode
from tests.support.epmd_lab import read_all
from tests.support.intruder import complete_handshake, open_intruder

NOPROC, NORMAL, KILL = map(Atom, ("noproc", "normal", "kill"))
LEGACY_FLAGS = UNFRAGMENTED_FLAGS & ~(Flag.EXIT_PAYLOAD | Flag.UNLINK_ID | Flag.SEND_SENDER)


@pytest.fixture
async def other(reachable):
    """A second hand-driven peer."""
    async with open_intruder(*reachable) as opened:
        yield opened


async def test_signals_to_dead_processes(node, peer):
    async with node.open_mailbox() as box:
        pass
    one, kernel = peer.pid(1), node._runtime.kernel.pid
    for dead in (box.pid, replace(box.pid, creation=box.pid.creation ^ 1)):
        await peer.send(control.Link(one, dead))
        assert await peer.receive() == control.LinkExit(dead, one, NOPROC)
        await peer.send(control.Monitor(one, dead, peer.ref(1)))
        assert await peer.receive() == control.MonitorExit(dead, one, peer.ref(1), NOPROC)
        await peer.send(control.Unlink(9, one, dead))
        assert await peer.receive() == control.UnlinkAck(9, dead, one)
    await peer.send(control.Monitor(one, Atom("nobody"), peer.ref(2)))
    assert await peer.receive() == control.MonitorExit(Atom("nobody"), one, peer.ref(2), NOPROC)

    # None of these signals causes a reply, or harms the node's own processes.
    await peer.send(
        control.Demonitor(one, box.pid, peer.ref(1)),
        control.Demonitor(one, Atom("nobody"), peer.ref(3)),
        control.UnlinkAck(3, one, box.pid),
        control.MonitorExit(one, box.pid, peer.ref(4), NOPROC),
        control.SpawnReply(peer.ref(4), box.pid, 0, NOPROC),
        control.encode(control.Unlink(1, one, box.pid), LEGACY_FLAGS),
        control.Send(one, box.pid, 1),
        control.AliasSend(one, peer.ref(5), 1),
        control.Link(one, kernel),
    )
    for to in (box.pid, kernel):
        await peer.send(
            control.LinkExit(one, to, KILL),
            control.Exit2(one, to, KILL),
            control.GroupLeader(one, to),
        )
    assert await peer.receive_all_pending() == []
    assert await node.ping(node.name)


async def test_link_is_ignored_until_unlink_ack(node, peer):
    async with node.open_mailbox() as box:
        one = peer.pid(1)
        box.link(one)
        assert await peer.receive() == control.Link(box.pid, one)
        box.unlink(one)
        unlink = await peer.receive()
        assert isinstance(unlink, control.Unlink)
        await peer.send(
            control.UnlinkAck(unlink.id + 1, one, box.pid),
            control.Link(one, box.pid),
            control.LinkExit(one, box.pid, Atom("void")),
        )
        assert await peer.receive_all_pending() == []
        assert not box.ended
        await peer.send(control.Unlink(5, one, box.pid))
        assert await peer.receive() == control.UnlinkAck(5, box.pid, one)
        await peer.send(control.UnlinkAck(unlink.id, one, box.pid), control.Link(one, box.pid))
        await peer.send(control.LinkExit(one, box.pid, Atom("counts")))
        with pytest.raises(ProcessExit, match="counts"):
            await box.receive()


async def test_relink_before_unlink_ack(node, peer):
    async with node.open_mailbox(trap_exits=True) as box:
        one = peer.pid(1)
        box.link(one)
        box.unlink(one)
        box.link(one)
        received = await peer.receive_all_pending()
        assert [type(signal) for signal in received] == [control.Link, control.Unlink, control.Link]
        assert isinstance(received[1], control.Unlink)
        await peer.send(control.UnlinkAck(received[1].id, one, box.pid))
        await peer.send(
            control.LinkExit(one, box.pid, NORMAL), control.LinkExit(one, box.pid, NORMAL)
        )
        assert await box.receive() == Exit(one, NORMAL)
        assert await peer.receive_all_pending() == []
        assert len(box) == 0, "a link fires only once"


async def test_legacy_signal_formats(node, peer):
    async with node.open_mailbox(trap_exits=True) as box:
        one, two, three = peer.pid(1), peer.pid(2), peer.pid(3)
        ref = box.monitor(three)
        await peer.send(
            control.Link(one, box.pid),
            control.Link(two, box.pid),
            control.encode(control.Unlink(1, one, box.pid), LEGACY_FLAGS),
            control.encode(control.LinkExit(one, box.pid, Atom("void")), LEGACY_FLAGS),
            control.encode(control.LinkExit(two, box.pid, Atom("one")), LEGACY_FLAGS),
            control.encode(control.Exit2(one, box.pid, Atom("two")), LEGACY_FLAGS),
            control.encode(control.MonitorExit(three, box.pid, ref, Atom("three")), LEGACY_FLAGS),
            control.encode(control.Send(one, box.pid, Atom("four")), LEGACY_FLAGS),
        )
        assert await box.receive() == Exit(two, Atom("one"))
        assert await box.receive() == Exit(one, Atom("two"))
        assert await box.receive() == Down(ref, three, Atom("three"))
        assert await box.receive() == Atom("four")


async def test_forged_senders_are_ignored(node, peer, other):
    """A third node can neither create nor break a link or monitor between two others."""
    good = peer
    bad = other
    async with node.open_mailbox(trap_exits=True) as box:
        theirs, unlinked = good.pid(1), good.pid(2)
        box.link(theirs)
        ref = box.monitor(theirs)
        # References are not secret, so the bad peer can use one before its owner does.
        await bad.send(control.Monitor(bad.pid(1), box.pid, good.ref(1)))
        await bad.receive_all_pending()
        await good.send(control.Monitor(theirs, box.pid, good.ref(1)))
        await good.receive_all_pending()
        await bad.send(
            control.LinkExit(theirs, box.pid, Atom("forged")),
            control.Unlink(1, theirs, box.pid),
            control.encode(control.Unlink(1, theirs, box.pid), LEGACY_FLAGS),
            control.MonitorExit(theirs, box.pid, ref, Atom("forged")),
            control.Demonitor(theirs, box.pid, good.ref(1)),
            control.Demonitor(bad.pid(1), box.pid, good.ref(1)),
            control.Link(unlinked, box.pid),
            control.Monitor(unlinked, Atom("nobody"), bad.ref(1)),
            control.Link(bad.pid(3, node="no name"), box.pid),
            control.Monitor(bad.pid(3, node="no name"), Atom("nobody"), bad.ref(2)),
            control.Unlink(1, bad.pid(3, node="no name"), box.pid),
        )
        assert await bad.receive_all_pending() == []
        assert len(box) == 0
        assert await good.receive_all_pending() == []
        await good.send(control.LinkExit(unlinked, box.pid, Atom("not linked")))
        await good.send(control.LinkExit(theirs, box.pid, Atom("linked")))
        assert await box.receive() == Exit(theirs, Atom("linked"))
        await good.send(control.MonitorExit(theirs, box.pid, ref, Atom("ended")))
        assert await box.receive() == Down(ref, theirs, Atom("ended"))
        node._runtime.processes.close(box._inbox)
        assert await good.receive() == control.MonitorExit(box.pid, theirs, good.ref(1), NORMAL)


async def test_foreign_and_stale_pids_are_ignored(node, peer):
    async with node.open_mailbox() as box:
        ours = box.pid
        stale = Pid(node=ours.node, id=ours.id, serial=ours.serial, creation=ours.creation ^ 1)
        others = Pid(node=Atom("other@host"), id=ours.id, serial=0, creation=ours.creation)
        for pid in (stale, others):
            await peer.send(
                control.Send(peer.pid(1), pid, 1), control.Exit2(peer.pid(1), pid, Atom("kill"))
            )
        assert await peer.receive_all_pending() == []
        assert len(box) == 0
        assert not box.ended


@pytest.mark.parametrize("what", ["links", "monitors"])
async def test_links_and_monitors_are_limited_per_peer(
    what, node, peer, other, monkeypatch, caplog
):
    monkeypatch.setattr(table, "MAX_LINKS_OR_MONITORS", 100)
    async with (
        node.open_mailbox(trap_exits=True) as even,
        node.open_mailbox(trap_exits=True) as odd,
    ):

        def create(peer, number):
            to = (even, odd)[number % 2].pid
            if what == "links":
                return control.Link(peer.pid(number), to)
            return control.Monitor(peer.pid(number), to, peer.ref(1))

        def remove(number):
            to = (even, odd)[number % 2].pid
            if what == "links":
                return control.Unlink(1, other.pid(number), to)
            return control.Demonitor(other.pid(number), to, other.ref(1))

        await peer.send(*(create(peer, number) for number in range(90)))
        for _ in range(3):  # Removed ones no longer count towards the limit.
            await other.send(*(create(other, number) for number in range(90)))
            await other.send(*map(remove, range(90)))
            assert all(
                isinstance(signal, control.UnlinkAck)
                for signal in await other.receive_all_pending()
            )
        await peer.send(*(create(peer, number) for number in range(90, 99)))
        await peer.receive_all_pending()
        await other.send(*(create(other, number) for number in range(110)))
        refused = await other.receive_all_pending()
        assert [(signal.to, signal.reason) for signal in refused] == [
            (other.pid(number), Atom("system_limit")) for number in range(100, 110)
        ]
        assert "limit of 100 links or monitors" in caplog.text
        assert await peer.receive_all_pending() == []
        assert {peer.name, other.name} <= node.hidden_nodes.value


async def test_protocol_error_closes_one_connection(reachable, peer, caplog):
    node, port = reachable
    one = peer.pid(1)
    large = control.Send(one, one, bytes(100_000))
    message = bytes(control.encode(large))
    fragment = b"".join(Transfer(1, [bytes(control.encode(large, OUR_FLAGS))]).next_chunks())
    for description, data in {
        "four gigabytes": b"\xff\xff\xff\xff",
        "a header that was not negotiated": frame(b"\x83D\x00" + encode((1,))[1:]),
        "a fragment that was not negotiated": fragment,
        "no control term": frame(b"\x70\x83\xff"),
        "too few arguments": frame(b"\x70" + encode((6, 1))),
        "nesting": frame(b"\x70\x83" + b"h\x01" * 1_000_000 + b"j"),
        "a truncated message": frame(message) + frame(message[:-1]),
    }.items():
        async with open_intruder(node, port) as bad:
            with trio.fail_after(10):
                with suppress(trio.BrokenResourceError):
                    await bad.stream.send_all(data)
                await read_all(bad.stream)
            await node.hidden_nodes.wait_value(frozenset({NodeName(peer.name)}))
        assert await peer.receive_all_pending() == [], description
    assert not [record for record in caplog.records if record.exc_info], "no traceback"


async def test_trickling_frame_times_out(autojump_clock, network):
    async with network.open_node("a@memory") as node:
        stream, _ = await network._dial(NodeName("bad@memory"), node.name)
        await complete_handshake(stream, "bad@memory", "memory")
        await node.hidden_nodes.wait_value(frozenset({NodeName("bad@memory")}))
        start = trio.current_time()
        await stream.send_all((64 * 1024 * 1024).to_bytes(4))
        with suppress(trio.BrokenResourceError):
            while trio.current_time() - start < 1000:
                await stream.send_all(b"x")
                await trio.sleep(5)
        assert 60 <= trio.current_time() - start <= 130
        assert node.hidden_nodes.value == frozenset()
        await trio.aclose_forcefully(stream)
