"""Process groups between in-memory nodes, including invalid input and limits."""

import gc
import logging
from copy import copy
from unittest.mock import Mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import ConfigurationError, GroupChange
from barnacle_trio._beam.protocol import pg
from barnacle_trio.etf import Atom, EncodeError, ImproperList, Limits, Map, Pid
from barnacle_trio.etf._encode import canonical
from barnacle_trio.testing import open_memory_nodes
from tests.support.cluster_lab import open_all
from tests.support.memory_pairs import A, B, C


@pytest.fixture
async def pair(pair):
    await pair[0].connect(B)
    return pair


async def settled_members(node, group, scope="pg"):
    await wait_all_tasks_blocked()
    return await node.group_members(scope, group)


def open_boxes(node, count):
    return open_all(node.open_mailbox() for _ in range(count))


async def test_late_scope_sees_existing_members(a, b, autojump_clock):
    async with a.open_mailbox() as here:
        here.join_group("late", 1)
        await wait_all_tasks_blocked()
        assert await b.group_members("late", 1) == [here.pid]
        start = trio.current_time()
        assert await b.group_members("nowhere else", 1) == []
        assert trio.current_time() == start, "a missing scope must be detected immediately"


async def test_closed_mailbox_leaves_all_groups(a, b, autojump_clock):
    await b.group_members("pg", 1)
    async with a.open_mailbox() as here, a.open_mailbox() as stays:
        for group in (1, 1, 2):
            here.join_group("pg", group)
            stays.join_group("pg", group)
        here.join_group("other", 1)
        assert len(await settled_members(b, 1)) == 4
        assert await settled_members(b, 1, "other") == [here.pid]
        await b.send(here.pid, "bye")
        a._runtime.processes.close(here._inbox)
        assert await settled_members(b, 1) == [stays.pid] * 2
        assert await settled_members(b, 2) == [stays.pid]
        assert await settled_members(b, 1, "other") == []
        assert await settled_members(a, 1) == [stays.pid] * 2
        with pytest.raises(trio.ClosedResourceError):
            here.join_group("pg", 1)
        assert not here.leave_group("pg", 1)
    assert await settled_members(b, 1) == []
    scope = a._runtime.groups.scope("pg")
    assert (scope._members, scope._table._groups) == ({}, {}), "ended members are removed"


async def test_slots_of_a_worker_share_messages(a, b, monkeypatch):
    for name in ("join", "leave"):
        monkeypatch.setattr(pg, name, Mock(wraps=getattr(pg, name)))

    await b.group_members("pg", 1)
    async with a.open_mailbox() as here:
        await settled_members(a, 1)
        for group, count in ((1, 250), (2, 250), (3, 1)):
            a._runtime.groups.join(here._inbox, "pg", group, count)
        assert await settled_members(b, 1) == [here.pid] * 250
        assert pg.join.call_count == 3 + 3 + 1

    assert await settled_members(b, 1) == await b.group_names("pg") == []
    assert pg.leave.call_count == 3 + 1


async def test_members_are_sent_once_for_a_connection(a, b, monkeypatch):
    for node in (a, b):
        await node.group_members("pg", 1)
    await a.disconnect(B)
    await wait_all_tasks_blocked()

    monkeypatch.setattr(pg, "sync", Mock(wraps=pg.sync))
    await a.connect(B)
    await wait_all_tasks_blocked()
    assert pg.sync.call_count == 2


async def test_three_nodes_agree():
    async with (
        open_memory_nodes(A, B, C) as nodes,
        open_all(node.open_mailbox() for node in nodes) as boxes,
        nodes[0].open_mailbox() as more,
    ):
        for box in boxes:
            box.join_group("pg", "workers")
        pids = {box.pid for box in boxes}
        for node, other in zip(nodes, (B, C, A), strict=True):
            await node.connect(other)
        for node in nodes:
            assert set(await settled_members(node, "workers")) == pids
        more.join_group("pg", "workers")
        for node in nodes:
            assert set(await settled_members(node, "workers")) == {*pids, more.pid}


NAMES = [1, 1.0, True, None, b"1", Atom("1"), [1], (1, [2]), [], {1: [b"a"]}, -(2**70)]
NAMES += [Map([(1, b"a"), (1.0, b"b")]), [300] * 20, b"x" * 1000, {Atom("b"): 1, Atom("a"): 2}]
NAMES += [ImproperList([1], 2), (1,)]


