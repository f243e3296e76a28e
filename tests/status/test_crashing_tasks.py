"""A supervised child or a singleton's job that keeps crashing shows in the status and metrics."""

import math
from functools import partial
from itertools import combinations

import pytest
import trio

from barnacle_trio import Atom, ChildSpec, RestartPolicy, metrics, supervise
from barnacle_trio._status.render import render_text
from barnacle_trio.testing import open_memory_nodes

A = "a@127.0.0.1"
FIVE_NODES = [f"n{number}@127.0.0.1" for number in range(5)]


async def fail_during(outage, *, after=0.0):
    """Crash ``after`` seconds into each run, until the clock has reached ``outage``."""
    await trio.sleep(after)
    if trio.current_time() < outage:
        raise FileNotFoundError("password=secret")
    await trio.sleep_forever()


def child(function, name="tail"):
    async def run(*, task_status):
        task_status.started()
        await function()

    return ChildSpec(name, run)


def is_alarmed(node):
    return node.status().headline.level == "needs_you"


def findings(node):
    return [finding.text for finding in node.status().headline.findings]


def samples(node, name):
    [metric] = [metric for metric in metrics.read_metrics(node) if metric.prometheus_name == name]
    return {(labels["kind"], labels["task"]): value for labels, value in metric.samples}


async def alarm_times(node, until):
    """Return the whole seconds at which the node's status needs attention."""
    times = []
    for second in range(math.ceil(trio.current_time()), until):
        await trio.sleep_until(second)
        if is_alarmed(node):
            times.append(second)
    return times


@pytest.fixture
async def node(network):
    async with network.open_node(A, member=True) as node:
        yield node


@pytest.mark.parametrize("outage", [1, 20])
async def test_short_outage_raises_no_alarm(outage, autojump_clock, node, nursery):
    await nursery.start(supervise, child(partial(fail_during, outage)))
    assert await alarm_times(node, 120) == []
    assert samples(node, "barnacle_task_crashes_total")["child", "tail"] >= 4


async def test_alarm_lasts_until_the_child_has_run_for_a_minute(autojump_clock, node, nursery):
    await nursery.start(supervise, child(partial(fail_during, 60)))
    assert await alarm_times(node, 200) == list(range(32, 122))  # It restarts at 31.3 and 61.3 s.
    assert samples(node, "barnacle_crashing_tasks") == {}


async def test_short_outages_far_apart_raise_no_alarm(autojump_clock, node, nursery):
    async def fail_every_100_seconds():
        await trio.sleep(0 if trio.current_time() % 100 < 1 else 100 - trio.current_time() % 100)
        raise OSError

    await nursery.start(supervise, child(fail_every_100_seconds))
    assert await alarm_times(node, 350) == []


async def test_slowly_crashing_child_raises_the_alarm(autojump_clock, node, nursery):
    await nursery.start(supervise, child(partial(fail_during, math.inf, after=45)))
    assert await alarm_times(node, 300) == list(range(136, 300))


async def test_hanging_start_is_not_a_steady_run(autojump_clock, node, nursery):
    async def connect(*, task_status):
        if trio.current_time() < 1:
            task_status.started()
            await fail_during(math.inf, after=1)
        await fail_during(math.inf, after=130)

    await nursery.start(supervise, ChildSpec("tail", connect))
    await trio.sleep(300)
    assert await alarm_times(node, 600) == list(range(300, 600))


@pytest.mark.parametrize(("outage", "is_ever_alarmed"), [(2, False), (60, True)])
async def test_child_that_stands_by_after_an_outage_is_healthy(
    outage, is_ever_alarmed, autojump_clock, node, nursery
):
    async def lead(*, task_status):
        if trio.current_time() > outage:
            await trio.sleep_forever()  # Another node has taken the lock.
        task_status.started()
        await fail_during(math.inf)

    await nursery.start(supervise, ChildSpec("leader", lead))
    assert bool(await alarm_times(node, 400)) == is_ever_alarmed
    assert not is_alarmed(node)


async def test_crash_every_two_minutes_is_counted(autojump_clock, node, nursery):
    await nursery.start(supervise, child(partial(fail_during, math.inf, after=120)))
    await trio.sleep(610)
    assert samples(node, "barnacle_task_crashes_total") == {("child", "tail"): 5}


async def test_alarm_names_the_child_and_the_type_of_its_error(autojump_clock, node, nursery):
    await nursery.start(supervise, child(partial(fail_during, math.inf)))
    await trio.sleep(40)

    status = node.status()
    assert status.headline.text == "A task keeps crashing"
    assert (
        "warning   the task tail has failed 13 times in a row. "
        "The last run raised FileNotFoundError: see the log\n"
    ) in render_text(status.as_json())
    assert samples(node, "barnacle_crashing_tasks") == {("child", "tail"): 1}
    assert "secret" not in repr(status) + metrics.prometheus_text(node)


