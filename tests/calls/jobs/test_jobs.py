"""Single jobs: results, errors, retries, cancellation, lost workers and drains."""

import signal
from contextlib import suppress
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import ConfigurationError, ProcessDown, ProcessExit, RemoteError, open_node
from barnacle_trio._base.errors import NodeCrashed
from barnacle_trio._calls.jobs.dispatcher import LOST_BACKOFF
from barnacle_trio._status.render import render_text
from barnacle_trio.etf import Atom, DecodeError, EncodeError
from barnacle_trio.metrics import prometheus_text
from barnacle_trio.testing import open_memory_nodes
from tests.calls.jobs.workers import (
    BOSS,
    BUSY,
    ERROR,
    ONE,
    counts,
    echo,
    open_shared_worker,
    open_workers,
    results,
    sleep,
)
from tests.support import tls_lab
from tests.support.beam import COOKIE, unique
from tests.support.process import until


async def square(_node, number):
    await trio.sleep(1)
    if number == 13:
        raise ZeroDivisionError
    return number * number


async def test_result_or_exception_comes_back(autojump_clock):
    async with open_workers(square) as (boss, _):
        assert await boss.run_job("work", 12) == 144
        with pytest.raises(RemoteError, match=r"ZeroDivisionError.*at (one|two)@h"):
            await boss.run_job("work", 13)


async def test_status_and_metrics_count_jobs(autojump_clock):
    async with open_shared_worker(square) as (boss, _, worker, _, _):
        async with trio.open_nursery() as nursery:
            for number in range(3):
                nursery.start_soon(boss.run_job, "work", number)
            await trio.sleep(0.5)
            assert counts(boss) == {"submitted": 1, "waiting": 2}
            assert counts(worker) == {"running": 1}

        with pytest.raises(RemoteError):
            await boss.run_job("work", 13)

        assert counts(boss) == {}
        assert counts(worker) == {"done": 3, "failed": 1}
        assert "3 done, 1 failed" in render_text(worker.status().as_json())
        assert 'name="work",result="done"} 3\n' in prometheus_text(worker)
        assert 'name="work",result="failed"} 1\n' in prometheus_text(worker)


async def test_all_slots_are_used(autojump_clock):
    async with open_workers(sleep, max_concurrent=2) as (boss, _):
        started_at = trio.current_time()
        await results(boss, [1] * 20)
        assert trio.current_time() - started_at == 5


@pytest.mark.parametrize("options", [{"max_concurrent": 0}, {"batch": 0}])
async def test_invalid_options_are_refused(single_node, options):
    with pytest.raises(ConfigurationError, match=next(iter(options))):
        await single_node.serve_jobs("work", abs, **options)


async def test_invalid_job_options_are_refused(single_node):
    with pytest.raises(ConfigurationError, match="needs a function"):
        await single_node.serve_jobs("work", 1)
    with pytest.raises(ConfigurationError, match="retries"):
        await single_node.run_job("work", 1, retries=-1)
    with pytest.raises(ConfigurationError, match="timeout"):
        await single_node.run_job("work", 1, timeout=0)


async def test_reasons_match_those_of_calls(autojump_clock, nursery):
    async def answer(_node, request):
        await trio.sleep(1)
        match request:
            case 1:
                raise RemoteError("error", Atom("too_many"))
            case 2:
                return object()
        return request

    async with open_workers(answer) as (boss, (one, _)):
        serve = partial(one.serve_process, "server", partial(answer, one), reply_errors=True)
        pid = await nursery.start(serve)

        for number, reason in ((1, "too_many"), (2, "EncodeError")):
            with pytest.raises(RemoteError, match=reason) as caught:
                await boss.run_job("work", number)
            assert await boss.call(pid, number) == (ERROR, caught.value.reason)

        assert await boss.call(pid, 3) == await boss.run_job("work", 3) == 3


