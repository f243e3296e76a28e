"""What ``barnacle functions`` and the live page say about each kind of incident."""

import logging
import random
import re
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

import pytest
import trio

from barnacle_trio import Node, RemoteError, current_node, open_node, remote
from barnacle_trio._calls.table.render import add_to_snapshot, render_table
from barnacle_trio._node.node import runtime_of
from barnacle_trio._status.render import MessageRates, page_snapshot
from barnacle_trio.cli import _functions as command
from tests.calls.remote.shop import ONE, TWO, open_cluster
from tests.metrics.test_metrics import metric_value
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import barnacle, environ, serving
from tests.support.page_client import see

FOREVER = 1e6
LINE = r"in work \(.*test_incidents\.py:\d+\)"

broken_workers = set()
hanging_workers = set()


@remote(max_concurrent=2, raises=KeyError)
async def work(seconds: float, error: str = "") -> None:
    if error.startswith("listed"):
        raise KeyError(error if error == "listed" else object())
    if error or current_node().name in broken_workers:
        raise OSError("the disk is full")
    await trio.sleep(FOREVER if current_node().name in hanging_workers else seconds)


@remote
async def ticks(seconds: float, error: str = "") -> AsyncIterator[None]:
    while True:
        yield await work(seconds, error)


@remote
async def greeting(seconds: float) -> AsyncIterator[None]:
    yield None
    yield await work(seconds)


@remote
async def invert(number: int) -> float: ...


async def invert_batch(numbers):
    await work(0.1)
    return [1 / number for number in numbers]


@remote(max_concurrent=1)
async def stubborn() -> None:
    with trio.CancelScope(shield=True):
        await trio.sleep(100)


@remote
def missing() -> None: ...


@pytest.fixture(autouse=True)
def _reset(caplog):
    broken_workers.clear()
    hanging_workers.clear()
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
                if function in (ticks, greeting):
                    async with self.caller.stream(function.options(**options), *args) as items:
                        async for _ in items:
                            pass
                else:
                    await self.caller.run(function.options(**options), *args)

        for _ in range(count):
            self.nursery.start_soon(call_once)
            await trio.sleep(every)

    async def call_at_random(self, count, *, errors=0.0, hangs=0.0, every=1):
        """Start calls of which about these shares raise, or hang until their timeout."""
        chance = random.Random(1)
        for _ in range(count):
            draw = chance.random()
            seconds = FOREVER if draw > 1 - hangs else 0.1
            await self.call(1, seconds, "unlisted" if draw < errors else "", timeout=1, every=every)

    async def call_batch(self, numbers, node):
        """Start calls that form one batch. A zero among ``numbers`` fails all of them."""
        for number in numbers:
            self.nursery.start_soon(partial(self.call, 1, number, function=invert, node=node))
        await trio.sleep(1)


@asynccontextmanager
async def open_incident():
    functions = work, ticks, greeting, stubborn, invert.implement(invert_batch, batch=16)
    async with (
        open_cluster(*functions, workers=(ONE, TWO)) as (caller, *workers),
        trio.open_nursery() as nursery,
    ):
        await workers[0].connect(TWO)
        yield Cluster(caller, workers, nursery)
        nursery.cancel_scope.cancel()


def snapshot_of(node, table):
    return add_to_snapshot(page_snapshot(node.status().as_json(), MessageRates()), table)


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
        return code, "\n".join(remarks), snapshot_of(node, table)["headline"]

    return diagnose


# -- Incidents ------------------------------------------------------------------------------------


async def one_worker_fails(cluster):
    broken_workers.add(ONE)
    await cluster.call(100, 0.1)  # The caller avoids it, so most of its failures are trials.


async def one_worker_fails_streams(cluster):
    broken_workers.add(ONE)
    await cluster.call(100, 0.1, function=ticks, cancel_after=0.5)


async def one_worker_fails_streams_after_first_item(cluster):
    broken_workers.add(ONE)
    await cluster.call(1, 0.1, function=greeting, node=TWO)
    await cluster.call(5, 0.1, function=greeting, node=ONE)


async def one_worker_fails_batches(cluster):
    broken_workers.add(ONE)
    await cluster.call_batch([1], TWO)
    for _ in range(5):
        await cluster.call_batch([1] * 16, ONE)


async def one_worker_fails_and_sees_no_peers(cluster):
    broken_workers.add(ONE)
    await cluster.call(10, 0.1, node=ONE)
    await cluster.call(10, 0.1, node=TWO)
    await cluster.workers[0].disconnect(TWO)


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


