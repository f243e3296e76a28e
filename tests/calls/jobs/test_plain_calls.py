"""Plain ``gen_server`` calls: to the library's workers, and from its submitters."""

import itertools
from contextlib import suppress
from functools import partial

import pytest
import trio

from barnacle_trio import ProcessDown, ProcessExit, RemoteError
from barnacle_trio._calls.jobs import scheduler
from barnacle_trio._calls.jobs.dispatcher import BUSY_BACKOFF, LOST_BACKOFF
from barnacle_trio._node.open import MAX_MESSAGE
from barnacle_trio._node.setup import message_limits
from barnacle_trio.etf import Atom, ImproperList
from barnacle_trio.testing import open_memory_nodes
from tests.calls.jobs.workers import (
    BOSS,
    BUSY,
    OK,
    ONE,
    counts,
    open_shared_worker,
    open_workers,
    results,
    sleep,
)
from tests.support.beam_modules import load_module

GEN_CALL = Atom("$gen_call")


async def test_name_waits_and_pid_refuses(autojump_clock):
    async with open_shared_worker(sleep) as (boss, other, _, pid, nursery):
        assert await boss.call(pid, 0) == (OK, 0)
        nursery.start_soon(other.run_job, "work", 10)
        await trio.sleep(1)

        started_at = trio.current_time()
        assert await boss.call(pid, 0) == BUSY
        assert trio.current_time() == started_at
        assert await boss.call(("work", ONE), 0) == (OK, 0)


@pytest.mark.parametrize(("seconds", "reply"), [(0.05, (OK, 0)), (0.2, BUSY)])
async def test_pid_call_waits_briefly(autojump_clock, seconds, reply):
    async with open_shared_worker(sleep) as (boss, other, _, pid, nursery):
        nursery.start_soon(other.run_job, "work", seconds)
        await trio.sleep(0.01)
        assert await boss.call(pid, 0) == reply


async def test_polling_caller_gets_a_turn(autojump_clock):
    async with (
        open_shared_worker(sleep) as (boss, other, _, pid, _),
        other.run_jobs("work", itertools.repeat(1)),
    ):
        await trio.sleep(0.5)
        with trio.fail_after(3):
            while await boss.call(pid, 0) == BUSY:  # noqa: ASYNC110 - it polls
                await trio.sleep(0.02)


@pytest.mark.parametrize("limit", [("MAX_QUEUED_REQUESTS", 2), ("MAX_QUEUED_BYTES", 2000)])
async def test_waiting_calls_are_bounded(autojump_clock, monkeypatch, limit):
    replies = []

    async def work(_node, _padding):
        await trio.sleep(1)

    async def call():
        replies.append(await boss.call(("work", ONE), bytes(1000)))

    monkeypatch.setattr(scheduler, *limit)
    async with open_shared_worker(work) as (boss, *_):
        for _ in range(2):
            async with trio.open_nursery() as nursery:
                for _ in range(4):
                    nursery.start_soon(call)
                    await trio.sleep(0.1)

    assert replies == [BUSY, (OK, None), (OK, None), (OK, None)] * 2


async def test_cancelling_call_cancels_job(autojump_clock):
    async with open_shared_worker(sleep) as (boss, _, worker, _, _):
        with trio.move_on_after(1):
            await boss.call(("work", ONE), 100)
        await trio.sleep(1)
        assert counts(worker) == {"failed": 1}


async def test_drain_refuses_waiting_calls(autojump_clock):
    async with open_shared_worker(sleep) as (boss, other, worker, _, nursery):

        async def drain_soon():
            await trio.sleep(0.5)
            await worker.drain()

        nursery.start_soon(other.run_job, "work", 2)
        nursery.start_soon(drain_soon)
        await trio.sleep(0.1)
        assert await boss.call(("work", ONE), 0) == BUSY


async def test_any_tag_is_answered(autojump_clock):
    """The tags of Erlang's request collections have a label, and can share a reference."""
    async with open_workers(sleep, max_concurrent=9) as (boss, _), boss.open_mailbox() as box:
        alias = ImproperList((Atom("alias"),), box.monitor(("work", ONE)))
        tags = [[], {}, ImproperList((alias,), {}), *[ImproperList((alias,), Atom("label"))] * 2]
        for tag in tags:
            await boss.send(("work", ONE), (GEN_CALL, (box.pid, tag), 1))

        assert await boss.call(("work", ONE), 2) == (OK, 2)
        assert sorted([await box.receive() for _ in range(2)], key=repr) == [
            ([], (OK, 1)),
            ({}, (OK, 1)),
        ]


async def test_local_call_fails_if_its_reply_is_too_large(autojump_clock):
    async def work(_node, _argument):
        return [0] * message_limits(MAX_MESSAGE).max_elements

    async with open_shared_worker(work) as (_, _, worker, _, _):
        with pytest.raises(ProcessDown, match="system_limit"), trio.fail_after(1):
            await worker.call(("work", ONE), None)


async def test_sys_requests_are_answered(autojump_clock):
    async def request(message):
        await boss.send(pid, (Atom("system"), (box.pid, 1), message))
        with trio.fail_after(1):
            _tag, reply = await box.receive()
        return reply

    async with open_shared_worker(sleep) as (boss, _, _, pid, _), boss.open_mailbox() as box:
        assert await request(Atom("get_state")) == (OK, {Atom("calls"): 0, Atom("waiting"): 0})
        assert await request(7) == (Atom("error"), (Atom("unknown_system_msg"), 7))

        assert await request((Atom("terminate"), Atom("normal"))) == OK
        with pytest.raises(ProcessDown, match="noproc"):
            await boss.call(pid, 0)


