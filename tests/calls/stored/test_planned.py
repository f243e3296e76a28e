"""Planned calls and timers."""

from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest
import trio

from barnacle_trio import (
    RemoteError,
    Shards,
    Stored,
    call_at,
    call_later,
    call_soon,
    cancel_timer,
    current_node,
    remote,
)
from barnacle_trio._node.node import runtime_of
from tests.calls.stored.bank import BANK, TooPoor, balance, credit, transfer, wallets, withdraw

logs = Stored("logs", str, list[str])
DAY = 24 * 3600


@remote(shards=logs)
async def append(log: str, line: str) -> None:
    logs.setdefault(log, []).append(line)


@remote(shards=logs)
async def read(log: str) -> list[str] | None:
    return logs.get(log)


@remote(shards=logs)
async def remind(log: str, seconds: float, line: str) -> UUID:
    logs.setdefault(log, [])
    return call_later(seconds, append, log, line)


@remote(shards=logs)
async def cancel(log: str, timer: UUID, after: float = 0) -> None:
    await trio.sleep(after)
    cancel_timer(timer)


@remote(shards=logs)
async def erase(log: str) -> None:
    del logs[log]


@remote(shards=wallets)
async def report(owner: str, log: str, lines: list[str]) -> None:
    for line in lines:
        call_soon(append, log, line)


LOGS = (append, read, remind, cancel, erase)


async def until_state(node, stored, key, expected):
    async with node.stream(stored.watch, key) as states:
        async for state in states:
            if state == expected:
                return


async def test_planned_call_is_saved_with_its_planner_or_not_at_all(cluster, store):
    @remote(shards=wallets, raises=TooPoor)
    async def give_first(owner: str, to: str, cents: int) -> None:
        call_soon(credit, to, cents)
        await withdraw(owner, cents)

    await cluster.worker("a", *BANK, give_first)
    await cluster.worker("b", *BANK, give_first)
    caller = await cluster.caller()
    await caller.run(credit, "acme", 100)
    with pytest.raises(TooPoor):
        await caller.run(give_first, "acme", "other", 101)
    for _ in range(10):
        await caller.run(give_first, "acme", "other", 3)

    await until_state(caller, wallets, "other", 30)
    assert await caller.run(balance, "acme") == 70
    assert await store.execute("SELECT count(*) FROM barnacle_planned") == [(0,)]


async def test_calls_run_in_order_and_once_with_two_owners(cluster):
    one = await cluster.worker("one", report)
    lines = [str(number) for number in range(40)]
    await one.run(report, "acme", "log", lines)
    async with trio.open_nursery() as nursery:
        for name in ("a", "b"):
            nursery.start_soon(lambda name=name: cluster.worker(name, *LOGS, peers=()))
    await until_state(cluster.workers[-1], logs, "log", lines)


async def test_timer_outlives_all_workers_and_is_not_early(cluster):
    first = await cluster.worker("first", *LOGS)
    started_at = datetime.now(UTC)
    await first.run(remind, "log", 0.5, "ring")
    await cluster.stop(first)

    second = await cluster.worker("second", *LOGS)
    await until_state(second, logs, "log", ["ring"])
    assert datetime.now(UTC) >= started_at + timedelta(seconds=0.5)


async def test_cancelled_timer_never_runs_even_if_it_was_due(cluster, store):
    node = await cluster.worker("worker", *LOGS)
    timers = []

    @remote(shards=logs)
    async def set_and_cancel(log: str) -> None:
        cancel_timer(call_later(0, append, log, "cancelled at once"))
        timers.append(call_later(3600, append, log, "cancelled when due"))

    @remote(shards=logs)
    async def cancel_when_due(log: str) -> None:
        await store.execute("UPDATE barnacle_planned SET due = 1")
        runtime_of(node).stored.served["logs"].runner.search()
        while not runtime_of(node).stored.served["logs"].runner._tries:  # noqa: ASYNC110
            await trio.sleep(0.001)
        cancel_timer(timers[0])
        call_soon(append, log, "last")

    await cluster.nursery.start(node.serve, set_and_cancel, cancel_when_due)
    await node.run(set_and_cancel, "log")
    await node.run(cancel_when_due, "log")
    await until_state(node, logs, "log", ["last"])
    assert await store.execute("SELECT count(*) FROM barnacle_planned") == [(0,)]


async def test_del_cancels_the_timers_of_only_that_key(cluster, store):
    node = await cluster.worker("worker", *LOGS)
    await node.run(remind, "log", 3600, "old")
    other = await node.run(remind, "other", 3600, "kept")
    await node.run(erase, "log")
    await node.run(cancel, "log", other)
    assert await store.execute("SELECT id FROM barnacle_planned") == [(other.bytes,)]