async def test_group_names_compare_as_in_erlang(a, b):
    async with open_boxes(a, len(NAMES)) as boxes:
        for box, name in zip(boxes, NAMES, strict=True):
            box.join_group("pg", name)
        await b.group_members("pg", "x")
        for box, name in zip(boxes, NAMES, strict=True):
            assert await settled_members(b, name) == [box.pid]
        assert await settled_members(b, "1") == [boxes[4].pid], "a str and its bytes are one binary"
        for node in (a, b):
            found = await node.group_names("pg")
            assert list(map(canonical, found)) == list(map(canonical, NAMES))
        boxes[0].leave_group("pg", 1)
        await wait_all_tasks_blocked()
        assert await b.group_names("pg") == NAMES[1:]
        assert await b.group_names("another") == []

        # The name is copied when the process joins.
        name = [7]
        boxes[0].join_group("pg", name)
        name.append(8)
        assert not boxes[0].leave_group("pg", name)
        assert await settled_members(b, [7]) == [boxes[0].pid]


async def test_invalid_group_or_scope_is_rejected(a, b):
    async with a.open_mailbox("taken") as here:
        deep = []
        for _ in range(509):  # Encodable by itself, but too deep inside a pg message.
            deep = [deep]
        for bad in (object(), float("inf"), deep):
            with pytest.raises(EncodeError):
                here.join_group("pg", bad)
        for name in ("taken", "net_kernel"):
            with pytest.raises(ConfigurationError, match="already"):
                here.join_group(name, 1)
        with pytest.raises(ConfigurationError, match="already"):
            async with a.open_mailbox("pg"):
                raise AssertionError("the scope's own name")
        with pytest.raises(EncodeError):
            await a.group_members("x" * 256, 1)
        here.join_group("pg", 1)
        await b.group_members("pg", 1)
        assert await settled_members(b, 1) == [here.pid]


async def test_changes_report_local_and_remote_members(a, b):
    await a.disconnect(B)
    changes = a.group_changes("pg", 1)
    assert await anext(changes) == GroupChange([], [], [])
    async with a.open_mailbox() as here:
        here.join_group("pg", 1)
        assert await anext(changes) == GroupChange([here.pid], [here.pid], [])
        async with b.open_mailbox() as there:
            there.join_group("pg", 1)
            await b.connect(A)
            assert await anext(changes) == GroupChange([here.pid, there.pid], [there.pid], [])
            there.join_group("pg", 1)
            assert (await anext(changes)).joined == [there.pid]
            there.leave_group("pg", 1)
            assert (await anext(changes)).left == [there.pid]
            await a.disconnect(B)
            assert await anext(changes) == GroupChange([here.pid], [], [there.pid])
            await a.connect(B)
            assert (await anext(changes)).joined == [there.pid]
        assert (await anext(changes)).left == [there.pid]
        here.leave_group("pg", 1)
        assert await anext(changes) == GroupChange([], [], [here.pid])


async def test_changes_are_merged(single_node, autojump_clock):
    changes = single_node.group_changes("pg", 1)
    await anext(changes)
    async with open_boxes(single_node, 100) as boxes:
        for group in (2, 1):
            boxes[0].join_group("pg", group)
        boxes[0].leave_group("pg", 1)
        with trio.move_on_after(5) as scope:
            await anext(changes)
        assert scope.cancelled_caught, "a join and a leave must cancel out"
        for box in boxes:
            box.join_group("pg", 1)
        for box in boxes[50:]:
            box.leave_group("pg", 1)
        pids = [box.pid for box in boxes[:50]]
        assert await anext(changes) == GroupChange(pids, pids, [])


async def test_old_change_keeps_its_members(single_node):
    changes = single_node.group_changes("pg", 1)
    seen = [await anext(changes)]
    expected = [set()]
    async with open_boxes(single_node, 5) as boxes:
        for join in (True, False):
            for box in boxes:
                (box.join_group if join else box.leave_group)("pg", 1)
                seen.append(await anext(changes))
                expected.append({*await single_node.group_members("pg", 1)})
        assert copy(seen[-1]) == seen[-1]
    assert [{*change.members} for change in seen] == expected


async def test_concurrent_readers_each_get_a_change(single_node):
    changes = single_node.group_changes("pg", 1)
    found = []

    async def wait():
        found.append(await anext(changes))

    await anext(changes)
    async with single_node.open_mailbox() as here, trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(wait)
        for group_size in (1, 2):
            await wait_all_tasks_blocked()
            here.join_group("pg", 1)
            await wait_all_tasks_blocked()
            assert len(found[-1].members) == group_size == len(found)