async def all_batches_fail_slowly(cluster):
    broken_workers.add(ONE)
    for _ in range(10):
        await trio.sleep(25)
        await cluster.call_batch([1] * 16, ONE)


async def all_calls_time_out(cluster):
    await cluster.call(10, FOREVER, timeout=1)
    await trio.sleep(5)


async def burst_times_out_mostly_while_waiting(cluster):
    await cluster.call(20, FOREVER, timeout=2, every=0)
    await trio.sleep(5)


async def all_streams_time_out(cluster):
    await cluster.call(10, FOREVER, function=ticks, timeout=1)


async def all_streams_hang_and_one_reader_leaves(cluster):
    await cluster.call(1, FOREVER, function=ticks, timeout=5, cancel_after=1)
    await all_streams_time_out(cluster)


async def all_slots_hang_and_calls_wait(cluster):
    await cluster.call(5, 0.1)
    await cluster.call(20, FOREVER)


async def all_slots_hang_and_waiting_calls_time_out(cluster):
    await cluster.call(4, FOREVER)
    await cluster.call(40, 0.1, timeout=1)


async def all_slots_hang_and_calls_are_shed(cluster):
    await cluster.call(4, FOREVER)
    await cluster.call(40, 0.1, start_timeout=1)


async def all_slots_are_stuck(cluster):
    await cluster.call(2, function=stubborn, cancel_after=1.5)
    await cluster.call(15, function=stubborn)


async def too_few_workers(cluster):
    await cluster.call(100, 1, every=0.1)


async def too_few_workers_for_long_calls(cluster):
    await cluster.call(20, 30, every=0)
    await trio.sleep(55)


async def no_worker(cluster):
    await cluster.call(5, function=missing)


async def no_worker_and_calls_time_out(cluster):
    await cluster.call(10, function=missing, timeout=1)


async def bad_inputs_between_good_ones(cluster):
    await cluster.call(1, 0.1, node=TWO)
    for _ in range(3):
        await cluster.call(1, 0.1, node=ONE)
        await cluster.call(4, 0, "unlisted", node=ONE)


async def some_calls_time_out(cluster):
    await cluster.call(1, 0.1)
    await cluster.call(20, FOREVER, timeout=1)


async def most_calls_fail_everywhere(cluster):
    await cluster.call_at_random(100, errors=0.7)


async def nearly_all_calls_fail_everywhere(cluster):
    await cluster.call_at_random(100, errors=0.95)


async def nearly_all_calls_time_out_everywhere(cluster):
    await cluster.call_at_random(100, hangs=0.95)


async def calls_fail_or_time_out(cluster):
    await cluster.call_at_random(100, errors=0.55, hangs=0.25)


async def one_worker_hangs(cluster):
    hanging_workers.add(ONE)
    for node in (ONE, TWO):
        await cluster.call(12, 0.1, node=node, timeout=1)


async def one_worker_fails_at_low_rate(cluster):
    broken_workers.add(ONE)
    await cluster.call(50, 0.1, every=30)


async def one_worker_fails_among_bad_inputs(cluster):
    broken_workers.add(ONE)
    await cluster.call_at_random(150, errors=0.15)
    await cluster.call(1, 0.1, node=TWO)


async def one_worker_fails_beside_streams_that_deliver_until_their_timeout(cluster):
    broken_workers.add(ONE)
    await cluster.call(5, 1, function=ticks, node=ONE)
    await cluster.call(20, 1, function=ticks, timeout=5, node=TWO)


async def overload_makes_most_calls_time_out(cluster):
    await cluster.call(200, 3, start_timeout=1, every=0.2)


async def one_worker_fails_and_the_other_has_some_timeouts(cluster):
    broken_workers.add(ONE)
    await cluster.call(5, 0.1, node=ONE)
    await cluster.call(1, FOREVER, node=TWO, timeout=1)
    await cluster.call(3, 0.1, node=TWO)


