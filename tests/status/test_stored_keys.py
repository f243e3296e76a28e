"""What the status, the page, the table of functions and the metrics show about stored keys."""

import pickle  # noqa: TID251
from contextlib import suppress

import pytest
import trio

from barnacle_trio import (
    ProcessDown,
    Shards,
    Stored,
    call_later,
    call_soon,
    metrics,
    open_barnacle,
    remote,
)
from barnacle_trio._calls.stored.databases import statements
from barnacle_trio._calls.stored.databases.interface import Backlog, StoreError
from barnacle_trio._calls.stored.databases.memory_connection import SharedConnection
from barnacle_trio._calls.table.render import add_to_snapshot
from barnacle_trio._node.node import runtime_of
from barnacle_trio._status.render import MessageRates, page_snapshot, render_text
from barnacle_trio.testing import ScriptedStrategy
from tests.calls.stored.bank import balance, credit, wallets
from tests.calls.stored.stores import open_cluster
from tests.support.page_client import ask, open_page

letters = Stored("letters", str, int)


@remote(shards=letters)
async def send(address: str) -> None:
    if not letters.get(address):
        raise ValueError("it has no stamp")


@remote(shards=letters)
async def stamp(address: str) -> None:
    letters[address] = 1


@remote(shards=wallets)
async def order(owner: str, address: str) -> None:
    call_soon(send, address)


@remote(shards=wallets)
async def pay_later(owner: str, seconds: float) -> None:
    call_later(seconds, credit, owner, 1)


@remote(shards=Shards("wallets", str))
async def in_memory(owner: str) -> None:
    pass


SERVED = (credit, balance, order, pay_later)


class Faults:
    """Makes the store in memory slow or broken."""

    def __init__(self, monkeypatch):
        self.delay = 0.0
        self.error = None
        run = SharedConnection._run

        async def run_badly(connection, *args):
            await trio.sleep(self.delay)
            if self.error is not None:
                raise StoreError(self.error)
            return await run(connection, *args)

        monkeypatch.setattr(SharedConnection, "_run", run_badly)


@pytest.fixture
def faults(monkeypatch):
    return Faults(monkeypatch)


@pytest.fixture
async def cluster():
    async with open_cluster() as cluster:
        yield cluster


def text_of(node):
    return render_text(node.status().as_json())


def level(node):
    return node.status().headline.level


def measure(node, name, **labels):
    [metric] = (m for m in runtime_of(node).node_metrics.measure() if m.prometheus_name == name)
    return next((value for found, value in metric.samples if found == labels), None)


async def problems(node):
    table = await runtime_of(node).function_survey.table()
    return {
        (row["name"], problem["kind"]): problem["text"]
        for row in table["functions"]
        for problem in row["problems"]
    }


async def snapshot_of(node):
    table = await runtime_of(node).function_survey.table()
    return add_to_snapshot(page_snapshot(node.status().as_json(), MessageRates()), table)


async def try_call(node, function, *args):
    with suppress(TimeoutError, ProcessDown):
        await node.run(function, *args)


async def test_healthy_worker_with_watchers_and_timers(cluster, autojump_clock):
    node = await cluster.worker("a", *SERVED)
    caller = await cluster.caller()
    for number in range(12):
        await caller.run(pay_later, "acme", 3600 * (number % 2))
        async with caller.stream(wallets.watch, "acme") as states:
            await anext(states)
        async with caller.stream(wallets.scan) as rows:
            assert [row async for row in rows] or not number
    await trio.sleep(5)

    status = node.status()
    assert (status.headline.level, status.headline.findings) == ("alone", ())
    assert min(status.store.load_s, status.store.save_s) > 0
    assert "store     memory: available, loads take " in text_of(node)
    assert "stored    wallets: 0 conflicts\n" in text_of(node)
    assert "open keys" not in text_of(node)
    assert pickle.loads(pickle.dumps(status)).store == status.store  # noqa: S301

    snapshot = await snapshot_of(node)
    assert (await problems(node), snapshot["functions"]["notes"]) == ({}, [])
    assert [row.state for row in (*snapshot["store"], *snapshot["shards"])] == ["settled"] * 2
    assert measure(node, "barnacle_store_outage_seconds") == 0
    assert measure(node, "barnacle_store_statements_total", kind="save") == 12 + 6
    assert measure(node, "barnacle_store_statement_time_seconds_total", kind="save") > 0
    runs = {"function": "wallets.watch", "result": "cancelled"}  # An alert counts these.
    assert measure(node, "barnacle_function_runs_total", **runs) == 0

    await trio.sleep(70)
    assert node.status().store.save_s is None