async def test_scope_is_dropped_if_sync_fails(a, b):
    """A scope that never received the local members must not be sent their leaves."""
    await a.disconnect(B)
    a._runtime.processes.signals.limits = Limits(max_bytes=1000)
    async with a.open_mailbox() as here, b.open_mailbox() as there:
        for _ in range(1000):
            here.join_group("pg", "many")
        there.join_group("pg", 1)
        changes = a.group_changes("pg", 1)
        await anext(changes)
        for _ in range(2):
            await a.connect(B)
            await wait_all_tasks_blocked()
            await a.disconnect(B)
        here.join_group("pg", 1)
        assert await anext(changes) == GroupChange([here.pid], [here.pid], [])


async def test_cancelled_waiters_are_released(single_node, autojump_clock):
    subscribers = single_node._runtime.groups.scope("pg").subscribers
    found = []

    async def wait(group, seconds):
        with trio.move_on_after(seconds):
            found.append(await single_node.wait_for_members("pg", group))

    async with single_node.open_mailbox() as here, trio.open_nursery() as nursery:
        for seconds in (1, 1, 2, 100):
            nursery.start_soon(wait, 1, seconds)
            nursery.start_soon(wait, 2, seconds)
        await trio.sleep(3)
        assert len(subscribers._by_group) == 2
        here.join_group("pg", 1)
        await wait_all_tasks_blocked()
        assert found == [[here.pid]]
    gc.collect()
    assert not subscribers._by_group


async def test_closed_node_raises():
    async def wait(node):
        with pytest.raises(trio.ClosedResourceError):
            await node.wait_for_members("pg", 1)
        for query in (
            node.group_members("pg", 1),
            node.local_group_members("pg", 1),
            node.group_names("pg"),
            anext(changes),
        ):
            with pytest.raises(trio.ClosedResourceError):
                await query

    async with trio.open_nursery() as nursery, open_memory_nodes(A) as (node,):
        changes = node.group_changes("pg", 1)
        nursery.start_soon(wait, node)
        await wait_all_tasks_blocked()


async def test_invalid_messages_are_logged_and_ignored(a, b, caplog):
    caplog.set_level(logging.DEBUG, "barnacle_trio.messages")  # This includes the repetitions.
    async with b.open_mailbox() as there:
        there.join_group("pg", 1)
        await a.group_members("pg", 1)
        assert await settled_members(a, 1) == [there.pid]
        scope = a._runtime.groups.scope("pg")
        theirs = b._runtime.groups.scope("pg").pid
        foreign_pid = Pid(node=Atom("x@elsewhere"), id=1, serial=0, creation=1)
        join, leave, sync, cast, discover = map(
            Atom, ("join", "leave", "sync", "$gen_cast", "discover")
        )
        sent = [
            "hello",
            (discover, Atom("pid")),
            (discover, foreign_pid),
            (cast, (sync, theirs, [1])),
            (cast, (sync, theirs, [(1, [foreign_pid])])),
            (cast, (sync, theirs, ImproperList([(1, [theirs])], 2))),
            (cast, (sync, scope.pid, [])),
            (join, theirs, 1, Atom("nobody")),
            (join, theirs, 1, scope.pid),
            (leave, theirs, theirs, 1),
            (leave, theirs, [5], [1]),
        ]
        for message in sent:
            await b.send(("pg", A), message)
            await b.send(scope.pid, message)
            await a.send(scope.pid, message)
        assert await settled_members(a, 1) == [there.pid]
        assert caplog.text.count("invalid data") == 3 * len(sent)
        assert a.nodes.value == {B}


async def test_unknown_scopes_and_groups_are_ignored(a, b, caplog):
    async with b.open_mailbox() as there:
        await a.group_members("pg", 1)
        await b.send(("pg", A), pg.join(there.pid, 1, there.pid))
        await b.send(("pg", A), pg.leave(there.pid, there.pid, [1]))
        assert await settled_members(a, 1) == []
        there.join_group("pg", 2)
        await wait_all_tasks_blocked()
        scope = b._runtime.groups.scope("pg").pid
        await b.send(("pg", A), pg.leave(scope, there.pid, [1, 1]))
        for joining in ([], [there.pid] * 2):  # OTP may send a list of pids.
            await b.send(("pg", A), (Atom("join"), scope, 3, joining))
            assert await settled_members(a, 3) == joining
        await b.send(("pg", A), (Atom("leave"), scope, [there.pid] * 2, [3]))
        assert await settled_members(a, 2) == [there.pid]
        assert await settled_members(a, 3) == []
        assert "invalid data" not in caplog.text