FAILING = "Calls of work are failing"
TIMING_OUT = "Calls of work are timing out"
WAITING = "Calls of work are waiting too long"
BOTH = f"{ONE} and 1 more"
ONE_FAILS = (
    rf"the last \d+ calls on {ONE} have failed, while other workers succeed: see its log\. After a "
    "repair, restart it or make one call with --node"
)
FAILED = "have failed in the last minute"
RAISES = "and list expected exceptions in raises"
FAILED_ON_ONE = f"calls on {ONE} {FAILED}: see its log, {RAISES}"
FAILED_ON_BOTH = f"calls on {BOTH} {FAILED}: see their logs, {RAISES}"
TIMED_OUT = "calls on [^:]+ have timed out in the last minute"
WHERE = r"calls on \w+@h run until they are given up"
GIVEN_UP = f"{TIMED_OUT}: {WHERE}"
STALLED = r"no call has ended for \d+ s, and the oldest runs on \w+@h"
HANGING = rf"{STALLED}, {LINE}\. Unless it hangs.*"
ADD_WORKERS = r"work: \d+ calls are waiting, for up to .* s: add workers, or raise max_concurrent"
MOST = r"work: \d+ of \d+"

INCIDENTS = {
    one_worker_fails: (FAILING, f"work: {ONE_FAILS}"),
    one_worker_fails_streams: ("Calls of ticks are failing", f"ticks: {ONE_FAILS}"),
    one_worker_fails_and_gets_no_more_calls: (FAILING, f"work: {ONE_FAILS}"),
    one_worker_fails_streams_after_first_item: (
        "Calls of greeting are failing",
        f"greeting: {ONE_FAILS}",
    ),
    one_worker_fails_batches: ("Calls of invert are failing", r"invert: the last \d calls on .*"),
    one_worker_fails_and_sees_no_peers: (FAILING, f"work: 10 of 10 {FAILED_ON_ONE}"),
    all_workers_fail: (FAILING, f"work: 12 of 12 {FAILED_ON_BOTH}"),
    all_batches_fail_slowly: ("Calls of invert are failing", f"invert: 48 of 48 {FAILED_ON_ONE}"),
    all_streams_fail: ("Calls of ticks are failing", f"ticks: 10 of 10 calls on .* {FAILED}.*"),
    all_calls_time_out: (TIMING_OUT, f"work: 10 of 10 {GIVEN_UP}, {LINE}"),
    burst_times_out_mostly_while_waiting: (TIMING_OUT, f"work: 20 of 20 {GIVEN_UP}, {LINE}"),
    all_streams_time_out: ("Calls of ticks are timing out", f"ticks: 10 of 10 {GIVEN_UP}, {LINE}"),
    all_slots_hang_and_calls_wait: (WAITING, f"work: 16 calls are waiting, for .* s: {HANGING}"),
    all_streams_hang_and_one_reader_leaves: (
        "Calls of ticks are timing out",
        f"ticks: 10 of 11 {GIVEN_UP}, {LINE}",
    ),
    all_slots_hang_and_waiting_calls_time_out: (TIMING_OUT, f"{MOST} {TIMED_OUT}: {HANGING}"),
    all_slots_hang_and_calls_are_shed: (TIMING_OUT, f"{MOST} {TIMED_OUT}: {HANGING}"),
    all_slots_are_stuck: (
        "Calls of stubborn are waiting too long; cancelled calls of stubborn are stuck",
        rf"stubborn: 15 calls are waiting, .*: {STALLED}, in stubborn .+\n! .*2 calls are stuck",
    ),
    too_few_workers: (WAITING, ADD_WORKERS),
    too_few_workers_for_long_calls: (WAITING, ADD_WORKERS),
    no_worker: (
        "Calls of missing are waiting too long",
        "missing: 5 calls are waiting, for up to 5.6 s, and no node serves it",
    ),
    no_worker_and_calls_time_out: (
        "Calls of missing are timing out",
        "missing: 10 calls were given up in the last minute, and no node serves it",
    ),
    bad_inputs_between_good_ones: (FAILING, f"work: 12 of 16 {FAILED_ON_ONE}"),
    some_calls_time_out: (TIMING_OUT, f"work: 20 of 21 {GIVEN_UP}, {LINE}"),
    most_calls_fail_everywhere: (FAILING, f"{MOST} {FAILED_ON_BOTH}"),
    nearly_all_calls_fail_everywhere: (FAILING, f"{MOST} {FAILED_ON_BOTH}"),
    nearly_all_calls_time_out_everywhere: (TIMING_OUT, f"{MOST} {GIVEN_UP}, {LINE}"),
    calls_fail_or_time_out: (
        FAILING,
        f"{MOST} calls on {BOTH} have failed or timed out .*, {RAISES}; {WHERE}, {LINE}",
    ),
    one_worker_hangs: (
        TIMING_OUT,
        f"work: 12 of 12 calls on {ONE} have timed out .*, while other workers .*: {WHERE}, {LINE}",
    ),
    one_worker_fails_at_low_rate: (FAILING, f"work: {ONE_FAILS}"),
    one_worker_fails_among_bad_inputs: (FAILING, f"work: {ONE_FAILS}"),
    one_worker_fails_beside_streams_that_deliver_until_their_timeout: (
        "Calls of ticks are failing",
        f"ticks: {ONE_FAILS}",
    ),
    overload_makes_most_calls_time_out: (TIMING_OUT, f"{MOST} {TIMED_OUT}: add workers, .*"),
    one_worker_fails_and_the_other_has_some_timeouts: (FAILING, f"work: {ONE_FAILS}"),
}
SLOW_INCIDENTS = {one_worker_fails_at_low_rate}


