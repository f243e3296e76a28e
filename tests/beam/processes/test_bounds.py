"""Limits on mailboxes, and terms that exceed the limits of a node."""

import logging
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import combinations

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Down, Exit, ProcessDown, ProcessExit, RemoteError
from barnacle_trio._beam.connections.cookie import Cookies
from barnacle_trio._beam.connections.peers import Settings
from barnacle_trio._beam.processes import inbox as inbox_module
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.frames import UNFRAGMENTED_FLAGS, Flag
from barnacle_trio._node.setup import MESSAGE_OVERHEAD_BYTES, run_node
from barnacle_trio.etf import Atom, DecodeError, EncodeError, Limits, encode
from barnacle_trio.testing import MemoryNetwork, open_memory_nodes
from barnacle_trio.testing._memory import _MemoryInterface
from tests.support.cluster_lab import open_all
from tests.support.drops import take_drop
from tests.support.intruder import open_intruder, reachable_node
from tests.support.memory_pairs import A, B, C
from tests.support.process import until

NOCONNECTION = Atom("noconnection")
NORMAL = Atom("normal")
LEGACY_FLAGS = UNFRAGMENTED_FLAGS & ~(Flag.EXIT_PAYLOAD | Flag.UNLINK_ID | Flag.SEND_SENDER)


async def receive_all(box):
    """Receive all messages that are queued in a mailbox."""
    return [await box.receive() for _ in range(len(box))]


async def test_full_mailbox_receives_down_and_exit(node, peer):
    """Ordinary messages are rejected, but the mailbox's own monitors and links still fire."""
    async with node.open_mailbox(trap_exits=True, max_length=2) as box:
        one, two = peer.pid(1), peer.pid(2)
        ref = box.monitor(two)
        box.link(one)
        await peer.send(
            *(control.Send(one, box.pid, number) for number in range(5)),
            *[control.Exit2(one, box.pid, Atom("asked"))] * 5,
            control.MonitorExit(two, box.pid, ref, NORMAL),
            control.LinkExit(one, box.pid, NORMAL),
        )
        await peer.receive_all_pending()
        assert await receive_all(box) == [0, 1, Down(ref, two, NORMAL), Exit(one, NORMAL)]
        assert box.rejected == 8
        refs = [box.monitor(peer.pid(number)) for number in range(10)]
        await peer.stream.aclose()
        downs = [await box.receive() for _ in range(10)]
        assert {down.ref for down in downs} == set(refs)


async def test_remote_links_respect_mailbox_limit(node, peer):
    """A peer can link and exit forever, so only locally requested links bypass the limit."""
    async with node.open_mailbox(trap_exits=True, max_length=2) as box:
        requested, both = peer.pid(1), peer.pid(2)
        box.link(requested)
        await peer.send(control.Link(both, box.pid))
        await peer.receive_all_pending()
        box.link(both)
        for _ in range(5):
            for pid in map(peer.pid, range(10, 110)):
                again = control.LinkExit(pid, box.pid, Atom("again"))
                await peer.send(control.Link(pid, box.pid), again)
        await peer.receive_all_pending()
        assert (len(box), box.rejected) == (2, 498)
        await peer.send(*(control.LinkExit(pid, box.pid, NORMAL) for pid in (requested, both)))
        await peer.receive_all_pending()
        exits = [event.pid for event in await receive_all(box)]
        assert exits == [peer.pid(10), peer.pid(11), requested, both]

        # The limit also holds when all those links break together.
        await peer.send(*(control.Link(peer.pid(number), box.pid) for number in range(10, 110)))
        await peer.receive_all_pending()
        box.link(requested)
        await peer.stream.aclose()
        await node.hidden_nodes.wait_value(frozenset())
        exits = await receive_all(box)
        assert Exit(requested, NOCONNECTION) in exits
        assert len(exits) <= 3
        assert box.rejected >= 498 + 98


async def test_local_links_ignore_mailbox_limit(single_node):
    async with single_node.open_mailbox(trap_exits=True, max_length=0) as box:
        async with single_node.open_mailbox() as one:
            one.link(box.pid)
        assert await box.receive() == Exit(one.pid, NORMAL)


