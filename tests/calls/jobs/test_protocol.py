"""The job protocol, spoken by hand as docs/internals/protocol.md describes it."""

import sys
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio

from barnacle_trio import ProcessExit
from barnacle_trio._calls.jobs import sessions
from barnacle_trio._calls.jobs.scheduler import GRANT_TIMEOUT
from barnacle_trio.etf import Atom, decode, encode
from tests.calls.jobs.workers import OK, counts, open_shared_worker, sleep
from tests.support.beam import COOKIE, unique
from tests.support.process import run_program, until

ENVELOPE = Atom("$barnacle_jobs")


class Peer:
    """One side of a session."""

    def __init__(self, node, mailbox, pid):
        self.node = node
        self.mailbox = mailbox
        self.pid = pid

    async def send(self, tag, *fields):
        await self.node.send(self.pid, (ENVELOPE, 1, self.mailbox.pid, (Atom(tag), *fields)))

    async def receive(self, expected_tag):
        with trio.fail_after(60):
            envelope, version, self.pid, (tag, *fields) = await self.mailbox.receive()
        assert (envelope, version, tag) == (ENVELOPE, 1, Atom(expected_tag))
        return fields

    async def get_grant(self):
        await self.send("reserve", 1)
        number, *_limits = await self.receive("grant")
        return number


@asynccontextmanager
async def open_session(node, pid):
    async with node.open_mailbox() as mailbox:
        peer = Peer(node, mailbox, pid)
        await peer.send("open", {Atom("future_option"): 1})
        yield peer


def job(number, argument):
    return number, encode(argument), {Atom("future_key"): 1}


async def test_reserve_grant_run_results(autojump_clock):
    async with open_shared_worker(sleep) as (boss, _, _, pid, _), open_session(boss, pid) as peer:
        assert await boss.group_members("pg", (Atom("barnacle_jobs"), 1, Atom("work"))) == [pid]

        await peer.send("run", await peer.get_grant(), [job(7, 1)], 0)
        assert await peer.receive("results") == [[(7, OK, encode(1), {})], 1]


async def test_jobs_without_a_valid_grant_return(autojump_clock):
    async with open_shared_worker(sleep) as (boss, _, _, pid, _), open_session(boss, pid) as peer:
        await peer.send("run", 999, [job(1, 0)], 0)
        assert await peer.receive("returned") == [[1]]

        await peer.send("run", await peer.get_grant(), [job(2, 0), job(3, 0)], 0)
        assert await peer.receive("returned") == [[2, 3]]

        await peer.send("run", None, [job(4, 1), job(5, 1)], 0)
        assert await peer.receive("returned") == [[5]]


async def test_frozen_node_holds_a_slot_once(autojump_clock):
    async with open_shared_worker(sleep) as (boss, other, _, pid, nursery):

        async def reserve_and_freeze():
            async with open_session(other, pid) as peer:
                await peer.send("reserve", 100)
                await trio.sleep_forever()

        for _ in range(50):
            nursery.start_soon(reserve_and_freeze)
        await trio.sleep(0.01)

        with trio.fail_after(GRANT_TIMEOUT + 1):
            for _ in range(10):
                await boss.run_job("work", 0.1)


async def test_late_job_is_still_run(autojump_clock):
    async with (
        open_shared_worker(sleep) as (boss, other, _, pid, nursery),
        open_session(boss, pid) as peer,
    ):
        grant = await peer.get_grant()
        nursery.start_soon(other.run_job, "work", 10)
        await trio.sleep(5)

        await peer.send("run", grant, [job(1, 0)], 1)
        await peer.receive("results")
        await peer.receive("grant")


async def test_dead_submitter_frees_its_slot(autojump_clock):
    async with open_shared_worker(sleep) as (boss, other, _, pid, _):
        async with open_session(other, pid) as peer:
            await peer.get_grant()
            await peer.send("reserve", 5)

        with trio.fail_after(GRANT_TIMEOUT / 2):
            await boss.run_job("work", 0)