@pytest.mark.parametrize(
    "incident",
    [
        pytest.param(incident, marks=[pytest.mark.slow] if incident in SLOW_INCIDENTS else [])
        for incident in INCIDENTS
    ],
)
async def test_incident_is_marked(autojump_clock, diagnose, incident):
    async with open_incident() as cluster:
        await incident(cluster)
        code, remarks, headline = await diagnose(cluster.workers[0])

    expected_headline, expected_remark = INCIDENTS[incident]
    assert re.fullmatch(f"! {expected_remark}", remarks), remarks
    assert (code, headline["level"], headline["text"]) == (3, "needs_you", expected_headline)
    assert remarks.endswith(headline["function_findings"][-1]["text"])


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


async def listed_exceptions_that_cannot_be_sent(cluster):
    await cluster.call(20, 0, "listed, with an object", node=ONE)


async def bad_input_in_batch(cluster):
    await cluster.call_batch(range(16), ONE)


async def bad_input_in_batch_while_others_succeed(cluster):
    await cluster.call_batch([1] * 16, TWO)
    await bad_input_in_batch(cluster)


async def bad_requests_beside_streams_that_deliver(cluster):
    await cluster.call(1, 1, function=ticks, node=ONE)
    await trio.sleep(70)
    await cluster.call(10, 0, "unlisted", function=ticks, node=ONE)


async def streams_deliver_until_their_timeout(cluster):
    await cluster.call(20, 1, function=ticks, timeout=5)
    await trio.sleep(10)


async def only_bad_inputs_but_few(cluster):
    await cluster.call(4, 0, "unlisted")


async def callers_cancel_before_timeout(cluster):
    await cluster.call(20, FOREVER, timeout=10, cancel_after=2)
    # Most of these are cancelled while they wait.
    await cluster.call(180, FOREVER, cancel_after=1, every=0.2)


async def callers_cancel_behind_long_calls(cluster):
    await cluster.call(4, FOREVER, every=10)
    await cluster.call(10, 0.1, cancel_after=0.5)
    await cluster.call(10, 0.1, timeout=10, cancel_after=0.5)
    await cluster.call(1, 0.1, timeout=0.5)
    await trio.sleep(2)


async def calls_time_out_behind_burst_of_slow_ones(cluster):
    await cluster.call(4, 20)
    await cluster.call(10, 0.1, timeout=1, every=0)
    await trio.sleep(3)


async def worker_starts_long_after_calls_timed_out(cluster):
    await no_worker_and_calls_time_out(cluster)
    await trio.sleep(70)
    await cluster.nursery.start(cluster.workers[0].serve, missing.implement(trio.sleep_forever))
    await cluster.call(3, function=missing, cancel_after=2)
    await trio.sleep(3)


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


async def most_of_a_burst_times_out_while_it_waits(cluster):
    await cluster.call(100, 0.3, timeout=2, every=0)
    await trio.sleep(33)


async def many_bad_inputs(cluster):
    await cluster.call_at_random(100, errors=0.3)


async def bad_inputs_reach_both_workers_and_then_no_call_comes(cluster):
    for node, count in (ONE, 5), (TWO, 2):
        await cluster.call(1, 0.1, node=node)
        await cluster.call(count, 0, "unlisted", node=node)
    await trio.sleep(70)


async def shared_outage_has_ended(cluster):
    await cluster.call(5, 0.1)
    broken_workers.add(ONE)
    await cluster.call(80, 0.1)  # Its trials have become rare.
    broken_workers.add(TWO)
    await cluster.call(6, 0.1)  # TWO reaches `RECOVERY_STREAK`, even if one call is a trial of ONE.
    broken_workers.clear()
    await cluster.call(35, 0.1, every=2)