async def test_receiver_keeps_up_with_flood(reachable, peer):
    """The queue never grows beyond what arrives in one turn of the event loop."""
    node, port = reachable
    async with (
        open_intruder(node, port) as two,
        node.open_mailbox(max_length=6000) as box,
        trio.open_nursery() as nursery,
    ):
        for sender in (peer, two):
            flood = [control.Send(sender.pid(1), box.pid, number) for number in range(10_000)]
            nursery.start_soon(sender.send, *flood)
        for _ in range(20_000):
            await box.receive()
        assert box.rejected == 0


@pytest.fixture
async def small_box(node, monkeypatch):
    """A mailbox with capacity for nine messages of 100,000 bytes."""
    monkeypatch.setattr(inbox_module, "MAX_MAILBOX_BYTES", 1_000_000)
    async with node.open_mailbox("slow", trap_exits=True) as box:
        yield box


async def test_byte_limit_covers_all_signals(peer, small_box):
    one, large = peer.pid(1), bytes(100_000)

    def to_rex(operation):
        return control.RegSend(one, Atom("rex"), (one, (Atom(operation), Atom("slow"), large)))

    for signals in (
        [control.Exit2(one, small_box.pid, large)],
        [control.encode(control.Exit2(one, small_box.pid, large), LEGACY_FLAGS)],
        [control.Link(one, small_box.pid), control.LinkExit(one, small_box.pid, large)],
        [to_rex("sbcast")],
        [to_rex("send")],
    ):
        before = small_box.rejected
        for _ in range(12):
            await peer.send(*signals)
        await peer.receive_all_pending()
        assert (len(small_box), small_box.rejected - before) == (9, 3)
        await receive_all(small_box)
        assert small_box._inbox._large_bytes == 0


async def test_byte_limit_covers_messages(peer, small_box):

    def head_of(number):
        return control.encode_head(
            control.Send(peer.pid(number), small_box.pid, None), UNFRAGMENTED_FLAGS
        )

    for to in (head_of(1), None):
        for number in range(12):  # Also try a different sender for each message.
            head = to or head_of(number)
            await peer.send(head + encode(bytes([number]) * 100_000)[1:])
        await peer.receive_all_pending()
        assert len(small_box) == 9
        for number in range(9):
            match = None if number % 2 else lambda found: len(found) > 1
            assert await small_box.receive(match) == bytes([number]) * 100_000
    assert small_box.rejected == 6

    # Small messages are limited only by their number.
    await peer.send(*[control.Send(peer.pid(1), small_box.pid, bytes(2000))] * 1000)
    await peer.receive_all_pending()
    assert len(small_box) == 1000


async def test_receiving_releases_bytes(peer, small_box):
    """The size belongs to the queue entry: these are all one atom, with trailing bytes."""
    head = control.encode_head(control.Send(peer.pid(1), small_box.pid, None), UNFRAGMENTED_FLAGS)
    for match in (None, lambda message: message is Atom("ok")):
        await peer.send(*[head + Atom("ok").wire + bytes(50_000)] * 18)
        await peer.send(control.Send(peer.pid(1), small_box.pid, Atom("ok")))
        await peer.receive_all_pending()
        assert [await small_box.receive(match) for _ in range(len(small_box))] == [Atom("ok")] * 19
        assert small_box._inbox._large_bytes == 0
    await peer.send(control.Send(peer.pid(1), small_box.pid, bytes(900_000)))
    assert await small_box.receive() == bytes(900_000)
    assert small_box.rejected == 0


SYSTEM_LIMIT = Atom("system_limit")
LARGE_INTEGER_LIMITS = Limits(max_bignum_bytes=5000)
HUGE_INTEGER = 1 << 20_000
FEW_BYTES_LIMITS = Limits(max_bytes=100_000)
LARGE_BINARY = bytes(300_000)
FEW_ELEMENTS_LIMITS = Limits(max_elements=1000, max_bytes=1_000_000)
LONG_LIST = list(range(300)) * 4


@asynccontextmanager
async def open_nodes(*limits):
    """Open up to three fully connected nodes, A, B and C, with the given limits."""
    network = MemoryNetwork()
    async with open_all(
        run_node(name, _MemoryInterface(network, name), Settings(Cookies("memory"), limits=own))
        for name, own in zip((A, B, C), limits, strict=False)
    ) as nodes:
        for one, other in combinations(nodes, 2):
            await one.connect(other.name)
        yield nodes