async def test_failing_call_is_postponed_with_those_behind_it_and_never_dropped(cluster, store):
    is_broken = True

    async def picky(log: str, line: str) -> None:
        if line == "bad" and is_broken:
            raise OSError("no\0 mail")
        await append(log, line)

    node = await cluster.worker("worker", append.implement(picky), read, report)
    await node.run(report, "acme", "log", ["first", "bad", "last"])
    await node.run(report, "acme", "other", ["free"])
    await until_state(node, logs, "other", ["free"])
    failed = "SELECT error FROM barnacle_planned WHERE failures > 0"
    while not (errors := await store.execute(failed)):  # noqa: ASYNC110
        await trio.sleep(0.01)
    assert errors == [(b"OSError: no\\x00 mail",)]
    assert await node.run(read, "log") == ["first"]
    assert runtime_of(node).processes.jobs["remote:append", "done"] == 2

    is_broken = False
    await until_state(node, logs, "log", ["first", "bad", "last"])


async def test_key_that_moves_to_a_slow_clock_keeps_its_order(cluster, store):
    planner = await cluster.worker("planner", report, remind)
    await planner.run(report, "acme", "log", ["first", "second"])
    await planner.run(remind, "log", 3600, "timer")
    await cluster.stop(planner)
    # That is how the rows look if the planner's clock was ahead, and the timer is due by it.
    await store.execute("UPDATE barnacle_planned SET planned_at = planned_at + 3600")

    slow = await cluster.worker("slow", *LOGS, report)
    await slow.run(report, "acme", "log", ["third"])
    await until_state(slow, logs, "log", ["first", "second", "third"])
    assert await store.execute("SELECT count(*) FROM barnacle_planned") == [(1,)]


# -- with a mock clock -----------------------------------------------------------------------------


async def test_timer_of_a_month(memory_cluster, autojump_clock):
    node = await memory_cluster.worker("worker", *LOGS)
    await node.run(remind, "log", 30 * DAY, "ring")

    autojump_clock.jump(30 * DAY - 1)
    await memory_cluster.network.wait_for_planned_calls()
    assert await node.run(read, "log") == []
    autojump_clock.jump(1)
    await memory_cluster.network.wait_for_planned_calls()
    assert await node.run(read, "log") == ["ring"]


@pytest.mark.parametrize("seconds", [0, 0.3, 1.9, 2.5, 7.25])
async def test_timer_is_on_time(memory_cluster, autojump_clock, seconds):
    node = await memory_cluster.worker("worker", *LOGS)
    await node.run(remind, "log", seconds, "ring")
    started_at = trio.current_time()
    await until_state(node, logs, "log", ["ring"])
    assert trio.current_time() - started_at == pytest.approx(seconds, abs=0.01)


async def test_call_at_counts_from_the_real_time_under_a_mock_clock(memory_cluster, autojump_clock):
    @remote(shards=logs)
    async def remind_at(log: str, when: datetime) -> None:
        for line in "ab":
            call_at(when, append, log, line=line)

    node = await memory_cluster.worker("worker", *LOGS, remind_at)
    autojump_clock.jump(DAY)
    await node.run(remind_at, "log", datetime.now(UTC) + timedelta(hours=1))
    for seconds, expected in ((3500, None), (100, ["a", "b"])):
        autojump_clock.jump(seconds)
        await memory_cluster.network.wait_for_planned_calls()
        assert await node.run(read, "log") == expected


async def test_endless_loop_and_failing_calls_delay_no_other(memory_cluster, autojump_clock):
    @remote(shards=logs)
    async def spin(log: str) -> None:
        await trio.sleep(0.05)
        call_soon(spin, log)

    @remote(shards=logs)
    async def fail(log: str) -> None:
        raise OSError("down")

    @remote(shards=logs)
    async def hang(log: str) -> None:
        await trio.sleep_forever()

    @remote(shards=logs)
    async def flood(log: str) -> None:
        for number in range(300):
            call_soon(fail, f"failing {number}")
            call_soon(hang, f"hanging {number}")

    node = await memory_cluster.worker("worker", *LOGS, report, spin, fail, hang, flood)
    await node.run(spin, "log")
    await node.run(flood, "flood")
    with trio.fail_after(2):
        await node.run(report, "acme", "other", ["call"])
        await node.run(remind, "log", 0.1, "timer")
        await until_state(node, logs, "other", ["call"])
        await until_state(node, logs, "log", ["timer"])


