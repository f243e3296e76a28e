"""Links, monitors and exit signals: locally, between Python nodes, and with a BEAM node."""

import random
from collections import namedtuple
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Atom, Down, Exit, GlobalName, Pid, ProcessExit, open_node
from barnacle_trio._beam.connections import send_queue as sending
from barnacle_trio._beam.processes import signals
from barnacle_trio.testing import open_memory_nodes
from tests.support.beam import COOKIE, unique
from tests.support.erlang import erlangs
from tests.support.memory_pairs import A, B
from tests.support.process import until
from tests.support.puppets import open_stage
from tests.support.scale import scaled

NORMAL = Atom("normal")
NOPROC = Atom("noproc")
NOCONNECTION = Atom("noconnection")
KILL = Atom("kill")
KILLED = Atom("killed")


class PythonProcess:
    """A process on an in-memory node that the test controls."""

    def __init__(self, box):
        self.box = box
        self.pid = box.pid

    async def do(self, operation, item):
        result = getattr(self.box, operation)(item)
        await wait_all_tasks_blocked()
        return result

    async def end(self, reason):
        await wait_all_tasks_blocked()  # Let pending signals arrive first.
        self.box._processes.close(self.box._inbox, reason)

    async def received(self, count=0):
        await wait_all_tasks_blocked()
        return [await self.box.receive() for _ in range(count or len(self.box))]


class BeamProcess:
    """A process on a BEAM node, with the interface of `PythonProcess`."""

    def __init__(self, puppet):
        self.pid = puppet.pid
        self.end = puppet.end
        self._puppet = puppet

    async def do(self, operation, item):
        code = {"monitor": "monitor(process, X)"}.get(operation, f"{operation}(X)")
        return await self._puppet.run(code, X=item)

    async def received(self, count=0):
        return [to_event(message) for message in await self._puppet.received(count)]


def to_event(message):
    match message:
        case (Atom("DOWN"), ref, Atom("process"), item, reason):
            return Down(ref, item, reason)
        case (Atom("EXIT"), pid, reason):
            return Exit(pid, reason)
    return message


def table_entry(box):
    """Return the table entry of a mailbox, which holds its links and watchers."""
    return box._processes.table.by_pid[box.pid]


# node: the local node. other: the name of the second node. process: starts a process on the second
# node. lose: makes the second node close the connection.
Topology = namedtuple("Topology", "node other process lose")


@pytest.fixture(params=[1, 2, *erlangs()], ids={1: "local", 2: "remote"}.get)
async def there(request):
    if isinstance(request.param, int):
        names = (A, B)[: request.param]
        async with open_memory_nodes(*names) as nodes, AsyncExitStack() as stack:

            async def process(name=None):
                opening = nodes[-1].open_mailbox(name, trap_exits=True)
                return PythonProcess(await stack.enter_async_context(opening))

            await nodes[0].connect(names[-1])
            yield Topology(nodes[0], names[-1], process, partial(nodes[-1].disconnect, A))
    else:
        async with open_stage(request.param) as stage:

            async def process(name="nameless"):
                puppet = await stage.puppet(trap_exit=True)
                await puppet.run(f"catch register({name}, self())")
                return BeamProcess(puppet)

            lose = f"erlang:disconnect_node('{stage.node.name}')"
            yield Topology(stage.node, stage.beam.name, process, partial(stage.beam.eval, lose))


REASONS = (Atom("shutdown"), [1, {Atom("k"): b"v"}]), KILL


@pytest.mark.parametrize("linked_by_us", [True, False])
async def test_exit_propagates_over_link(there, linked_by_us):
    async def link(box, theirs):
        if linked_by_us:
            box.link(theirs.pid)
        else:
            await theirs.do("link", box.pid)

    async def fail(theirs, error):
        async with there.node.open_mailbox() as box:
            await link(box, theirs)
            raise error

    for reason in REASONS:
        theirs = await there.process()
        async with there.node.open_mailbox() as plain, there.node.open_mailbox() as trapping:
            trapping.trap_exits = True
            for box in (plain, trapping):
                await link(box, theirs)
            await theirs.end(reason)
            with pytest.raises(ProcessExit) as caught:
                await plain.receive()
            assert caught.value.reason == plain.exit_reason == reason
            assert await trapping.receive() == Exit(theirs.pid, reason)
    theirs = await there.process()
    for error, reason in (
        (KeyError("k"), (Atom("python_error"), b"KeyError", b"'k'")),
        (ProcessExit((Atom("custom"), [1])), (Atom("custom"), [1])),
    ):
        with pytest.raises(type(error)):
            await fail(theirs, error)
        [event] = await theirs.received(1)
        assert event.reason == reason