class PlainWorker:
    """A gen_server in the group "work", as an Elixir program would write it."""

    def __init__(self, answer):
        self.answer = answer
        self.called_at = []

    async def started(self, process):
        self.process = process
        process.join_group("pg", Atom("work"))

    async def call(self, request, _sender):
        self.called_at.append(trio.current_time())
        return await self.answer(request)

    async def start(self, nursery, node):
        await nursery.start(partial(node.serve_process, None, self, max_concurrent=100))


async def test_busy_plain_worker_is_polled(autojump_clock, single_node, nursery):
    async def answer(request):
        return BUSY if len(worker.called_at) <= 20 else (OK, request)

    worker = PlainWorker(answer)
    await worker.start(nursery, single_node)

    assert await single_node.run_job("work", 5) == 5
    assert 20 * BUSY_BACKOFF <= worker.called_at[-1] - worker.called_at[0] <= 40 * BUSY_BACKOFF


async def test_lost_plain_worker_is_left_alone(autojump_clock, nursery):
    async def answer(_request):
        worker_node._runtime.peers.get(BOSS).close("lost")
        await trio.sleep_forever()

    async def reconnect():
        while True:
            await boss.connect(ONE)
            await trio.sleep(0.1)

    worker = PlainWorker(answer)
    async with open_memory_nodes(BOSS, ONE) as (boss, worker_node), trio.open_nursery() as tasks:
        await worker.start(tasks, worker_node)
        tasks.start_soon(reconnect)
        with pytest.raises(ProcessDown, match="noconnection"):
            await boss.run_job("work", 5)
        tasks.cancel_scope.cancel()

    assert len(worker.called_at) == 10
    assert worker.called_at[-1] - worker.called_at[0] >= 9 * LOST_BACKOFF


async def test_plain_worker_replies(autojump_clock, single_node, nursery):
    async def answer(request):
        if request is None:
            await trio.sleep_forever()
        return request

    await PlainWorker(answer).start(nursery, single_node)

    with pytest.raises(RemoteError, match="bad_return_value"):
        await single_node.run_job("work", 5)
    with pytest.raises(RemoteError, match="oops"):
        await single_node.run_job("work", (Atom("error"), Atom("oops")))
    with pytest.raises(TimeoutError):
        await single_node.run_job("work", None, timeout=1)

    await trio.sleep(1)
    assert not single_node._runtime.processes.calls


async def test_worker_that_left_gets_no_more_jobs(autojump_clock, single_node, nursery):
    async def answer(request):
        worker.process.leave_group("pg", Atom("work"))
        await trio.sleep(1)
        return OK, request

    worker = PlainWorker(answer)
    await worker.start(nursery, single_node)

    assert await single_node.run_job("work", 1) == 1
    with trio.move_on_after(10):
        await single_node.run_job("work", 2)
    assert len(worker.called_at) == 1


async def test_plain_and_queued_workers_share_jobs(autojump_clock):
    async def answer(seconds):
        await trio.sleep(seconds)
        return OK, seconds

    plain = PlainWorker(answer)
    async with open_shared_worker(sleep) as (boss, _, worker, _, nursery):
        await plain.start(nursery, boss)
        assert await results(boss, [1] * 20) == [1] * 20
        assert 9 <= counts(worker)["done"] <= 11


async def test_worker_restarts_after_exit_signal(autojump_clock, caplog):
    async def kill_soon():
        await trio.sleep(1)
        with suppress(ProcessExit):
            async with other.open_mailbox() as box:
                box.link(pid)
                raise ProcessExit(Atom("oops"))

    async with open_shared_worker(sleep) as (boss, other, worker, pid, nursery):
        nursery.start_soon(kill_soon)
        assert await boss.run_job("work", 2) == 2
        assert counts(worker) == {"done": 1, "failed": 1}

    assert "received an exit signal" in caplog.text


ADDER = """
-module(adder).
-export([start/0, init/1, handle_call/3, handle_cast/2]).
start() -> pg:start(pg), {ok, P} = gen_server:start(adder, [], []), ok = pg:join(add, P).
init([]) -> {ok, 0}.
handle_call({A, B}, _From, S) -> {reply, {ok, A + B}, S};
handle_call(_, _From, S) -> {reply, {error, badarg}, S}.
handle_cast(_, S) -> {noreply, S}.
"""


async def test_beam_gen_server_runs_jobs(node, beam):
    await node.connect(beam.name)
    await load_module(beam, ADDER)
    assert await beam.eval("adder:start()") == "ok"

    assert await node.run_job("add", (1, 2)) == 3
    with pytest.raises(RemoteError, match="badarg"):
        await node.run_job("add", 1)


async def test_beam_calls_a_busy_worker(node, beam, nursery):
    async def work(number):
        if number == 1:
            await gate.receive()
        return number

    await node.connect(beam.name)
    await nursery.start(node.serve_jobs, "work", work)
    name = f"{{work, '{node.name}'}}"

    calls = f"""begin
        {{status, Pid, _, _}} = sys:get_status({name}),
        First = gen_server:send_request({name}, 1),
        ByPid = gen_server:call(Pid, 0),
        ByName = gen_server:send_request({name}, 0),
        {{status, Pid, _, [_, _, _, _, [{{data, [{{_, State}}]}}]]}} = sys:get_status({name}),
        #{{calls := 1, waiting := 1}} = State,
        {{gate, '{node.name}'}} ! open,
        {{reply, Reply}} = gen_server:wait_response(ByName, infinity),
        {{ByPid, Reply, gen_server:wait_response(First, 0)}}
    end"""
    async with node.open_mailbox("gate") as gate:
        assert await beam.eval(calls) == "{{error,busy},{ok,0},{reply,{ok,1}}}"