async def test_exit_reason_uses_node_limits():
    async with (
        open_nodes(LARGE_INTEGER_LIMITS, LARGE_INTEGER_LIMITS, LARGE_INTEGER_LIMITS) as (a, b, c),
        a.open_mailbox() as box,
        a.open_mailbox(trap_exits=True) as here,
        c.open_mailbox(trap_exits=True) as there,
    ):
        refs = [watcher.monitor(box.pid) for watcher in (here, there)]
        for watcher in (here, there):
            watcher.link(box.pid)
        await wait_all_tasks_blocked()
        b._runtime.processes.emit(A, control.Exit2(b._runtime.kernel.pid, box.pid, HUGE_INTEGER))
        for watcher, ref in zip((here, there), refs, strict=True):
            events = [await watcher.receive() for _ in range(2)]
            assert events == [Down(ref, box.pid, HUGE_INTEGER), Exit(box.pid, HUGE_INTEGER)]
        assert a.nodes.value == {B, C}


async def test_rpc_result_uses_node_limits():
    async with (
        open_nodes(LARGE_INTEGER_LIMITS, LARGE_INTEGER_LIMITS) as (a, b),
        a.open_mailbox(trap_exits=True) as box,
    ):

        async def large():
            await trio.lowlevel.checkpoint()  # The call becomes a process when it first waits.
            [call] = a._runtime.exposed._calls[B]
            box.monitor(call.pid)
            box.link(call.pid)
            return [HUGE_INTEGER, "text"]

        with a.expose({("m", "large"): large}):
            value = await b.rpc(A, "m", "large")
        assert value == [HUGE_INTEGER, b"text"]
        events = [await box.receive() for _ in range(2)]
        assert [type(event) for event in events] == [Down, Exit]
        assert [event.reason[1:] for event in events] == [(Atom("return"), value)] * 2


async def test_oversized_reason_becomes_system_limit(caplog, nursery, autojump_clock):
    async def handler(_request):
        raise ProcessExit(LARGE_BINARY)

    async with (
        open_nodes(FEW_BYTES_LIMITS, FEW_BYTES_LIMITS) as (a, b),
        a.open_mailbox(trap_exits=True) as here,
        b.open_mailbox(trap_exits=True) as one,
        b.open_mailbox(trap_exits=True) as other,
    ):
        watchers = (here, one, other)
        with suppress(ProcessExit):
            async with a.open_mailbox() as box:
                for watcher in watchers:
                    watcher.monitor(box.pid)
                    watcher.link(box.pid)
                await wait_all_tasks_blocked()
                raise ProcessExit(LARGE_BINARY)
        reasons = [[(await watcher.receive()).reason for _ in range(2)] for watcher in watchers]
        assert reasons == [[LARGE_BINARY] * 2, [SYSTEM_LIMIT] * 2, [SYSTEM_LIMIT] * 2]
        [line] = [record for record in caplog.records if record.levelno == logging.WARNING]
        assert "could not send an exit reason" in line.getMessage()
        assert len(line.getMessage()) < 300
        await nursery.start(a.serve_process, "server", handler)
        with pytest.raises(ProcessDown) as down:
            await b.call(("server", A), 1)
        assert down.value.reason is SYSTEM_LIMIT

        # An explicit exit signal with such a reason raises in the sender.
        with pytest.raises(EncodeError):
            a._runtime.processes.emit(
                B, control.Exit2(a._runtime.kernel.pid, one.pid, LARGE_BINARY)
            )
        assert not one.ended
        assert await a.ping(B)
        assert a.nodes.value == {B}


async def test_oversized_reason_for_legacy_peer():
    """A legacy peer gets the reason inside the control message, which leaves less space."""
    largest = bytes(100_000 + MESSAGE_OVERHEAD_BYTES - 6)
    async with (
        reachable_node(max_message=100_000) as (node, port),
        open_intruder(node, port, flags=LEGACY_FLAGS) as old,
        open_intruder(node, port) as new,
    ):
        with suppress(ProcessExit):
            async with node.open_mailbox() as box:
                for peer in (old, new):
                    one = peer.pid(1)
                    monitor = control.Monitor(one, box.pid, peer.ref(1))
                    await peer.send(monitor, control.Link(one, box.pid))
                    await peer.receive_all_pending()
                raise ProcessExit(largest)
        for peer, reason in ((old, SYSTEM_LIMIT), (new, largest)):
            one = peer.pid(1)
            assert await peer.receive() == control.MonitorExit(box.pid, one, peer.ref(1), reason)
            assert await peer.receive() == control.LinkExit(box.pid, one, reason)
            assert await peer.receive_all_pending() == []