async def test_permanent_child_that_keeps_returning_raises_the_alarm(autojump_clock, node, nursery):
    await nursery.start(supervise, child(trio.lowlevel.checkpoint))
    await trio.sleep(40)
    assert "The last run returned" in findings(node)[0]


async def test_alarm_ends_with_the_supervisor(autojump_clock, node):
    with trio.move_on_after(60):
        await supervise(child(partial(fail_during, math.inf)))
    assert not is_alarmed(node)


async def test_node_that_opens_later_shows_the_alarm(autojump_clock, network, nursery):
    await nursery.start(supervise, child(partial(fail_during, math.inf)))
    await trio.sleep(40)
    async with network.open_node(A) as node:
        assert is_alarmed(node)
        assert samples(node, "barnacle_task_crashes_total") == {("child", "tail"): 13}


async def test_counter_outlives_a_nested_supervisor(autojump_clock, node, nursery):
    failing = child(partial(fail_during, math.inf))
    inner = partial(supervise, failing, restart_policy=RestartPolicy(max_restarts=0))
    await nursery.start(supervise, ChildSpec("inner", inner))
    await trio.sleep(40)
    assert is_alarmed(node)
    totals = samples(node, "barnacle_task_crashes_total")
    assert totals == {("child", "tail"): 13, ("child", "inner"): 13}


@pytest.mark.slow
async def test_many_crashing_children_are_summarized(autojump_clock, node, nursery):
    children = [child(partial(fail_during, math.inf), f"tail {number}") for number in range(120)]
    await nursery.start(supervise, *children)
    await trio.sleep(32)
    assert findings(node)[5:] == ["in all, 120 tasks keep crashing"]
    assert len(samples(node, "barnacle_task_crashes_total")) == 100
    assert len(samples(node, "barnacle_crashing_tasks")) == 100


# -- Singletons ------------------------------------------------------------------------------------


async def start_singletons(nursery, nodes, job):
    for one, other in combinations(nodes, 2):
        await one.connect(other.name)
    for node in nodes:
        await nursery.start(supervise, child(partial(node.run_singleton, Atom("reports"), job)))


def reports_singleton(node):
    return any(text.startswith("the singleton reports has failed") for text in findings(node))


@pytest.mark.slow
@pytest.mark.parametrize("after", [0, 40])
async def test_singleton_that_crashes_on_one_node_after_another(after, autojump_clock):
    async with open_memory_nodes(*FIVE_NODES, member=True) as nodes, trio.open_nursery() as nursery:
        await start_singletons(nursery, nodes, partial(fail_during, 200, after=after))
        for moment in range(130, 200, 10):
            await trio.sleep_until(moment)
            assert all(map(reports_singleton, nodes))
        assert "secret" not in repr([node.status() for node in nodes])
        assert samples(nodes[0], "barnacle_crashing_tasks")["singleton", "reports"] == 1

        await trio.sleep_until(280)
        assert not any(map(is_alarmed, nodes))
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_short_outage_of_a_singleton_raises_no_alarm(autojump_clock):
    async with open_memory_nodes(*FIVE_NODES, member=True) as nodes, trio.open_nursery() as nursery:
        await start_singletons(nursery, nodes, partial(fail_during, trio.current_time() + 1))
        assert await alarm_times(nodes[0], 100) == []
        assert samples(nodes[0], "barnacle_task_crashes_total")["singleton", "reports"] > 0
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_handovers_of_a_singleton_are_not_crashes(autojump_clock):
    async def take_turns(node):
        while True:
            with trio.move_on_after(20):
                await node.run_singleton(Atom("reports"), trio.sleep_forever)

    async with open_memory_nodes(*FIVE_NODES, member=True) as nodes, trio.open_nursery() as nursery:
        for one, other in combinations(nodes, 2):
            await one.connect(other.name)
        for node in nodes:
            nursery.start_soon(take_turns, node)
            await trio.sleep(4)
        assert await alarm_times(nodes[0], 200) == []
        nursery.cancel_scope.cancel()


async def test_singleton_without_a_supervisor_is_reported_until_it_succeeds(autojump_clock, node):
    for _ in range(4):
        with pytest.raises(FileNotFoundError):
            await node.run_singleton(Atom("reports"), partial(fail_during, math.inf, after=15))
    assert reports_singleton(node)
    assert samples(node, "barnacle_task_crashes_total") == {("singleton", "reports"): 4}

    await node.run_singleton(Atom("reports"), trio.lowlevel.checkpoint)
    assert not is_alarmed(node)


async def test_broken_release_exits_after_standing_by(autojump_clock, node, nursery):
    async def broken_job():
        await trio.lowlevel.checkpoint()
        raise ImportError

    nursery.start_soon(node.run_singleton, Atom("reports"), partial(trio.sleep, 300))
    await trio.sleep(1)
    with trio.fail_after(600), pytest.raises(ImportError):
        await supervise(child(partial(node.run_singleton, Atom("reports"), broken_job)))
