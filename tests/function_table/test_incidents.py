"""What ``barnacle functions`` and the live page say about each kind of incident."""

import logging
import re
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass

import pytest
import trio

from barnacle_trio import Node, RemoteError, current_node, open_node, remote
from barnacle_trio._function_table.render import add_to_snapshot
from barnacle_trio._node.node import runtime_of
from barnacle_trio.cli import _functions as command
from tests.metrics.test_metrics import metric_value
from tests.remote.shop import ONE, TWO, open_cluster
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import barnacle, environ, serving
from tests.support.page_client import see

FOREVER = 1e6
LINE = r"in work \(.*test_incidents\.py:\d+\)"

broken_workers = set()


@remote(max_concurrent=2, raises=KeyError)
async def work(seconds: float, error: str = "") -> None:
    if error == "listed":
        raise KeyError(error)
    if error or current_node().name in broken_workers:
        raise OSError("the disk is full")
    await trio.sleep(seconds)


@remote
async def ticks(seconds: float, error: str = "") -> AsyncIterator[None]:
    while True:
        yield await work(seconds, error)


@remote
def missing() -> None: ...


@pytest.fixture(autouse=True)
def _reset(caplog):
    broken_workers.clear()
    caplog.set_level(logging.CRITICAL, "barnacle_trio")  # Tracebacks are slow to format.


@dataclass
class Cluster:
    """A caller with two workers. Its calls run in the background."""

    caller: Node
    workers: list[Node]
    nursery: trio.Nursery

    async def call(self, count, *args, every=1, function=work, cancel_after=FOREVER, **options):
        """Start calls at an interval. Each is cancelled after ``cancel_after`` seconds."""

        async def call_once():
            with trio.move_on_after(cancel_after), suppress(TimeoutError, RemoteError, KeyError):
                if function is ticks:
                    async with self.caller.stream(ticks.options(**options), *args) as items:
                        async for _ in items:
                            pass
                else:
                    await self.caller.run(function.options(**options), *args)

        for _ in range(count):
            self.nursery.start_soon(call_once)
            await trio.sleep(every)


@asynccontextmanager
async def open_incident():
    async with (
        open_cluster(work, ticks, workers=(ONE, TWO)) as (caller, *workers),
        trio.open_nursery() as nursery,
    ):
        await workers[0].connect(TWO)
        yield Cluster(caller, workers, nursery)
        nursery.cancel_scope.cancel()


@pytest.fixture
def diagnose(monkeypatch, capfd):
    """Return the command's exit code and remarks, and the page's headline, for a node's table."""

    async def diagnose(node):
        await trio.sleep(0.6)  # The previous table expires.
        table = await runtime_of(node).function_survey.table()

        async def collect_table(*_args):
            return table

        monkeypatch.setattr(command, "_collect_table", collect_table)
        monkeypatch.setattr(command.console, "configure_logging", lambda *_args, **_kwargs: None)
        code = await command.functions()
        remarks = re.findall(r"^! \w+: .*", capfd.readouterr().out, re.MULTILINE)
        return code, "\n".join(remarks), add_to_snapshot(node.status().as_json(), table)["headline"]

    return diagnose


# -- Incidents ------------------------------------------------------------------------------------


async def one_worker_fails(cluster):
    broken_workers.add(ONE)
    await cluster.call(100, 0.1)  # The caller avoids it, so most of its failures are trials.


async def one_worker_fails_streams(cluster):
    broken_workers.add(ONE)
    await cluster.call(100, 0.1, function=ticks, cancel_after=0.5)


async def one_worker_fails_and_gets_no_more_calls(cluster):
    broken_workers.add(ONE)
    await cluster.call(5, 0.1, node=ONE, every=20)
    await cluster.call(2, 0.1, node=TWO, every=70)


async def all_workers_fail(cluster):
    await cluster.call(5, 0.1)
    broken_workers.update([ONE, TWO])
    await cluster.call(12, 0.1, every=5)


async def all_streams_fail(cluster):
    await cluster.call(10, 0, "unlisted", function=ticks)


async def all_calls_time_out(cluster):
    await cluster.call(10, FOREVER, timeout=1)
    await trio.sleep(5)


async def burst_times_out_mostly_while_waiting(cluster):
    await cluster.call(20, FOREVER, timeout=2, every=0)
    await trio.sleep(5)


async def all_streams_time_out(cluster):
    await cluster.call(10, FOREVER, function=ticks, timeout=1)


async def all_slots_hang_and_calls_wait(cluster):
    await cluster.call(5, 0.1)
    await cluster.call(20, FOREVER)


async def all_slots_hang_and_waiting_calls_time_out(cluster):
    await cluster.call(4, FOREVER)
    await cluster.call(40, 0.1, timeout=1)