async def test_call_waits_for_a_function_that_was_removed(memory_cluster, autojump_clock, caplog):
    old = await memory_cluster.worker("old", read, report)
    await old.run(report, "acme", "log", ["line"])
    await trio.sleep(100)
    (backlog,) = runtime_of(old).stored.figures.backlogs
    assert (backlog.name, backlog.failing) == ("logs", 1)
    await memory_cluster.stop(old)

    @remote(shards=logs, name="append")
    async def moved(name: str, mark: str = "!", line: str = "") -> None:
        logs[name] = [line + mark]

    new = await memory_cluster.worker("new", moved)
    await until_state(new, logs, "log", ["line!"])
    assert "is postponed: " in caplog.text


async def test_call_that_hangs_is_postponed(memory_cluster, autojump_clock):
    attempts = []

    async def hangs_once(log: str, line: str) -> None:
        attempts.append(trio.current_time())
        await append(log, line)
        if len(attempts) == 1:
            await trio.sleep_forever()

    node = await memory_cluster.worker("worker", append.implement(hangs_once), report)
    await node.run(report, "acme", "log", ["line"])
    await until_state(node, logs, "log", ["line"])
    assert 300 < attempts[1] - attempts[0] < 400


async def test_planned_argument_with_an_unknown_field_waits(memory_cluster, autojump_clock):
    def version(line_class):
        @remote(shards=logs)
        async def note(log: str, line: line_class) -> None:
            logs[log] = [repr(vars(line))]

        return note

    @dataclass
    class Old:
        text: str

    @dataclass
    class New:
        text: str
        is_urgent: bool = False

    @remote(shards=wallets)
    async def plan(owner: str) -> None:
        call_soon(version(New), "log", New("hello", is_urgent=True))

    old = await memory_cluster.worker("old", plan, version(Old), read)
    await old.run(plan, "acme")
    await memory_cluster.network.wait_for_planned_calls()
    assert await old.run(read, "log") is None
    await memory_cluster.stop(old)

    new = await memory_cluster.worker("new", version(New))
    await until_state(new, logs, "log", ["{'text': 'hello', 'is_urgent': True}"])


async def test_planned_call_has_its_planners_context(memory_cluster, autojump_clock, monkeypatch):
    tenant = ContextVar("tenant of a planned call", default="nobody")
    monkeypatch.setattr("barnacle_trio._base.propagation.variables", variables := [])
    monkeypatch.setattr("barnacle_trio._calls.remote.propagation.variables", variables)

    async def with_tenant(log: str, line: str) -> None:
        await append(log, f"{line} of {tenant.get()}")

    variables.append(tenant)
    node = await memory_cluster.worker("worker", append.implement(with_tenant), report)
    tenant.set("acme")
    await node.run(report, "acme", "log", ["line"])
    await until_state(node, logs, "log", ["line of acme"])


@remote(shards=Shards("plain", str))
async def in_memory(key: str) -> None:
    pass


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda: call_soon(in_memory, "key"), "has no stored key"),
        (lambda: call_soon(print, "key"), "decorated with @remote"),
        (lambda: call_soon(logs.watch, "key"), "cannot plan logs.watch"),
        (lambda: call_soon(transfer, "a", "b", 1), "nobody could catch"),
        (lambda: call_soon(append.options(retries=1), "log", ""), "remove options"),
        (lambda: call_soon(append, "log"), "missing the argument 'line'"),
        (lambda: call_soon(append, "log", 5), "line: expected str"),
        (lambda: call_soon(append, "log", "x" * 300_000), "store the data under a key"),
        (lambda: call_later(1, append, "other", ""), "the call's own key"),
        (lambda: call_later(timedelta(1), append, "log", ""), "finite number"),
        (lambda: call_at(datetime(2030, 1, 1), append, "log", ""), "with a time zone"),  # noqa: DTZ001
        (lambda: cancel_timer("timer"), "the UUID from"),
    ],
)
async def test_mistake_is_refused_when_it_is_planned(memory_cluster, mistake, message):
    @remote(shards=logs)
    async def plan(log: str) -> None:
        mistake()

    node = await memory_cluster.worker("worker", plan)
    with pytest.raises(RemoteError, match=message):
        await node.run(plan, "log")


def test_planning_needs_a_transaction():
    with pytest.raises(RuntimeError, match="only during a call for a stored key"):
        call_soon(append, "log", "line")


async def test_nested_call_cannot_plan(memory_cluster):
    @remote(shards=logs)
    async def outer(log: str) -> None:
        await current_node().run(report, "acme", log, ["line"])

    node = await memory_cluster.worker("worker", outer, report)
    with pytest.raises(RemoteError, match="was made from a transaction"):
        await node.run(outer, "log")