async def test_oversized_message_is_dropped(caplog):
    async with (
        open_nodes(FEW_ELEMENTS_LIMITS, Limits()) as (narrow, wide),
        narrow.open_mailbox("box") as box,
    ):
        for dest in (("box", A), box.pid):
            await wide.send(dest, 1)
            for _ in range(3):
                await wide.send(dest, LONG_LIST)
            await wide.send(dest, 2)
            assert [await box.receive() for _ in range(2)] == [1, 2]
        assert box.rejected == 6
        [line] = [message for message in caplog.messages if "dropped a message" in message]
        assert line.startswith(
            "[b@memory] dropped a message to <Mailbox named 'box', 0 messages queued>: "
            "term has more than 1000"
        )
        assert "max_message" in line
        await wide.send(box.pid, [bytes(200_000), LONG_LIST])  # Sent in fragments.
        await wide.send(box.pid, 3)
        assert await box.receive() == 3
        assert box.rejected == 7
        assert "because of their size" in take_drop(wide)
        assert narrow.nodes.value == {B}


async def test_oversized_reply_fails_call(nursery):
    async def large_reply(*_args):
        return LONG_LIST

    async with open_nodes(FEW_ELEMENTS_LIMITS, Limits()) as (narrow, wide):
        await nursery.start(wide.serve_process, "server", large_reply)
        with pytest.raises(
            DecodeError, match="reply was dropped: term has more than 1000 elements"
        ):
            await narrow.call(("server", B), 1)
        with wide.expose({("m", "give"): large_reply}), pytest.raises(ProcessDown) as down:
            await narrow.rpc(B, "m", "give")
        assert down.value.reason is SYSTEM_LIMIT
        with narrow.expose({("m", "give"): large_reply}), pytest.raises(RemoteError) as refused:
            await wide.rpc(A, "m", "give", LONG_LIST)
        assert refused.value.reason == (Atom("erpc"), SYSTEM_LIMIT)
        assert narrow.nodes.value == {B}


async def test_oversized_reply_without_alias_fails_call():
    """C and Java nodes reply without an alias, and so does any server that a mailbox calls."""
    async with (
        open_nodes(FEW_ELEMENTS_LIMITS, Limits()) as (narrow, wide),
        narrow.open_mailbox() as box,
        wide.open_mailbox("server") as server,
        trio.open_nursery() as nursery,
    ):
        for payload in (LONG_LIST, [bytes(200_000), LONG_LIST]):
            ref = box.monitor(server.pid)
            await wide.send(box.pid, (ref, payload))
            assert await box.receive() == Down(ref, server.pid, SYSTEM_LIMIT)

            async def call():
                with pytest.raises(DecodeError, match="reply was dropped: term has more than"):
                    await narrow.call(("server", B), 1)

            nursery.start_soon(call)
            _, (caller, tag), _ = await server.receive()
            await wide.send(caller, (tag.tail, payload))


async def test_call_to_full_mailbox_fails(nodes):
    a, b = nodes
    async with b.open_mailbox("busy", max_length=2) as busy, trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(a.call, busy.pid, 1)
        await until(lambda: len(busy) == 2)
        for dest in (busy.pid, ("busy", b.name)):
            with pytest.raises(ProcessDown, match="a full mailbox") as down:
                await a.call(dest, 2)
            assert down.value.reason is SYSTEM_LIMIT
        await a.send(busy.pid, 3)
        await until(lambda: busy.rejected == 3)

        # Unrelated monitors and the queued calls are not affected.
        async with a.open_mailbox() as box:
            ref = box.monitor(busy.pid)
            for label in (Atom("system"), Atom("$gen_call")):
                other = box.monitor(busy.pid)
                await a.send(busy.pid, (label, (box.pid, other), 1))
                assert await box.receive() == Down(other, busy.pid, SYSTEM_LIMIT)
            for _ in range(2):
                _, (_, tag), _ = await busy.receive()
                await b.send(tag.tail, (tag, 4))
            await b.ping(a.name)
            assert not len(box)
            box.demonitor(ref)
        await wait_all_tasks_blocked()
        assert not busy._processes.table.by_pid[busy.pid].watchers
        assert "its mailbox was full" in take_drop(a)


