"""Mailboxes, and messages within a node and between two Python nodes."""

import logging
from contextlib import AsyncExitStack
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import ConfigurationError, FixedPort, NodeName, RemoteProtocolError, open_node
from barnacle_trio._base.errors import PeerUnreachable, ProcessDown, ProcessExit, RemoteError
from barnacle_trio._beam.processes import inbox as inbox_module
from barnacle_trio._beam.processes.inbox import Down
from barnacle_trio.epmd import Epmd
from barnacle_trio.etf import Atom, EncodeError, Map
from barnacle_trio.testing import MemoryNetwork
from tests.support.drops import take_drop
from tests.support.epmd_lab import says, stand_in
from tests.support.memory_pairs import A, B
from tests.support.platforms import needs_loopback_addresses

NOCONNECTION = Atom("noconnection")


async def test_send_by_pid_and_name(nodes):
    a, b = nodes
    async with b.open_mailbox("box") as box:
        await a.send(box.pid, {"text": "hi", Atom("n"): 1})
        await a.send(("box", b.name), [1, 2.5, None, True])
        a.send_nowait(box.pid, b"now")
        for expected in ({b"text": b"hi", Atom("n"): 1}, [1, 2.5, None, True], b"now"):
            assert await box.receive() == expected
        exact = Map([(1, "int"), (1.0, "float"), ([1], "list")])  # A dict cannot hold these keys.
        await a.send(box.pid, exact)
        received = await box.receive()
        assert (len(received), received[1.0], received[[1]]) == (3, b"float", b"list")
        for bad in (float("inf"), object(), Atom):
            with pytest.raises((EncodeError, TypeError)):
                await a.send(box.pid, bad)
        await a.send(box.pid, "good")
        assert await box.receive() == b"good"
        assert a is b or a.nodes.value == {B}


async def test_send_and_receive_yield_to_other_tasks(nodes, monkeypatch, nursery):
    monkeypatch.setattr(inbox_module, "MAX_RECEIVE_BATCH", 1000)

    async def count():
        nonlocal ran
        while True:
            await trio.lowlevel.checkpoint()
            ran += 1

    a, b = nodes
    async with b.open_mailbox("box") as box:
        ran = 0
        await a.send(("box", b.name), 0)
        nursery.start_soon(count)
        for _ in range(5000):
            await a.send(("box", b.name), 0)
        assert ran > 20
        await a.ping(b.name)
        ran = 0
        for _ in range(5000):
            await box.receive()
        assert ran > 0


async def test_name_resolves_to_current_process(a, b):
    for number in range(3):
        async with b.open_mailbox("box") as box:
            for message in (number, number):
                await a.send(("box", B), message)
                assert await box.receive() == message
    await a.send(("box", B), "nobody")
    await a.ping(B)
    async with b.open_mailbox("box") as box:
        assert len(box) == 0


async def test_names_are_unique_and_reusable(single_node):
    for _ in range(2):
        async with single_node.open_mailbox("box") as box:
            assert box.name == "box"
            assert repr(box) == "<Mailbox named 'box', 0 messages queued>"
            for name in ("box", "net_kernel", "barnacle_trio"):  # The node serves the last two.
                with pytest.raises(ConfigurationError, match="already"):
                    async with single_node.open_mailbox(name):
                        raise AssertionError(name)


async def test_match_leaves_other_messages(single_node):
    """While the receiver waits, its predicate is called once for each new message."""
    checked = []

    def match(message):
        checked.append(message)
        return bool(message == 3)

    async with single_node.open_mailbox() as box, trio.open_nursery() as nursery:
        single_node.send_nowait(box.pid, 0)
        nursery.start_soon(box.receive, match)
        await wait_all_tasks_blocked()
        for number in (1, 2, 3, 4):
            single_node.send_nowait(box.pid, number)
        await wait_all_tasks_blocked()
        assert checked == [0, 1, 2, 3]
        assert await box.receive(lambda message: message == 2) == 2
        assert [await box.receive() for _ in range(3)] == [0, 1, 4]