async def test_normal_exit_does_not_propagate(there):
    theirs = await there.process()
    other = await there.process()
    async with there.node.open_mailbox() as stays:
        async with there.node.open_mailbox() as box:
            box.link(theirs.pid)
        assert await theirs.received(1) == [Exit(box.pid, NORMAL)]
        stays.link(other.pid)
        await other.end(NORMAL)
        await until(lambda: not table_entry(stays).links)
        assert not stays.ended


@pytest.mark.parametrize("target", [("server", B), GlobalName("server"), "server", None])
async def test_link_and_unlink_need_a_pid(target, single_node):
    async with single_node.open_mailbox() as mailbox:
        with pytest.raises(TypeError, match="a link needs a Pid, got"):
            mailbox.link(target)

        with pytest.raises(TypeError, match=r"unlink\(\) needs a Pid, got"):
            mailbox.unlink(target)
        assert not mailbox.ended


async def test_unlink_prevents_exit_signal(there):
    async with there.node.open_mailbox() as stays:
        for _ in range(3):
            theirs = await there.process()
            for _ in range(2):
                stays.link(theirs.pid)
                stays.unlink(theirs.pid)
            await theirs.end(Atom("bad"))
            ref = stays.monitor(theirs.pid)
            assert (await stays.receive()).ref == ref
        theirs = await there.process()
        async with there.node.open_mailbox() as box:
            await theirs.do("link", box.pid)
            await theirs.do("unlink", box.pid)
        assert await theirs.received() == []


async def test_each_monitor_fires_once(there):
    """Covers monitors by pid and by name, duplicates, and a removed monitor."""
    theirs = await there.process("theirs")
    async with there.node.open_mailbox() as watcher:
        items = [theirs.pid, ("theirs", there.other), theirs.pid]
        refs = [watcher.monitor(item) for item in items]
        removed = watcher.monitor(theirs.pid)
        for _ in range(2):
            watcher.demonitor(removed)
        await theirs.end([Atom("why")])
        downs = {down.ref: down for down in [await watcher.receive() for _ in refs]}
        assert downs == {
            ref: Down(ref, item, [Atom("why")]) for ref, item in zip(refs, items, strict=True)
        }
        for nobody in (("nobody", there.other), theirs.pid):
            ref = watcher.monitor(nobody)
            assert await watcher.receive() == Down(ref, nobody, NOPROC)
        assert len(watcher) == 0


async def test_remote_monitors_on_local_process(there):
    """Without `noproc` for a missing process, remote callers would hang."""
    theirs = await there.process()
    name = (Atom("ours"), Atom(there.node.name))
    async with there.node.open_mailbox("ours") as box:
        refs = [await theirs.do("monitor", item) for item in (box.pid, name)]
        await theirs.do("demonitor", await theirs.do("monitor", box.pid))
    assert {(down.ref, down.reason) for down in await theirs.received(2)} == {
        (ref, NORMAL) for ref in refs
    }
    for gone in (box.pid, name):
        ref = await theirs.do("monitor", gone)
        assert await theirs.received(1) == [Down(ref, gone, NOPROC)]


async def test_link_to_dead_process_gives_noproc(there):
    theirs = await there.process()
    dead = await there.process()
    async with there.node.open_mailbox(trap_exits=True) as box:
        box.monitor(dead.pid)
        await dead.end(NORMAL)
        await box.receive()
        box.link(dead.pid)
        assert await box.receive() == Exit(dead.pid, NOPROC)
    await theirs.do("link", box.pid)
    assert await theirs.received(1) == [Exit(box.pid, NOPROC)]