async def test_builtin_processes_reply_or_fail_calls():
    async with (
        open_memory_nodes(A, B, member=True) as (a, b),
        a.open_mailbox() as box,
        trio.open_nursery() as nursery,
    ):
        await a.connect(B)

        async def hold():
            async with b.lock("one"):
                await trio.sleep_forever()

        nursery.start_soon(b.run_singleton, Atom("one"), trio.sleep_forever)
        nursery.start_soon(hold)
        await b.group_members("scope", 1)
        with b.expose({("m", "wait"): trio.sleep_forever}):
            nursery.start_soon(a.rpc, B, "m", "wait")
            await until(
                lambda: b._runtime.exposed._calls and len(b._runtime.processes.table.by_pid) >= 2
            )
            await wait_all_tasks_blocked()  # The call gets a pid only when its function waits.
        [waiting] = b._runtime.exposed._calls[A]
        for to in (waiting.pid, *b._runtime.processes.services, *b._runtime.processes.table.by_pid):
            dest = (to, B) if type(to) is Atom else to
            for label in (Atom("system"), Atom("$gen_call")):
                ref = box.monitor(dest)
                await a.send(dest, (label, (box.pid, ref), 1))
                reply = await box.receive()
                reply_ref = reply.ref if type(reply) is Down else reply[0]
                assert reply_ref == ref, (to, label)
                box.demonitor(ref)
        nursery.cancel_scope.cancel()


async def test_call_to_calling_node_fails(nodes, nursery):
    a, b = nodes

    class CallsBack:
        async def call(self, _request, sender):
            return await b.call(sender, 1)

    pid = await nursery.start(partial(b.serve_process, None, CallsBack(), reply_errors=True))
    error, (_, _, text) = await a.call(pid, 1)
    assert (error, b"is down: notsup" in text) == (Atom("error"), True)


async def test_oversized_request_fails_call(nursery):
    async def length(request):
        return len(request)

    calls = [LONG_LIST, [bytes(200_000), LONG_LIST], [LONG_LIST, bytes(200_000)], HUGE_INTEGER]
    calls += [bytes(2_000_000), [bytes(900_000)] * 4]
    async with open_nodes(FEW_ELEMENTS_LIMITS, LARGE_INTEGER_LIMITS) as (narrow, wide):
        await nursery.start(narrow.serve_process, "server", length)
        await nursery.start(narrow.serve_jobs, "job", length)
        for request in calls:
            for name in ("server", "global_name_server"):
                with pytest.raises(ProcessDown, match="max_message") as down:
                    await wide.call((name, A), request)
                assert down.value.reason is SYSTEM_LIMIT
        for request in (LONG_LIST, bytes(2_000_000)):
            with pytest.raises(ProcessDown, match="max_message"):
                await wide.run_job("job", request)
        assert await wide.call(("server", A), [1, 2]) == 2
        assert narrow.nodes.value == {B}


async def test_oversized_incoming_reason_is_replaced():
    async with (
        open_nodes(FEW_ELEMENTS_LIMITS, Limits()) as (a, b),
        a.open_mailbox(trap_exits=True) as box,
    ):
        with suppress(ProcessExit):
            async with b.open_mailbox() as theirs:
                ref = box.monitor(theirs.pid)
                box.link(theirs.pid)
                await a.ping(B)
                raise ProcessExit(LONG_LIST)
        events = [await box.receive() for _ in range(2)]
        assert events == [Down(ref, theirs.pid, SYSTEM_LIMIT), Exit(theirs.pid, SYSTEM_LIMIT)]


async def test_malformed_term_closes_connection():
    async with (
        open_nodes(FEW_ELEMENTS_LIMITS, Limits()) as (narrow, wide),
        narrow.open_mailbox("box") as box,
    ):
        connection = wide._runtime.peers.get(A)
        head = control.encode_head(
            control.Send(wide._runtime.kernel.pid, box.pid, None), connection.capabilities.agreed
        )
        # The declared length exceeds both the limits and the actual data.
        connection.writer.send_body(head + b"l" + (2000).to_bytes(4), (None, None))
        await wide.nodes.wait_value(frozenset())
        assert box.rejected == 0