async def calls_are_cancelled_on_one_worker_and_shed_at_the_caller(cluster):
    await cluster.call(40, 0.1, node=TWO, every=0.2)
    await cluster.call(12, FOREVER, node=ONE, cancel_after=0.5)
    await cluster.call(2, 5, node=ONE)
    await cluster.call(12, 0.1, node=ONE, start_timeout=0.1, every=0.2)
    await trio.sleep(5)


@pytest.mark.parametrize(
    "case",
    [
        idle,
        idle_after_outage,
        listed_exceptions,
        listed_exceptions_that_cannot_be_sent,
        bad_input_in_batch,
        bad_input_in_batch_while_others_succeed,
        bad_requests_beside_streams_that_deliver,
        streams_deliver_until_their_timeout,
        only_bad_inputs_but_few,
        callers_cancel_before_timeout,
        callers_cancel_behind_long_calls,
        calls_time_out_behind_burst_of_slow_ones,
        worker_starts_long_after_calls_timed_out,
        long_calls_and_streams_with_free_slots,
        readers_leave_streams_early,
        repaired_worker,
        repaired_worker_passes_its_trial,
        most_of_a_burst_times_out_while_it_waits,
        many_bad_inputs,
        bad_inputs_reach_both_workers_and_then_no_call_comes,
        shared_outage_has_ended,
        calls_are_cancelled_on_one_worker_and_shed_at_the_caller,
    ],
)
async def test_healthy_cluster_is_not_marked(autojump_clock, diagnose, case):
    async with open_incident() as cluster:
        await case(cluster)
        code, remarks, headline = await diagnose(cluster.workers[0])
    assert (code, remarks, headline["text"]) == (0, "", "All 2 other nodes are up")


@pytest.mark.parametrize("node", [None, ONE])
async def test_rare_calls_are_marked_from_fifth_failure_until_next_success(
    autojump_clock, diagnose, node
):
    async with open_incident() as cluster:
        await cluster.call(1, 0.1, node=TWO, every=70)
        await cluster.call(4, 0, "unlisted", node=node, every=7)
        assert (await diagnose(cluster.caller))[0] == 0

        await cluster.call(1, 0, "unlisted", node=node)
        code, remarks, headline = await diagnose(cluster.caller)
        assert (code, headline["text"]) == (3, "Calls of work are failing")
        assert re.match(r"! work: the last 5 calls on .* have failed", remarks)

        await cluster.call(1, 0.1, node=ONE)
        assert (await diagnose(cluster.caller))[0] == 0


@pytest.mark.slow
async def test_rare_calls_stay_marked_for_as_long_as_they_have_failed(autojump_clock, diagnose):
    async with open_incident() as cluster:
        await cluster.call(1, 0, "unlisted", node=ONE, every=900)  # This one does not count.
        await cluster.call(1, 0.1, node=ONE)
        await cluster.call(3, 0, "unlisted", node=ONE, every=200)
        await cluster.call(2, 0, "unlisted", node=TWO, every=200)
        code, remarks, headline = await diagnose(cluster.caller)
        assert (code, headline["text"]) == (3, "Calls of work are failing")
        assert re.match(r"! work: the last 5 calls on .* have failed, the latest 3 min", remarks)

        await trio.sleep(550)
        assert (await diagnose(cluster.caller))[0] == 3
        await trio.sleep(100)
        assert (await diagnose(cluster.caller))[0] == 0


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


# -- Notes ----------------------------------------------------------------------------------------


async def calls_hang_in_cancel_scope(cluster):
    await cluster.call(10, 0.1, node=TWO)
    await cluster.call(10, FOREVER, node=ONE, cancel_after=1)


async def calls_hang_in_run_many(cluster):
    async with cluster.caller.run_many(work.options(node=ONE, timeout=1), [FOREVER] * 10) as done:
        assert len([job async for job in done]) == 10


async def few_calls_are_cancelled(cluster):
    await cluster.call(9, FOREVER, node=ONE, cancel_after=1)


async def cancelling_worker_also_succeeds(cluster):
    await cluster.call(1, 0.1, node=ONE)
    await calls_hang_in_cancel_scope(cluster)


async def readers_leave_silent_streams(cluster):
    await cluster.call(20, FOREVER, function=ticks, node=ONE, cancel_after=1)