async def test_special_errors_run_once(autojump_clock):
    """Elsewhere, these errors end a process or mean a refusal."""
    runs = []

    async def work(node, number):
        runs.append(number)
        match number:
            case 0:
                raise ProcessExit(Atom("oops"))
            case 1:
                raise ProcessExit(Atom("busy"))
            case 2:
                raise RemoteError("error", Atom("busy"))
            case 3:
                await node.call(("nobody", node.name), 1)
            case 4:
                async with node.open_mailbox() as one, node.open_mailbox() as other:
                    one.link(other.pid)
                    one._processes.close(other._inbox, Atom("linked"))
                    await one.receive()
            case 5:
                raise RemoteError("error", object())
            case 6:
                raise trio.ClosedResourceError
        return BUSY

    reasons = ("oops", "busy", "busy", "noproc", "linked", "EncodeError", "ClosedResourceError")
    async with open_workers(work) as (boss, _):
        for number, reason in enumerate(reasons):
            with pytest.raises(RemoteError, match=reason), trio.fail_after(1):
                await boss.run_job("work", number)

        assert await boss.run_job("work", 7) == BUSY
        assert await boss.call(("work", ONE), 2) == (ERROR, BUSY)

    assert runs == [*range(8), 2]


async def test_each_kind_of_failure_is_logged_once(autojump_clock, caplog):
    async with open_shared_worker(square) as (boss, *_):
        for _ in range(2):
            with suppress(RemoteError):
                await boss.run_job("work", 13)

    assert caplog.text.count("a job failed") == 1
    assert "in square" in caplog.text


async def test_argument_is_encoded_immediately(autojump_clock):
    async def work(_node, argument):
        await trio.sleep(1)
        return argument

    async def change(argument):
        await trio.sleep(0.5)
        argument.clear()

    async with open_shared_worker(work) as (boss, _, _, _, nursery):
        nursery.start_soon(boss.run_job, "work", None)
        await trio.sleep(0.1)

        argument = [1.5]
        nursery.start_soon(change, argument)
        assert await boss.run_job("work", argument) == [1.5]

        with pytest.raises(EncodeError):
            await boss.run_job("work", object())


async def test_lost_job_runs_elsewhere(autojump_clock):
    attempts = []

    async def work(node, job):
        attempts.append((node.name, job))
        if len(attempts) == 1:
            await trio.sleep_forever()
        return job

    async with open_workers(work) as (boss, _), trio.open_nursery() as nursery:
        nursery.start_soon(boss.run_job, "work", 7)
        await until(lambda: attempts)
        await boss.disconnect(attempts[0][0])

    assert [job for _, job in attempts] == [7, 7]
    assert attempts[0][0] != attempts[1][0]


async def test_tenth_loss_fails_the_job(autojump_clock):
    started_at = []

    async def work(node, _job):
        started_at.append(trio.current_time())
        node._runtime.peers.get(BOSS).close("lost")
        await trio.sleep_forever()

    async def reconnect():
        while True:
            await boss.connect(ONE)
            await trio.sleep(0.5)

    async with open_shared_worker(work) as (boss, _, _, _, nursery):
        nursery.start_soon(reconnect)
        with pytest.raises(ProcessDown, match="noconnection"):
            await boss.run_job("work", None)

    assert len(started_at) == 10
    assert started_at[-1] - started_at[0] >= 9 * LOST_BACKOFF


@pytest.mark.parametrize("retries", [0, 1, 3])
async def test_retries_are_counted_exactly(autojump_clock, retries):
    nodes = []

    async def work(node, _job):
        nodes.append(node.name)
        raise ValueError("not today")

    async with open_workers(work) as (boss, _):
        with pytest.raises(RemoteError, match="not today"):
            await boss.run_job("work", None, retries=retries)

    assert len(nodes) == retries + 1
    assert all(nodes[index] != nodes[index + 1] for index in range(retries))


async def test_retry_does_not_wait_for_busy_worker(autojump_clock):
    attempts = []

    async def work(_node, seconds):
        await trio.sleep(seconds)
        attempts.append(seconds)
        if len(attempts) == 1:
            raise ValueError

    async with open_workers(work) as (boss, _), trio.open_nursery() as nursery:
        nursery.start_soon(boss.run_job, "work", 100)
        await trio.sleep(1)
        with trio.fail_after(0.1):
            await boss.run_job("work", 0, retries=1)


async def test_timeout_cancels_the_attempt(autojump_clock):
    async with open_shared_worker(sleep) as (boss, _, worker, _, _):
        started_at = trio.current_time()
        with pytest.raises(TimeoutError, match="one@h did not finish the job in 2 s") as caught:
            await boss.run_job("work", 5, timeout=2, retries=1)

        assert isinstance(caught.value, trio.TooSlowError)
        assert trio.current_time() - started_at == 4
        await trio.sleep(0.1)
        assert counts(worker) == {"failed": 2}