async def test_reopening_cancels_earlier_jobs(autojump_clock):
    async with open_shared_worker(sleep) as (boss, _, worker, pid, _):
        async with open_session(boss, pid) as peer:
            await peer.send("run", None, [job(1, 100)], 0)
            await trio.sleep(1)
            await peer.send("open", {})
            await peer.get_grant()

        assert counts(worker) == {"failed": 1}


async def test_sessions_are_bounded(autojump_clock, monkeypatch):
    monkeypatch.setattr(sessions, "MAX_SESSIONS", 1)
    async with open_shared_worker(sleep) as (boss, other, _, pid, _):
        async with open_session(other, pid), open_session(other, pid) as refused:
            assert await refused.receive("closed") == [Atom("system_limit")]
            with trio.move_on_after(1):
                await boss.run_job("work", 0)

        assert await boss.run_job("work", 0) == 0


async def test_worker_ignores_malformed_messages(autojump_clock):
    bodies = [
        ("run",),
        ("run", None, [1, (1, 2, 3), ([], b"", {})], 0),
        ("run", [], [], 0),
        ("reserve", -1),
        ("reserve", 1.5),
        ("cancel", []),
        ("cancel", 5),
        ("unknown", 1),
        ("open", {Atom("level"): [], Atom("max_bytes"): b"many"}),
    ]

    async with open_shared_worker(sleep) as (boss, _, _, pid, _), open_session(boss, pid) as peer:
        for body in bodies:
            await peer.send(*body)
        for message in (1, (ENVELOPE, 2, peer.mailbox.pid, (Atom("reserve"), 1)), (1, 2, 3, 4)):
            await boss.send(pid, message)

        await peer.send("run", None, [(1, b"not a term", {})], 0)
        [(number, status, reason, _)], _capacity = await peer.receive("results")
        assert (number, status, decode(reason)) == (1, Atom("lost"), Atom("system_limit"))
        assert await boss.run_job("work", 0) == 0

        await peer.send("reserve", 10**400)
        await peer.receive("grant")


async def test_submitter_ignores_malformed_events(autojump_clock, single_node):
    async def submit():
        assert await single_node.run_job("work", 1) == 2

    async with single_node.open_mailbox() as mailbox, trio.open_nursery() as nursery:
        mailbox.join_group("pg", (Atom("barnacle_jobs"), 1, Atom("work")))
        nursery.start_soon(submit)

        peer = Peer(single_node, mailbox, None)
        await peer.receive("open")
        _grant, [(number, _argument, _metadata)], _demand = await peer.receive("run")

        await peer.send("results", [1, ([], OK, b"", {}), (number + 1, OK, encode(0), {})], 1)
        await peer.send("returned", [[], number + 1])
        await peer.send("results", [(number,), (number + 1, Atom("lost"), encode(0), {})], 1)
        await peer.send("results", [(number + 1, OK, b"not a term", {})], 1)
        await peer.send("unknown")

        # A worker that has left its group still delivers the jobs that it has.
        mailbox.leave_group("pg", (Atom("barnacle_jobs"), 1, Atom("work")))
        await trio.sleep(1)
        await peer.send("results", [(number, OK, encode(2), {Atom("future_key"): 1})], 1)


async def test_submitter_ignores_oversized_grant_number(autojump_clock, single_node):
    """Together with a large argument, the number would make the answer exceed ``max_message``."""
    async with single_node.open_mailbox() as mailbox, trio.open_nursery() as nursery:
        mailbox.join_group("pg", (Atom("barnacle_jobs"), 1, Atom("work")))
        nursery.start_soon(single_node.run_job, "work", bytes(2000))

        peer = Peer(single_node, mailbox, None)
        await peer.receive("open")
        await peer.receive("reserve")
        for number in (2**10_000, 7):
            await peer.send("grant", number, 1, 10_000, 10_000)

        grant, _jobs, _demand = await peer.receive("run")
        assert grant == 7
        nursery.cancel_scope.cancel()