async def test_restarted_scope_replaces_old_one(a, b):
    async with b.open_mailbox() as old, b.open_mailbox() as new:
        await a.group_members("pg", 1)
        for scope in (old, new):
            await b.send(("pg", A), pg.sync(scope.pid, [(1, [scope.pid])]))
            message = await scope.receive()
            assert message[0] == Atom("$gen_cast"), "the scope must receive our members"
        assert await settled_members(a, 1) == [new.pid]
        await b.send(("pg", A), pg.join(old.pid, 1, old.pid))
        assert await settled_members(a, 1) == [new.pid]
        await b.send(("pg", A), (Atom("discover"), new.pid, 2))  # Future versions may add fields.
        assert (await new.receive())[0] == Atom("$gen_cast")
        b._runtime.processes.close(new._inbox)
        assert await settled_members(a, 1) == []


@pytest.mark.parametrize("too_large", [False, True])
async def test_new_scope_receives_members_first(a, b, too_large, monkeypatch, caplog):
    """OTP's scope crashes when a leave names a group that it does not know."""
    async with a.open_mailbox() as here, b.open_mailbox() as fake:
        here.join_group("pg", 1)
        scope = a._runtime.groups.scope("pg").pid
        await wait_all_tasks_blocked()
        with monkeypatch.context() as patched:
            if too_large:
                patched.setattr(pg, "sync", Mock(side_effect=EncodeError("too large")))
            await b.send(("pg", A), pg.discover(fake.pid))
            await wait_all_tasks_blocked()
        here.join_group("pg", 2)
        here.leave_group("pg", 1)
        await wait_all_tasks_blocked()
        received = [await fake.receive() for _ in range(len(fake))]
        members = pg.sync(scope, [(1, [here.pid])])
        updates = [pg.join(scope, 2, here.pid), pg.leave(scope, here.pid, [1])]
        discover = pg.discover(scope)
        assert received == ([discover] if too_large else [members, discover, *updates])
        assert ("could not send the members" in caplog.text) == too_large
        assert a.nodes.value == {B}


async def test_memberships_are_limited_per_peer(a, b, monkeypatch, caplog):
    monkeypatch.setattr(pg, "MAX_MEMBERSHIPS", 10)
    async with b.open_mailbox() as there, a.open_mailbox() as here:
        await a.group_members("pg", 1)
        for number in range(10):
            there.join_group("pg", number)
        with pytest.raises(ConfigurationError, match="limit on memberships"):
            there.join_group("pg", 10)
        await wait_all_tasks_blocked()
        scope = b._runtime.groups.scope("pg").pid
        await b.send(("pg", A), (Atom("join"), scope, 1, [there.pid] * 5))
        assert await settled_members(a, 1) == [there.pid]
        assert "too many" in caplog.text
        here.join_group("pg", 1)
        assert len(await settled_members(a, 1)) == 2, "the limit applies per node"
        await b.send(("pg", A), pg.sync(scope, [(1, [there.pid] * 20), (2, [there.pid])]))
        assert len(await settled_members(a, 1)) == 11
        assert len(await settled_members(a, 2)) == 0


def test_group_name_bytes_are_limited(monkeypatch):
    monkeypatch.setattr(pg, "MAX_NAME_BYTES", 100)
    pid = Pid(Atom(A), 1, 0, 1)
    table = pg.MembershipTable()
    for step, name, succeeds in (
        (table.join, b"x" * 99, True),
        (table.join, b"x" * 99, True),
        (table.join, b"yy", False),
        (table.leave, b"x" * 99, True),
        (table.leave, b"x" * 99, True),
        (table.join, b"yy", True),
    ):
        assert bool(step(name, pid)) == succeeds


async def test_exit_removes_many_large_memberships(a, b):
    large = "x" * 20_000
    await b.group_members("pg", 1)
    async with open_boxes(a, 300) as boxes:
        for box in boxes:
            box.join_group("pg", 1)
        for number in range(5):
            for _ in range(2):
                boxes[0].join_group("pg", (number, large))
        assert set(await settled_members(b, 1)) == {box.pid for box in boxes}
        assert len(await settled_members(b, (4, large))) == 2
    for group in (1, *((number, large) for number in range(5))):
        assert await settled_members(b, group) == []


def test_leave_batches_are_limited_in_size():
    keys = [bytes([number]) * (pg.MAX_BATCH_BYTES // 2) for number in range(5)]
    assert list(pg.batches(keys)) == [keys[:2], keys[2:4], keys[4:]]
    assert list(pg.batches([])) == []