async def test_timeout_excludes_waiting(autojump_clock):
    async with open_shared_worker(sleep) as (boss, *_):
        assert await results(boss, [1.5] * 3, timeout=2) == [1.5] * 3


async def test_job_names_its_last_node(autojump_clock):
    nodes = []

    async def work(node, _job):
        nodes.append(node.name)
        if len(nodes) == 1:
            raise ValueError
        return 1

    async with open_workers(work) as (boss, _), boss.run_jobs("work", [0], retries=1) as done:
        job = await done.receive()

    assert (job.result, job.node) == (1, nodes[1])


@pytest.mark.parametrize("how", ["cancel", "disconnect"])
async def test_losing_the_caller_cancels_job(autojump_clock, how):
    async with open_shared_worker(sleep) as (boss, _, worker, _, _):
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(boss.run_job, "work", 100)
            await trio.sleep(1)

            if how == "disconnect":
                await boss.disconnect(ONE)
                await trio.sleep(1)
                assert counts(worker) == {"failed": 1}
            nursery.cancel_scope.cancel()

        await trio.sleep(1)
        assert counts(worker) == {"failed": 1}
        assert counts(boss) == {}


async def test_cancellation_in_the_same_read(autojump_clock, network):
    async with (
        network.open_node(BOSS) as boss,
        network.open_node(ONE) as worker,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(worker.serve_jobs, "work", partial(sleep, worker))
        await boss.connect(ONE)
        await boss.run_job("work", 0)

        network.cut(BOSS, ONE)
        with trio.move_on_after(0.1):
            await boss.run_job("work", 100)
        with trio.move_on_after(0.1):
            await boss.call(("work", ONE), 100)
        await trio.sleep(0.1)
        network.heal(BOSS, ONE)

        with trio.fail_after(1):
            await boss.run_job("work", 0)
        assert counts(worker) == {"done": 2}
        nursery.cancel_scope.cancel()


async def test_failing_cleanup_spares_other_jobs(autojump_clock):
    async def fail_in_cleanup():
        try:
            await trio.sleep_forever()
        finally:
            raise OSError("the file is gone")

    async def work(_node, seconds):
        if seconds:
            await trio.sleep(seconds)
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail_in_cleanup)
            nursery.start_soon(trio.sleep_forever)

    async with open_shared_worker(work, max_concurrent=2) as (boss, _, worker, _, _):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(boss.run_job, "work", 1)
            with trio.move_on_after(0.3):
                await boss.run_job("work", 0)

        assert counts(worker) == {"done": 1, "failed": 1}


async def test_stopping_waits_for_running_jobs(autojump_clock, single_node, nursery):
    events = []

    async def work(_argument):
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(1)
            events.append("cleaned up")

    async def submit():
        events.append(await single_node.run_job("work", -2))

    async def absolute(number):
        return abs(number)

    nursery.start_soon(submit)
    with trio.move_on_after(5):
        await single_node.serve_jobs("work", work)
    assert events == ["cleaned up"]

    await nursery.start(single_node.serve_jobs, "work", absolute)
    await until(lambda: events == ["cleaned up", 2])


async def test_draining_worker_takes_no_new_jobs(autojump_clock):
    async def work(node, seconds):
        await trio.sleep(seconds)
        return node.name

    async with open_workers(work, max_concurrent=2) as (boss, (one, two)):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(boss.call, ("work", ONE), 3)
            await trio.sleep(1)
            nursery.start_soon(one.drain, 10)
            await trio.sleep(0.1)

            assert await boss.call(("work", ONE), 0) == BUSY
            assert await results(boss, [0.1] * 10) == [two.name.encode()] * 10
            assert await one.run_job("work", 0) == one.name.encode()

        assert counts(one) == {"done": 2}


async def test_drain_retries_job_that_lost_lock(autojump_clock):
    async def work(node, _job):
        async with node.lock("it"):
            await trio.sleep(5)
        return node.name

    async def drain_lock_holder():
        await trio.sleep(0.5)
        drained.extend(node for node in workers if counts(node))
        await drained[0].drain(4)

    drained = []
    async with open_workers(work) as (boss, workers), trio.open_nursery() as nursery:
        nursery.start_soon(drain_lock_holder)
        assert await boss.run_job("work", None) != drained[0].name.encode()