@pytest.mark.parametrize("there", [2, *erlangs()], indirect=True)
async def test_disconnect_fires_links_and_monitors(there):
    theirs = await there.process("theirs")
    items = (theirs.pid, ("theirs", there.other))
    async with there.node.open_mailbox("ours", trap_exits=True) as box:
        name = (Atom("ours"), Atom(there.node.name))
        for cut_by_us in [True, False] * scaled(1, 500):
            refs = [box.monitor(item) for item in items]
            box.link(theirs.pid)
            remote_refs = [await theirs.do("monitor", item) for item in (box.pid, name)]
            if cut_by_us:
                await there.node.disconnect(there.other)
            else:
                await there.lose()
            # Check before sending anything, because sending would reconnect.
            assert {await box.receive() for _ in range(3)} == {
                *(Down(ref, item, NOCONNECTION) for ref, item in zip(refs, items, strict=True)),
                Exit(theirs.pid, NOCONNECTION),
            }
            assert set(await theirs.received(3)) == {
                Down(remote_refs[0], box.pid, NOCONNECTION),
                Down(remote_refs[1], name, NOCONNECTION),
                Exit(box.pid, NOCONNECTION),
            }
            await there.node.connect(there.other)
            assert len(box) == 0
            entry = table_entry(box)
            assert not entry.links
            assert not entry.watchers
    assert await theirs.received() == []


async def test_monitors_precede_messages_after_dial(a, b):
    """Signals between two processes keep their order, even while the node is being dialled."""

    async def take_one():
        async with b.open_mailbox("box") as box:
            await box.receive()

    async with a.open_mailbox(trap_exits=True) as here:
        for _ in range(3):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(take_one)
                await wait_all_tasks_blocked()
                refs = [here.monitor(("box", B)) for _ in range(100)]
                here.demonitor(refs.pop())
                tasks = trio.lowlevel.current_statistics().tasks_living
                assert tasks < 50, "the monitors must share one dial"
                await a.send(("box", B), "end")
            downs = [await here.receive() for _ in refs]
            assert downs == [Down(ref, ("box", B), NORMAL) for ref in refs]
            await a.disconnect(B)
            await b.nodes.wait_value(frozenset())


@pytest.mark.parametrize("leaves", [False, True])
async def test_mass_notification_yields(nodes, monkeypatch, leaves):
    monkeypatch.setattr(signals, "NOTIFY_BATCH_SIZE", 10)
    a, b = nodes
    async with AsyncExitStack() as stack, a.open_mailbox() as watcher:
        linked = [await stack.enter_async_context(a.open_mailbox()) for _ in range(100)]
        async with b.open_mailbox() as box:
            refs = [watcher.monitor(box.pid) for _ in range(100)]
            for process in linked:
                process.link(box.pid)
            await wait_all_tasks_blocked()
            b._runtime.processes.close(box._inbox, KILL)
            assert sum(process.ended for process in linked) + len(watcher) <= 20
            if leaves and a is not b:
                await b.drain(0)
        assert [await watcher.receive() for _ in refs] == [Down(ref, box.pid, KILL) for ref in refs]
        await wait_all_tasks_blocked()
        assert {process.exit_reason for process in linked} == {KILL}


async def test_notifications_flush_on_close(monkeypatch, network):
    monkeypatch.setattr(signals, "NOTIFY_BATCH_SIZE", 10)
    async with network.open_node(A) as here, here.open_mailbox() as watcher:
        async with network.open_node(B) as there, there.open_mailbox() as box:
            refs = [watcher.monitor(box.pid) for _ in range(100)]
            await wait_all_tasks_blocked()
        downs = [await watcher.receive() for _ in refs]
        assert downs == [Down(ref, box.pid, NORMAL) for ref in refs]


async def test_peer_lost_during_notification(a, b, monkeypatch):
    """The peer reads too slowly, and the notification overflows its send queue."""
    async with b.open_mailbox() as there, a.open_mailbox(trap_exits=True) as here:
        async with a.open_mailbox() as box:
            here.link(box.pid)
            refs = [there.monitor(box.pid) for _ in range(3)]
            await wait_all_tasks_blocked()
            monkeypatch.setattr(sending, "MAX_QUEUED_BYTES", -1_000_000)
        assert await here.receive() == Exit(box.pid, NORMAL)
        downs = {await there.receive() for _ in refs}
        assert downs == {Down(ref, box.pid, NOCONNECTION) for ref in refs}