async def test_failing_match_loses_no_message(single_node):
    async def receive_with_failing_match(box):
        with pytest.raises(ZeroDivisionError):
            await box.receive(lambda _message: 1 // 0 > 0)

    async with single_node.open_mailbox() as box, trio.open_nursery() as nursery:
        single_node.send_nowait(box.pid, "odd")
        await receive_with_failing_match(box)
        assert await box.receive() == b"odd"
        nursery.start_soon(receive_with_failing_match, box)
        await wait_all_tasks_blocked()
        nursery.start_soon(box.receive)
        await wait_all_tasks_blocked()
        single_node.send_nowait(box.pid, "for the other")
        await wait_all_tasks_blocked()
        assert not nursery.child_tasks
        assert len(box) == 0


async def test_cancelled_receive_then_full_mailbox(single_node, caplog, autojump_clock):
    async with single_node.open_mailbox(max_length=2) as box:
        with trio.move_on_after(1):
            await box.receive()
        for number in range(5):
            single_node.send_nowait(box.pid, number)
        assert box.rejected == 3
        assert [await box.receive() for _ in range(2)] == [0, 1]
    assert "is full" in caplog.text
    assert "its mailbox was full" in take_drop(single_node)


async def test_send_from_thread_keeps_waiters(single_node):
    """User code in a thread may call ``send_nowait`` without ``trio.from_thread``."""
    async with single_node.open_mailbox("box") as box, trio.open_nursery() as nursery:
        dest = ("box", single_node.name)
        nursery.start_soon(box.receive)
        await wait_all_tasks_blocked()
        with pytest.raises(RuntimeError, match="not thread-safe"):
            await trio.to_thread.run_sync(single_node.send_nowait, dest, "apple")
        single_node.send_nowait(dest, "pear")


async def test_call_to_missing_process_fails(nodes):
    a, b = nodes
    with pytest.raises(ProcessDown, match="noproc") as caught:
        await a.call(("nobody", b.name), "hello")
    assert caught.value.reason is Atom("noproc")
    assert caught.value.process == f"the process 'nobody' at {b.name}"


async def test_net_kernel_replies_and_stays_up(nodes):
    a, b = nodes
    assert await a.call(("net_kernel", b.name), (Atom("is_auth"), Atom("x@y"))) is Atom("yes")
    async with a.open_mailbox() as watcher:
        watcher.monitor(("net_kernel", b.name))
        await wait_all_tasks_blocked()
        assert len(watcher) == 0


async def test_send_to_unreachable_node(single_node):
    with pytest.raises(PeerUnreachable):
        await single_node.send(("box", "nobody@memory"), 1)
    with pytest.raises(trio.WouldBlock):
        single_node.send_nowait(("box", "nobody@memory"), 1)
    errors = await single_node.broadcast("box", 1, ["nobody@memory", A])
    assert {name: type(error) for name, error in errors.items()} == {
        "nobody@memory": PeerUnreachable
    }


async def test_failing_connect_callback_spares_others(pair, caplog):
    called = []
    for callback in (
        lambda: called.append("first"),
        lambda: called.append(str(1 // 0)),
        lambda: called.append("last"),
    ):
        pair[0]._runtime.processes.signals.call_when_connected(B, callback)
    await wait_all_tasks_blocked()
    assert called == ["first", "last"]
    [record] = [entry for entry in caplog.records if entry.levelno >= logging.ERROR]
    assert "a message or call failed" in record.getMessage()


class Unprintable:
    def __repr__(self):
        raise AssertionError("the reason must not be formatted yet")


def test_reasons_are_formatted_lazily():
    for error, text in (
        (ProcessDown, "the process is down: 1"),
        (ProcessExit, "the process exits: 1"),
        (partial(RemoteError, "error"), "error: 1"),
    ):
        assert isinstance(error(Unprintable()).reason, Unprintable)
        assert str(error(1)) == text


def test_reasons_are_human_readable():
    stack = [(Atom("m"), Atom("f"), 1, [])]
    elixir = {
        Atom("__struct__"): Atom("Elixir.ArgumentError"),
        Atom("__exception__"): True,
        Atom("message"): b"no\nfruit",
    }
    for reason, text in (
        ((Atom("python_error"), b"KeyError", b"'fig'"), "KeyError: 'fig'"),
        ((Atom("python_error"), b"trio.TooSlowError", b""), "trio.TooSlowError"),
        (elixir, r"ArgumentError: no\nfruit"),
    ):
        assert str(RemoteError("error", reason)) == text
        assert str(RemoteError("error", reason, node=A)) == f"{text} (at {A})"
        assert str(ProcessDown((reason, stack))) == f"the process is down: {text}"
    assert str(RemoteError("exit", (Atom("erpc"), Atom("notsup")))) == "exit: (erpc, notsup)"
    assert str(ProcessExit((Atom("badarith"), stack))) == "the process exits: badarith"


LOCAL = NodeName("a@127.0.0.1")
GOOD = NodeName("b@127.0.0.2")
JUNK = NodeName("junk@127.0.0.3")


@pytest.mark.parametrize("mapper", [FixedPort, lambda port: Epmd(port=port)], ids=["node", "epmd"])
@needs_loopback_addresses
async def test_protocol_error_becomes_unreachable(mapper, nursery, port):
    def open_one(name, epmd):
        listen = (name.host, port if isinstance(epmd, FixedPort) else 0)
        return open_node(name, cookie="c" * 20, epmd=epmd, listen=listen)

    async with open_one(LOCAL, mapper(port)) as node:
        await stand_in(nursery, says(b"HTTP/1.1 400 Bad Request\r\n\r\n"), port, JUNK.host)
        for operation in (
            partial(node.send, ("box", JUNK), 1),
            partial(node.cast, ("box", JUNK), 1),
            partial(node.call, ("box", JUNK), 1),
            partial(node.rpc, JUNK, "erlang", "node"),
        ):
            with pytest.raises(PeerUnreachable, match=JUNK) as caught:
                await operation()
            assert isinstance(caught.value.__cause__, RemoteProtocolError)
        with pytest.raises(RemoteProtocolError):  # Only messaging translates the error.
            await node.connect(JUNK)
        errors = await node.broadcast("box", 1, [JUNK])
        assert isinstance(errors[JUNK].__cause__, RemoteProtocolError)
        if mapper is FixedPort:  # Other nodes are still reached.
            async with open_one(GOOD, mapper(port)) as good, good.open_mailbox("box") as box:
                errors = await node.broadcast("box", 1, [JUNK, GOOD])
                assert list(errors) == [JUNK]
                assert await box.receive() == 1


async def drain(node):
    await node.drain(1)


async def skip_drain(_node):
    await trio.lowlevel.checkpoint()


@pytest.mark.parametrize("leave", [drain, skip_drain])
async def test_iteration_ends_after_queued_messages(leave, autojump_clock):
    received = []
    resume = trio.Event()

    async def work(node, task_status):
        async with node.open_mailbox("work") as box:
            task_status.started()
            async for message in box:
                received.append(message)
                await resume.wait()

    async with trio.open_nursery() as nursery:
        async with MemoryNetwork().open_node(A) as node:
            await nursery.start(work, node)  # noqa: ASYNC111 - it outlives the node
            for number in range(3):
                await node.send(("work", A), number)
            await wait_all_tasks_blocked()
            await leave(node)
        resume.set()
    assert received == [0, 1, 2]


@pytest.mark.parametrize("leave", [drain, skip_drain])
async def test_closing_node_wakes_receiver(leave, autojump_clock):
    async def wait(node, task_status):
        async with node.open_mailbox("picky") as box:
            await node.send(("picky", A), 1)
            task_status.started()
            for _ in range(2):
                with pytest.raises(trio.ClosedResourceError, match="node was closed"):
                    await box.receive(lambda message: message == 2)
                assert len(box) == 1
            assert await box.receive() == 1

    async with trio.open_nursery() as nursery, MemoryNetwork().open_node(A) as node:
        await nursery.start(wait, node)  # noqa: ASYNC111 - it outlives the node
        await wait_all_tasks_blocked()
        await leave(node)


async def test_mailbox_outlives_node(autojump_clock):
    async with AsyncExitStack() as stack:
        async with MemoryNetwork().open_node(A) as node:
            box = await stack.enter_async_context(node.open_mailbox())
            opening = node.open_mailbox()
        ref = box.monitor(("nobody", B))
        assert await box.receive() == Down(ref, ("nobody", B), NOCONNECTION)
    async with opening as box:
        with pytest.raises(trio.ClosedResourceError, match="node was closed"):
            await box.receive()