@pytest.mark.parametrize(
    ("case", "has_note"),
    [
        (calls_hang_in_cancel_scope, True),
        (calls_hang_in_run_many, True),
        (few_calls_are_cancelled, False),
        (cancelling_worker_also_succeeds, False),
        (readers_leave_silent_streams, False),
    ],
)
async def test_note_shows_where_cancelled_calls_hang(autojump_clock, diagnose, case, has_note):
    async with open_incident() as cluster:
        await case(cluster)
        await trio.sleep(1)
        table = await runtime_of(cluster.caller).function_survey.table()
        notes = snapshot_of(cluster.caller, table)["functions"]["notes"]
        code, remarks, _headline = await diagnose(cluster.caller)

    assert (code, remarks, len(notes)) == (0, "", has_note)
    for note in notes:
        assert re.fullmatch(rf"work: 10 calls were cancelled on {ONE} .*: {WHERE}, {LINE}\.", note)
        assert render_table(table)[-1] == note


async def one_worker_fails_some_calls(cluster):
    await cluster.call(1, 0, "unlisted", node=ONE)
    await cluster.call(3, 0, "unlisted", node=TWO)
    for node in (ONE, TWO):
        await cluster.call(5, 0.1, node=node)


async def calls_fail_on_one_worker_and_hang_on_the_other(cluster):
    await cluster.call(2, 0, "unlisted", node=ONE)
    await cluster.call(1, FOREVER, node=TWO, timeout=1)


async def streams_stall_after_first_item(cluster):
    await cluster.call(12, FOREVER, function=greeting, node=TWO, timeout=1)


async def few_calls_are_shed(cluster):
    await cluster.call(4, 5, every=0.1)
    await cluster.call(3, 0.1, start_timeout=1, every=0.1)
    await trio.sleep(5)


async def call_fails_beside_cancellations(cluster):
    await calls_hang_in_cancel_scope(cluster)
    await cluster.call(1, 0, "unlisted", node=TWO)


MINUTE = "in the last minute"
NOTES = {
    one_worker_fails_some_calls: f"4 of 14 calls failed {MINUTE}; {TWO} had the most, 3 of its 8",
    calls_fail_on_one_worker_and_hang_on_the_other: (
        f"3 of 3 calls failed or timed out {MINUTE}; {ONE} had the most, 2 of its 2; .* {LINE}"
    ),
    streams_stall_after_first_item: f"12 of 12 calls timed out {MINUTE}; {TWO} .* {LINE}",
    few_calls_are_shed: f"3 of 7 calls timed out {MINUTE}; 3 of them never reached a worker",
    call_fails_beside_cancellations: "10 calls were cancelled .*",
    all_workers_fail: "",  # It has a mark instead.
    idle_after_outage: "",
    listed_exceptions: "",
}


@pytest.mark.parametrize("case", NOTES)
async def test_note_counts_calls_that_went_wrong(autojump_clock, case):
    async with open_incident() as cluster:
        await case(cluster)
        await trio.sleep(1)
        table = await runtime_of(cluster.caller).function_survey.table()

    note = "".join(row.get("note", "") for row in table["functions"])
    assert re.fullmatch(NOTES[case], note), note


async def test_note_has_line_of_the_call_that_timed_out(autojump_clock):
    @remote
    async def poll(hangs: bool) -> None:
        await (work if hangs else trio.sleep)(FOREVER)

    async with open_cluster(poll) as (caller, worker), trio.open_nursery() as nursery:
        call = partial(Cluster(caller, [worker], nursery).call, function=poll)
        await call(1, False)  # The oldest call is elsewhere, and so are the cancelled ones.
        await call(1, False, cancel_after=0.5)
        await call(1, True, timeout=1)
        await call(7, False, cancel_after=0.5)
        [row] = (await runtime_of(caller).function_survey.table())["functions"]
        nursery.cancel_scope.cancel()
    assert re.search(LINE, row["note"]), row["note"]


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


@remote(name="price")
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
    assert re.fullmatch(f"! compute: 10 of 10 {GIVEN_UP}", remarks), remarks


@pytest.mark.slow
@pytest.mark.parametrize(
    ("faults", "remark", "headline"),
    [
        (["raises", "none"], "the last 6 calls on {} have failed", "are failing"),
        (["raises", "raises"], f"12 of 12 calls on .* {FAILED}", "are failing"),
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