async def test_waiting_job_sees_node_crash(autojump_clock):
    async def wait(node):
        with pytest.raises(trio.ClosedResourceError):
            await node.run_job("work", 1)

    async with trio.open_nursery() as nursery:
        with suppress(NodeCrashed):
            async with open_memory_nodes(BOSS) as (boss,):
                nursery.start_soon(wait, boss)
                await trio.sleep(1)
                boss._runtime.nursery.start_soon(trio.sleep, "a bug")
                await trio.sleep_forever()


async def test_unserved_name_is_logged(autojump_clock, caplog):
    async with open_workers(echo) as (boss, _):
        with trio.move_on_after(2):
            await boss.run_job("wrok", 1)
        await results(boss, range(3))
        assert "no connected node" not in caplog.text

        with trio.move_on_after(60):
            await boss.run_job("wrok", 1)

    [message] = [line for line in caplog.messages if "no connected node" in line]
    assert "'wrok'" in message
    assert "(served: 'work')" in message


async def test_oversized_terms_fail_only_their_job(mapper, nursery):
    async def work(job):
        size, _padding = job
        await trio.sleep(0.01)
        return bytes(size)

    async with (
        open_node(unique("small"), cookie=COOKIE, max_message=1000) as small,
        open_node(unique("large"), cookie=COOKIE) as large,
    ):
        await small.connect(large.name)
        await nursery.start(small.serve_jobs, "at_small", work)
        await nursery.start(large.serve_jobs, "at_large", work)

        with pytest.raises(ProcessDown, match="system_limit"):
            await large.run_job("at_small", (1, bytes(100_000)))
        with pytest.raises(DecodeError, match="max_message"):
            await small.run_job("at_large", (100_000, None))

        assert await large.run_job("at_small", (1, bytes(60_000))) == b"\0"
        assert await small.run_job("at_large", (60_000, None)) == bytes(60_000)


async def test_large_jobs_over_tls(mapper, nursery, tmp_path):
    tls = tls_lab.Lab(tmp_path).options()

    async with (
        open_node(unique("boss"), cookie=COOKIE, tls=tls) as boss,
        open_node(unique("worker"), cookie=COOKIE, tls=tls) as worker,
    ):
        await boss.connect(worker.name)
        await nursery.start(partial(worker.serve_jobs, "work", bytes.upper, max_concurrent=8))

        arguments = [bytes([number]) * 2_000_000 for number in range(16)]
        assert sorted(await results(boss, arguments)) == arguments


def test_ctrl_c_raises_no_group():
    async def interrupt_when_idle():
        await wait_all_tasks_blocked()
        signal.raise_signal(signal.SIGINT)

    async def serve():
        async with open_memory_nodes(ONE) as (node,):
            trio.lowlevel.spawn_system_task(interrupt_when_idle)
            await node.serve_jobs("work", abs)

    with pytest.raises(KeyboardInterrupt):
        trio.run(serve)


async def test_waiting_for_a_node_and_a_process(autojump_clock, nursery):
    async def describe(request):
        return ascii(request)

    async def come_late():
        await trio.sleep(5)
        await boss.connect(ONE)
        await trio.sleep(5)
        await one.serve_process("desk", describe)

    async with open_memory_nodes(BOSS, ONE) as (boss, one):
        nursery.start_soon(come_late)

        await boss.wait_for_node(ONE)
        assert trio.current_time() == pytest.approx(5, abs=0.5)
        await boss.wait_for_process(("desk", ONE))
        assert trio.current_time() == pytest.approx(10.5, abs=1)


async def test_slots_do_not_use_up_the_memberships_of_a_node(autojump_clock, monkeypatch):
    monkeypatch.setattr("barnacle_trio._beam.protocol.pg.MAX_MEMBERSHIPS", 200)
    monkeypatch.setattr("barnacle_trio._calls.jobs.worker.MAX_SLOT_MEMBERSHIPS", 100)

    async with open_shared_worker(sleep, max_concurrent=10) as (boss, _, node, _, nursery):
        assert len(await boss.group_members("pg", Atom("work"))) == 10
        for number in range(40):
            serve = partial(node.serve_jobs, max_concurrent=100)
            await nursery.start(serve, f"work{number}", partial(sleep, node))

        with trio.fail_after(1.5):  # All slots are used, although the worker has joined only once.
            async with trio.open_nursery() as jobs:
                for _ in range(100):
                    jobs.start_soon(boss.run_job, "work39", 1)