async def test_link_and_unlink_races(stage):
    storm = """
        _ = rand:seed(exsss, N),
        [begin
           case rand:uniform(2) of 1 -> link(B); 2 -> unlink(B) end,
           [erlang:yield() || _ <- lists:seq(1, rand:uniform(300))]
         end || _ <- lists:seq(1, 20)], ok
    """
    puppet = await stage.puppet(trap_exit=True)
    async with stage.node.open_mailbox(trap_exits=True) as box:
        linked = set()
        for seed in range(20):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(puppet.run, storm, N=seed, B=box.pid))
                rng = random.Random(seed)
                for _ in range(20):
                    (box.link if rng.random() < 0.5 else box.unlink)(puppet.pid)
                    await trio.sleep(rng.random() / 2000)
            linked_remotely = box.pid in await puppet.run("element(2, process_info(self(), links))")
            link = table_entry(box).links.get(puppet.pid)
            assert linked_remotely == (link is not None and link.active), seed
            linked.add(linked_remotely)
        assert linked == {True, False}, "both outcomes must occur"
        assert len(box) == 0
    assert await puppet.received() == ([(Atom("EXIT"), box.pid, NORMAL)] if linked_remotely else [])


async def test_exit_signals_from_beam(stage):
    puppet = await stage.puppet(trap_exit=True)
    for trap_exits, reason, expected in [
        (False, KILL, KILLED),
        (False, b"why", b"why"),
        (True, KILL, KILLED),
    ]:
        async with stage.node.open_mailbox(trap_exits=trap_exits) as box:
            ref = await puppet.run("put(r, monitor(process, B)), link(B), get(r)", B=box.pid)
            await puppet.run("exit(B, normal)", B=box.pid)
            assert not box.ended
            if trap_exits:
                await puppet.run("exit(B, other)", B=box.pid)
                assert await box.receive() == Exit(puppet.pid, NORMAL)
                assert await box.receive() == Exit(puppet.pid, Atom("other"))
            await puppet.run("exit(B, R)", B=box.pid, R=reason)
            with pytest.raises(ProcessExit) as caught:
                await box.receive()
            assert caught.value.reason == box.exit_reason == expected
        assert set(map(to_event, await puppet.received(2))) == {
            Down(ref, box.pid, expected),
            Exit(box.pid, expected),
        }


async def test_unreachable_node_gives_noconnection(stage):
    nobody = Pid(node=Atom("nobody@127.0.0.1"), id=1, serial=0, creation=1)
    async with stage.node.open_mailbox(trap_exits=True) as box:
        ref = box.monitor(nobody)
        assert await box.receive() == Down(ref, nobody, NOCONNECTION)
        box.link(nobody)
        assert await box.receive() == Exit(nobody, NOCONNECTION)
    puppet = await stage.puppet(trap_exit=True)
    async with open_node(unique("py"), cookie=COOKIE) as node, node.open_mailbox("box") as left:
        pass
    await puppet.run("link(B)", B=left.pid)
    assert await puppet.received(1) == [(Atom("EXIT"), left.pid, NOCONNECTION)]


async def test_stale_pid_keeps_connection_open(stage):
    """A BEAM node disconnects on an unlink or exit for a pid with another creation."""
    downs = []
    alive = (await stage.puppet()).pid
    stale = replace(alive, creation=alive.creation ^ 1)
    stage.node.subscribe(downs.append)
    async with stage.node.open_mailbox(trap_exits=True) as box:
        box.link(stale)
        box.unlink(stale)
        box.link(stale)  # Only the reply to this link has an effect.
        assert await box.receive() == Exit(stale, NOPROC)
        ref = box.monitor(stale)
        assert await box.receive() == Down(ref, stale, NOPROC)
        await stage.node.send(stale, "for the dead")
        assert await stage.node.ping(stage.beam.name)
    async with stage.node.open_mailbox() as box:
        box.link(stale)
        box.link(alive)
    assert await stage.node.ping(stage.beam.name)
    assert downs == []