async def too_few_workers(cluster):
    await cluster.call(100, 1, every=0.1)


async def too_few_workers_for_long_calls(cluster):
    await cluster.call(20, 30, every=0)
    await trio.sleep(55)


async def no_worker(cluster):
    await cluster.call(5, function=missing)


async def no_worker_and_calls_time_out(cluster):
    await cluster.call(10, function=missing, timeout=1)


NONE_SUCCEEDED = "in the last minute, and none has succeeded"
FAILING = "Calls of work are failing"
TIMING_OUT = "Calls of work are timing out"
WAITING = "Calls of work are waiting too long"
ONE_FAILS = f"the last 5 calls on {ONE} have failed, while other workers succeed: see its log"
GIVEN_UP = rf"calls have timed out {NONE_SUCCEEDED}: calls on \w+@h run until they are given up"
HANGING = rf"no call has ended for \d+ s, and the oldest runs on \w+@h, {LINE}\. Unless it hangs.*"
ADD_WORKERS = r"work: \d+ calls are waiting, for up to .* s: add workers, or raise max_concurrent"

INCIDENTS = {
    one_worker_fails: (FAILING, f"work: {ONE_FAILS}"),
    one_worker_fails_streams: ("Calls of ticks are failing", f"ticks: {ONE_FAILS}"),
    one_worker_fails_and_gets_no_more_calls: (FAILING, f"work: {ONE_FAILS}"),
    all_workers_fail: (FAILING, rf"work: 12 calls have failed {NONE_SUCCEEDED}: see the log of .*"),
    all_streams_fail: (
        "Calls of ticks are failing",
        f"ticks: 10 calls have failed {NONE_SUCCEEDED}.*",
    ),
    all_calls_time_out: (TIMING_OUT, f"work: 10 {GIVEN_UP}, {LINE}"),
    burst_times_out_mostly_while_waiting: (TIMING_OUT, f"work: 20 {GIVEN_UP}, {LINE}"),
    all_streams_time_out: ("Calls of ticks are timing out", f"ticks: 10 {GIVEN_UP}, {LINE}"),
    all_slots_hang_and_calls_wait: (WAITING, f"work: 16 calls are waiting, for .* s: {HANGING}"),
    all_slots_hang_and_waiting_calls_time_out: (
        TIMING_OUT,
        rf"work: \d+ calls have timed out {NONE_SUCCEEDED}: {HANGING}",
    ),
    too_few_workers: (WAITING, ADD_WORKERS),
    too_few_workers_for_long_calls: (WAITING, ADD_WORKERS),
    no_worker: (
        "Calls of missing are waiting too long",
        "missing: 5 calls are waiting, for up to 5.6 s, and no node serves it",
    ),
    no_worker_and_calls_time_out: (
        "Calls of missing are timing out",
        f"missing: 10 calls have timed out {NONE_SUCCEEDED}: no node serves it",
    ),
}


@pytest.mark.parametrize("incident", INCIDENTS)
async def test_incident_is_marked(autojump_clock, diagnose, incident):
    async with open_incident() as cluster:
        await incident(cluster)
        code, remarks, headline = await diagnose(cluster.workers[0])

    expected_headline, expected_remark = INCIDENTS[incident]
    assert re.fullmatch(f"! {expected_remark}", remarks), remarks
    assert (code, headline["level"], headline["text"]) == (3, "needs_you", expected_headline)
    assert remarks.endswith(headline["function_findings"][0]["text"])


# -- Cases without a mark -------------------------------------------------------------------------


async def idle(cluster):
    await trio.sleep(100)


async def idle_after_outage(cluster):
    await all_workers_fail(cluster)
    await all_calls_time_out(cluster)
    await trio.sleep(65)


async def listed_exceptions(cluster):
    await cluster.call(1, 0.1, node=TWO)
    await cluster.call(20, 0, "listed", node=ONE)


async def only_bad_inputs_but_few(cluster):
    await cluster.call(9, 0, "unlisted", node=ONE)


async def bad_inputs_between_good_ones(cluster):
    await cluster.call(1, 0.1, node=TWO)
    for _ in range(3):
        await cluster.call(1, 0.1, node=ONE)
        await cluster.call(4, 0, "unlisted", node=ONE)


async def some_calls_time_out(cluster):
    await cluster.call(1, 0.1)
    await cluster.call(20, FOREVER, timeout=1)


async def callers_cancel_before_timeout(cluster):
    await cluster.call(20, FOREVER, timeout=10, cancel_after=2)
    # Most of these are cancelled while they wait.
    await cluster.call(180, FOREVER, cancel_after=1, every=0.2)


async def long_calls_and_streams_with_free_slots(cluster):
    await cluster.call(3, FOREVER)
    await cluster.call(20, 5, function=ticks)
    await trio.sleep(100)