async def test_deployment_with_watchers_and_planned_calls_shows_no_problem(cluster, autojump_clock):
    old, new = await cluster.worker("old", *SERVED), await cluster.worker("new", *SERVED)
    await cluster.settle(wallets)

    async def wait_for_payment(owner):
        async with new.stream(wallets.watch, owner) as states:
            await new.run(pay_later, owner, 5)
            while await anext(states) is None:
                pass

    async with trio.open_nursery() as nursery:
        for number in range(30):
            nursery.start_soon(wait_for_payment, f"owner{number}")
        await trio.sleep(1)
        await old.drain(2)

    assert (new.status().headline.findings, await problems(new)) == ((), {})
    for function in ("wallets.watch", "credit"):
        for outcome in ("error", "timeout", "overloaded", "lost"):  # An alert counts these.
            labels = {"function": function, "outcome": outcome}
            assert not measure(new, "barnacle_function_calls_total", **labels)


async def test_node_without_stored_keys_has_no_store(cluster, autojump_clock):
    node = await cluster.worker("a", in_memory)
    assert node.status().store is None
    assert "barnacle_store_outage_seconds 0" not in metrics.prometheus_text(node)
    assert (await snapshot_of(node))["store"] == []
    assert "stored" not in vars(runtime_of(node))


@pytest.mark.parametrize("has_lock", [False, True])
async def test_worker_that_loses_most_of_its_cluster_is_not_stopped(
    cluster, autojump_clock, has_lock
):
    node, *others = [await cluster.worker(name, *SERVED) for name in "abc"]
    async with open_barnacle(ScriptedStrategy([other.name for other in others]), node):
        if has_lock:
            await cluster.nursery.start(node.serve, remote(shards=Shards("rooms", str))(join))
        await trio.sleep(5)
        for other in others:
            cluster.network.cut(node.name, other.name)
        await trio.sleep(60)

        assert (node.status().stopped is not None) == has_lock
        assert measure(node, "barnacle_stopped") == has_lock
        assert ("stopped" in node.status().headline.text) == has_lock
        rows = page_snapshot(node.status().as_json(), MessageRates())["shards"]
        assert (rows[0].state, rows[0].lines) == ("settled", ["16 owned here"])


async def join(room: str) -> None:
    pass


async def test_outage_shows_everywhere_after_two_seconds(cluster, faults, autojump_clock):
    node = await cluster.worker("a", *SERVED)
    caller = await cluster.node("caller", [node])
    await caller.run(credit, "acme", 1)
    faults.error = "the disk is\n\x1b[2Jfull"
    cluster.nursery.start_soon(try_call, caller, credit, "acme", 1)
    await trio.sleep(1.5)
    assert (level(node), await problems(caller)) == ("whole", {})

    await trio.sleep(3.5)
    status = node.status()
    assert (status.headline.level, status.headline.text) == (
        "needs_you",
        "The store is unavailable",
    )
    [finding] = status.headline.findings
    assert finding.text.startswith("the store memory has been unavailable for 5.0 s: the disk is")
    assert finding.text.isprintable()
    assert measure(node, "barnacle_store_outage_seconds") == pytest.approx(5)
    assert (await problems(caller)).keys() == {(f.__name__, "store") for f in SERVED}

    here, elsewhere = await snapshot_of(node), await snapshot_of(caller)
    assert here["store"][0].state == "failing"
    assert here["headline"]["text"] == "The store is unavailable"
    assert elsewhere["headline"]["text"] == "The store of 4 functions is unavailable"

    faults.error = None
    await trio.sleep(2)
    assert (level(node), await problems(caller)) == ("whole", {})