async def test_submitter_survives_exit_signal(autojump_clock, single_node):
    async def submit():
        assert await single_node.run_job("work", 1) == 2

    async with single_node.open_mailbox() as mailbox, trio.open_nursery() as nursery:
        mailbox.join_group("pg", (Atom("barnacle_jobs"), 1, Atom("work")))
        nursery.start_soon(submit)

        peer = Peer(single_node, mailbox, None)
        await peer.receive("open")
        await peer.receive("run")
        with suppress(ProcessExit):
            async with single_node.open_mailbox() as linked:
                linked.link(peer.pid)
                raise ProcessExit(Atom("oops"))

        await peer.receive("open")
        _grant, [(number, _argument, metadata)], _demand = await peer.receive("run")
        assert metadata == {Atom("alone"): True, Atom("repeated"): True}
        await peer.send("results", [(number, OK, encode(2), {})], 1)


STALLED_READER = """
import sys, trio
from barnacle_trio import open_node

async def main(name, cookie, worker):
    async with open_node(name, cookie=cookie) as node, trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(node.call, ("work", worker), 4_000_000)

trio.run(main, *sys.argv[1:])
"""


@pytest.mark.slow
async def test_stalled_reader_gets_no_more_turns(node, mapper, nursery):
    is_frozen = trio.Event()

    async def work(size):
        await is_frozen.wait()
        return bytes(size)

    pid = await nursery.start(node.serve_jobs, "work", work)

    async def waiting_calls():
        async with node.open_mailbox() as box:
            await node.send(pid, (Atom("system"), (box.pid, 1), Atom("get_state")))
            _tag, (_ok, state) = await box.receive()
        return state[Atom("waiting")]

    async def all_have_arrived():
        return await waiting_calls() == 49

    command = (sys.executable, "-c", STALLED_READER, unique("reader"), COOKIE, node.name)
    async with run_program(*command) as reader:
        await until(all_have_arrived)
        reader.freeze()
        is_frozen.set()

        for _ in range(50):
            assert await node.run_job("work", 1) == b"\0"
        assert await waiting_calls() > 30

        reader.thaw()
        assert (await reader.end(None)).code == 0


async def test_reservation_can_be_withdrawn(autojump_clock):
    async with open_shared_worker(sleep) as (boss, _, _, pid, _), open_session(boss, pid) as peer:
        await peer.send("run", None, [job(1, 1)], 5)
        await peer.send("reserve", 0)
        await peer.receive("results")

        await peer.send("run", None, [job(2, 0)], 0)
        await peer.receive("results")


async def test_stalled_node_recovers_by_answering(autojump_clock):
    async with open_shared_worker(sleep) as (boss, _, _, pid, _), open_session(boss, pid) as peer:
        grant = await peer.get_grant()
        await trio.sleep(2 * GRANT_TIMEOUT)

        await peer.send("run", grant, [], 1)
        with trio.fail_after(0.01):
            await peer.receive("grant")


async def test_batch_capacity_is_constant(autojump_clock):
    async def work(_node, numbers):
        return numbers

    async with (
        open_shared_worker(work, batch=4, max_concurrent=2) as (boss, _, _, pid, _),
        open_session(boss, pid) as peer,
    ):
        await peer.send("run", None, [job(1, 0)], 0)
        _results, capacity = await peer.receive("results")
        assert capacity == 8


async def test_stopped_worker_leaves_no_monitors(autojump_clock, single_node):
    monitors = single_node._runtime.processes.monitors
    before = len(monitors)

    async with trio.open_nursery() as nursery:
        await nursery.start(single_node.serve_jobs, "work", partial(sleep, single_node))
        await single_node.run_job("work", 0)
        nursery.cancel_scope.cancel()

    await trio.sleep(1)
    assert len(monitors) == before