async def readers_leave_streams_early(cluster):
    for _ in range(12):
        await cluster.call(2, 0.2, function=ticks, timeout=10, cancel_after=0.5, node=ONE)
        await cluster.call(1, 0, "unlisted", function=ticks, node=ONE)


async def repaired_worker(cluster):
    broken_workers.add(ONE)
    await cluster.call(20, 0.1, node=ONE)
    broken_workers.clear()
    await cluster.call(1, 0.1, node=ONE)
    await cluster.call(59, 0.1, node=TWO)


async def repaired_worker_passes_its_trial(cluster):
    await one_worker_fails(cluster)
    broken_workers.clear()
    await cluster.call(200, 0.1, every=0.2)


@pytest.mark.parametrize(
    "case",
    [
        idle,
        idle_after_outage,
        listed_exceptions,
        only_bad_inputs_but_few,
        bad_inputs_between_good_ones,
        some_calls_time_out,
        callers_cancel_before_timeout,
        long_calls_and_streams_with_free_slots,
        readers_leave_streams_early,
        repaired_worker,
        repaired_worker_passes_its_trial,
    ],
)
async def test_healthy_cluster_is_not_marked(autojump_clock, diagnose, case):
    async with open_incident() as cluster:
        await case(cluster)
        code, remarks, headline = await diagnose(cluster.workers[0])
    assert (code, remarks, headline["text"]) == (0, "", "All 2 other nodes are up")


async def test_worker_is_named_from_fifth_failure_until_next_success(autojump_clock, diagnose):
    async def state():
        await trio.sleep(70)
        await cluster.call(1, 0.1, node=TWO)
        code, _remarks, _headline = await diagnose(cluster.caller)
        name = "barnacle_function_consecutive_errors"
        return code, metric_value(cluster.workers[0], name, function="work")

    async with open_incident() as cluster:
        await cluster.call(4, 0, "unlisted", node=ONE)
        assert await state() == (0, 4)
        await cluster.call(1, 0, "unlisted", node=ONE)
        assert await state() == (3, 5)
        await cluster.call(1, FOREVER, node=ONE, timeout=1)
        assert await state() == (3, 5)
        await cluster.call(1, 0, "listed", node=ONE)
        assert await state() == (0, 0)


# -- Real processes -------------------------------------------------------------------------------

WORKER = """
import os, time
from barnacle_trio import remote

@remote(max_concurrent=20)
def price() -> None:
    if os.environ["FAULT"] == "raises":
        raise FileNotFoundError("prices.csv")
    if os.environ["FAULT"] == "hangs":
        time.sleep(3600)
"""


@remote
def price() -> None: ...


@remote(in_process=True)
def compute() -> None:
    time.sleep(FOREVER)


@pytest.mark.slow
async def test_no_line_is_blamed_for_calls_in_processes(diagnose):
    async with open_cluster(compute) as (caller, worker), trio.open_nursery() as nursery:
        await Cluster(caller, [worker], nursery).call(10, function=compute, timeout=2, every=0)
        await trio.sleep(3)
        _code, remarks, _headline = await diagnose(worker)
    assert re.fullmatch(f"! compute: 10 {GIVEN_UP}", remarks), remarks


@pytest.mark.slow
@pytest.mark.parametrize(
    ("faults", "remark", "headline"),
    [
        (["raises", "none"], "the last 6 calls on {} have failed", "are failing"),
        (["raises", "raises"], f"12 calls have failed {NONE_SUCCEEDED}", "are failing"),
        (["hangs", "hangs"], r"until they are given up, in price \(.*shop.py:10\)", "timing out"),
    ],
    ids=["one fails", "all fail", "all time out"],
)
async def test_incident_of_real_workers(tmp_path, port, faults, remark, headline):
    async def call(worker):
        with suppress(RemoteError, TimeoutError):
            await caller.run(price.options(node=worker.name, timeout=3))

    (tmp_path / "shop.py").write_text(WORKER)
    async with AsyncExitStack() as stack:
        caller = await stack.enter_async_context(open_node(unique("c"), cookie=COOKIE, hidden=True))
        workers = [
            await stack.enter_async_context(
                serving("shop", *arguments, cwd=tmp_path, env=environ(FAULT=fault))
            )
            for fault, arguments in zip(faults, [[], ["--page", f"127.0.0.1:{port}"]], strict=True)
        ]
        async with trio.open_nursery() as nursery:
            for worker in workers * 6:
                nursery.start_soon(call, worker)

        result = await barnacle("functions")
        assert result.code == 3, result
        assert re.search(remark.format(workers[0].name), result.out), result.out

        with trio.fail_after(30):
            while headline not in (await see(port))["headline"]["text"]:
                pass