@pytest.mark.slow
@pytest.mark.parametrize(("delay", "keys"), [(0.7, 1), (0.7, 1000), (8, 1000)])
async def test_calls_that_wait_for_the_database_need_no_slots(
    cluster, faults, autojump_clock, delay, keys
):
    node = await cluster.worker("a", credit.implement(credit, max_concurrent=1))
    caller = await cluster.caller()
    faults.delay = delay
    texts = set()
    for number in range(40):
        function = credit.options(timeout=(0.5, 5)[number % 2])
        cluster.nursery.start_soon(try_call, caller, function, f"owner{number % keys}", 1)
        await trio.sleep(0.25)
        if number % 8 == 7:
            texts.update((await problems(node)).values())

    assert any("which is waiting for the database" in text for text in texts)
    assert not [text for text in texts if "slots" in text or "max_concurrent" in text]


async def test_worker_beside_plain_shards_says_why_and_is_not_ready(cluster):
    await cluster.worker("old", in_memory)
    await cluster.workers[0].run(in_memory, "acme")
    node = await cluster.worker("new", *SERVED)
    grants = runtime_of(node).stored.served["wallets"].grants
    while grants.refusal is None:
        await grants.changed.wait()

    assert level(node) == "needs_you"
    assert "this worker takes no keys of 'wallets', because old@memory serves" in text_of(node)
    assert measure(node, "barnacle_stored_refused", stored="wallets") == 1
    snapshot = page_snapshot(node.status().as_json(), MessageRates())
    assert [row.state for row in (*snapshot["store"], *snapshot["shards"])] == ["failing"] * 2

    async with open_page(node) as port:
        assert (await ask(port, "/ready")).status == 503
        await cluster.stop(cluster.workers[0])
        await node.run(credit, "acme", 1)
        assert (await ask(port, "/ready")).status == 200
    assert measure(node, "barnacle_stored_refused", stored="wallets") == 0


async def test_only_lasting_conflicts_are_a_problem(cluster, autojump_clock):
    one = await cluster.worker("one", *SERVED)
    other = await cluster.worker("other", *SERVED, peers=())

    async def conflict(times):
        for _ in range(times):
            await one.run(credit, "acme", 1)
            await other.run(credit.options(retries=1), "acme", 1)
            with pytest.raises(ProcessDown):
                await one.run(credit, "acme", 1)

    await conflict(10)
    assert measure(one, "barnacle_stored_conflicts_total", stored="wallets") == 10
    assert "stored    wallets: 10 conflicts\n" in text_of(one)
    assert level(one) == "alone"

    await trio.sleep(40)
    await conflict(1)
    assert one.status().headline.text == "Stored keys have two owners"
    await trio.sleep(40)
    assert level(one) == "alone"


async def test_failing_planned_call_shows_until_it_succeeds(cluster, autojump_clock):
    node = await cluster.worker("a", order, send, stamp)
    for _ in range(2):
        await node.run(order, "acme", "home")
    await trio.sleep(5)
    assert node.status().headline.text == "Planned calls are failing"
    assert measure(node, "barnacle_stored_planned_calls", stored="letters", state="failing") == 1

    await trio.sleep(120)
    assert "letters: 1 failing planned call. To see the errors" in text_of(node)

    await node.run(stamp, "home")
    await trio.sleep(70)
    assert level(node) == "alone"
    assert measure(node, "barnacle_stored_planned_calls", stored="letters", state="failing") == 0


async def test_planned_call_that_no_worker_serves_becomes_overdue(cluster, autojump_clock):
    node = await cluster.worker("a", order)
    await node.run(order, "acme", "home")
    await trio.sleep(55)
    assert level(node) == "alone"

    await trio.sleep(10)
    assert node.status().headline.text == "Planned calls are overdue"
    assert "stored    letters: not served here, 1 overdue planned call\n" in text_of(node)
    assert measure(node, "barnacle_stored_planned_calls", stored="letters", state="overdue") == 1


async def test_names_from_the_store_are_bounded_and_escaped(cluster, autojump_clock):
    node = await cluster.worker("a", order)
    await trio.sleep(1)
    runtime_of(node).stored.figures.backlogs = [
        Backlog(f"{number}\x1b" * 500, 0, statements.MAX_COUNTED, 0) for number in range(500)
    ]
    status = node.status()
    assert (len(status.store.stored), len(status.headline.findings)) == (101, 5)
    assert all(info.name.isprintable() and len(info.name) < 120 for info in status.store.stored)
    assert "at least 10000 failing planned calls" in text_of(node)
    assert len(runtime_of(node).view.encoded(10_000)) <= 10_000
