"""The table of functions, as nodes collect it from each other."""

import json
import re
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress

import pytest
import trio

from barnacle_trio import Atom, RemoteError, current_node, open_node, remote
from barnacle_trio._calls.table.render import render_table
from barnacle_trio._node.monitoring import function_survey
from barnacle_trio._node.node import runtime_of
from tests.calls.remote.shop import (
    CALLER,
    ONE,
    ORDER,
    TWO,
    OutOfStock,
    discount,
    open_cluster,
    read,
    tokens,
)
from tests.support.beam import COOKIE, unique


@remote(max_concurrent=2)
async def embed(seconds: float) -> float:
    await trio.sleep(seconds)
    return 1 / seconds


async def table_of(node):
    await trio.sleep(1)  # The previous table expires.
    return await runtime_of(node).function_survey.table()


async def row_of(node, name="embed"):
    return next(row for row in (await table_of(node))["functions"] if row["name"] == name)


def problems(row):
    return {problem["kind"]: problem["text"] for problem in row["problems"]}


async def call(node, function, *args):
    with suppress(TimeoutError, RemoteError):
        await node.run(function, *args)


async def test_uncalled_functions_and_streams_are_listed(autojump_clock):
    async with open_cluster(embed, tokens, workers=(TWO, ONE)) as (caller, *_):
        table = await table_of(caller)

    assert [row["name"] for row in table["functions"]] == ["embed", "tokens"]
    assert table["functions"][0] == {
        "name": "embed",
        "signature": "(seconds: float) -> float",
        "workers": [ONE, TWO],
        "worker_count": 2,
        "slots": 4,
        **dict.fromkeys(["used_slots", "waiting", "longest_wait_s", "calls_per_s"], 0),
        **dict.fromkeys(["errors", "given_up", "stuck_calls"], 0),
        "median_s": None,
        "p95_s": None,
        "problems": [],
    }
    assert (table["complete"], table["unreported"]) == (True, [])


async def test_run_times_and_errors_cover_last_minute(autojump_clock):
    async with open_cluster(embed, workers=(ONE, TWO)) as (caller, *_):
        for seconds in [0.2] * 17 + [2, 2, 0]:
            await call(caller, embed, seconds)
        await call(caller, embed.options(timeout=0.2), 9)

        row = await row_of(caller)
        assert (row["median_s"], row["p95_s"], row["errors"], row["given_up"]) == (0.2, 2, 1, 1)
        assert 1.4 <= row["calls_per_s"] <= 2.1

        await trio.sleep(65)
        row = await row_of(caller)
        assert (row["median_s"], row["errors"], row["given_up"]) == (None, 0, 0)


async def test_failed_streams_are_errors_but_declared_exceptions_are_not():
    @remote
    def broken() -> Iterator[str]:
        raise RuntimeError("out of memory")
        yield

    async with open_cluster(broken, discount) as (caller, _worker):
        with pytest.raises(RemoteError):
            await read(caller, broken)
        with pytest.raises(OutOfStock):
            await caller.run(discount, ORDER, percent=200)
        table = await runtime_of(caller).function_survey.table()

    assert [(row["name"], row["errors"]) for row in table["functions"]] == [
        ("broken", 1),
        ("discount", 0),
    ]


@pytest.mark.parametrize("asks_caller", [True, False])
async def test_queue_of_caller_is_counted_once(autojump_clock, network, asks_caller):
    async with AsyncExitStack() as stack:
        caller, viewer, *workers = [
            await stack.enter_async_context(network.open_node(name))
            for name in (CALLER, "viewer@h", ONE, TWO)
        ]
        nursery = await stack.enter_async_context(trio.open_nursery())
        for worker in workers:
            await nursery.start(worker.serve, embed)
            await caller.connect(worker.name)
            await viewer.connect(worker.name)
        if asks_caller:
            await viewer.connect(CALLER)

        for _ in range(4):
            nursery.start_soon(call, caller, embed, 30)
        await trio.sleep(1)
        for timeout in [7] * 50 + [12] * 10:
            nursery.start_soon(call, caller, embed.options(timeout=timeout), 30)

        await trio.sleep(1)
        row = await row_of(viewer)
        assert (row["used_slots"], row["waiting"], row["problems"]) == (4, 60, [])

        await trio.sleep(1)
        assert problems(await row_of(viewer)) == {
            "queue": "60 calls are waiting, for up to 4.0 s: add workers, or raise max_concurrent"
        }

        await trio.sleep(4)
        row = await row_of(viewer)
        assert (row["waiting"], row["given_up"]) == (10, 50)

        await trio.sleep(5)
        row = await row_of(viewer)
        assert (row["waiting"], row["given_up"], row["problems"]) == (0, 60, [])

        await trio.sleep(70)
        assert (await row_of(viewer))["given_up"] == 0
        nursery.cancel_scope.cancel()


async def test_stream_is_given_up_only_if_left_early(autojump_clock):
    async with open_cluster(tokens) as (caller, _worker):
        for _ in range(20):
            await read(caller, tokens, "a b", pause=0.1)
        # The worker learns of the reader's end and of the job's cancellation in either order.
        for _ in range(100):
            async with caller.stream(tokens, "a b", pause=0.2) as items:
                await anext(items)
        row = await row_of(caller, "tokens")
        assert (row["given_up"], row["errors"], row["median_s"]) == (100, 0, 0.2)


async def test_new_worker_does_not_count_what_was_given_up_before(autojump_clock, network):
    async with (
        network.open_node(CALLER) as caller,
        network.open_node(ONE) as worker,
        network.open_node("viewer@h") as viewer,
        trio.open_nursery() as nursery,
    ):
        await call(caller, embed.options(timeout=1), 1)
        await nursery.start(worker.serve, embed)
        for node in (caller, viewer):
            await node.connect(ONE)
        for _ in range(3):
            nursery.start_soon(call, caller, embed, 30)
        await trio.sleep(2)

        row = await row_of(viewer)
        assert (row["waiting"], row["given_up"]) == (1, 0)
        nursery.cancel_scope.cancel()


async def test_call_given_up_just_before_exit_is_counted(autojump_clock, network):
    async with network.open_node(ONE) as worker, trio.open_nursery() as nursery:
        await nursery.start(worker.serve, embed)
        for _ in range(2):
            nursery.start_soon(call, worker, embed, 30)
        async with network.open_node(CALLER) as script:
            await script.connect(ONE)
            await call(script, embed.options(timeout=2.5), 1)

        async with network.open_node(CALLER) as next_script:
            await next_script.connect(ONE)
            assert (await row_of(next_script))["given_up"] == 1
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_batches_that_outlast_timeouts_are_marked_and_logged(autojump_clock, caplog):
    async def model(seconds):
        await trio.sleep(sum(seconds))
        return seconds

    async def call_often(timeout):
        async with trio.open_nursery() as calls:
            for _ in range(400):
                calls.start_soon(call, caller, embed.options(timeout=timeout), 0.1)
                await trio.sleep(0.03)

    async with open_cluster(embed.implement(model, batch=32, max_concurrent=1)) as (caller, _):
        await call_often(timeout=60)
        assert (await row_of(caller))["problems"] == []

        await trio.sleep(70)
        await call_often(timeout=1.5)
        text = problems(await row_of(caller))["batch"]

    assert text.startswith(f"on {ONE}, ")
    assert "lower batch=32" in text
    assert caplog.text.count("lower batch=32") == 1


@pytest.mark.parametrize("is_input_bad", [False, True])
async def test_worker_is_named_if_calls_fail_only_there(autojump_clock, is_input_bad):
    async def broken(seconds):
        raise RuntimeError("CUDA error")

    async with open_cluster(embed) as (caller, _worker), trio.open_nursery() as nursery:
        await nursery.start(caller.serve, embed.implement(broken))
        for node in [CALLER] * 12 + [ONE] * 10:
            await call(caller, embed.options(node=node), 0 if is_input_bad else 0.1)
        found = problems(await row_of(caller))
        nursery.cancel_scope.cancel()

    assert list(found) == ["errors"]
    assert found["errors"].startswith(
        "22 of 22 calls" if is_input_bad else f"12 of 12 calls on {CALLER} have failed"
    )
    assert ("other workers" in found["errors"]) is not is_input_bad


async def test_free_slots_of_draining_worker_are_not_counted(autojump_clock):
    async with (
        open_cluster(embed, workers=(ONE, TWO)) as (caller, one, _two),
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(call, caller, embed.options(node=ONE), 5)
        await trio.sleep(1)
        nursery.start_soon(one.drain, 30)
        table = await table_of(caller)

    assert [(row["used_slots"], row["slots"]) for row in table["functions"]] == [(1, 3)]
    assert render_table(table)[-1].endswith(f"cordoned workers are not counted: {ONE}.")


async def test_calls_without_worker_are_listed(autojump_clock):
    async with open_cluster(tokens) as (caller, worker), trio.open_nursery() as nursery:
        nursery.start_soon(call, caller, embed.options(timeout=9), 1)
        await trio.sleep(4)
        assert problems(await row_of(worker)) == {
            "queue": "1 call is waiting, for up to 5.0 s, and no node serves it"
        }


async def test_stuck_call_is_marked_until_it_ends(autojump_clock):
    @remote
    async def stubborn() -> None:
        with trio.CancelScope(shield=True):
            await trio.sleep(20)

    async with open_cluster(stubborn) as (caller, _worker):
        await call(caller, stubborn.options(timeout=1))
        await trio.sleep(8)
        row = await row_of(caller, "stubborn")
        assert (row["problems"], row["given_up"]) == ([], 1)

        await trio.sleep(2)
        text = problems(await row_of(caller, "stubborn"))["stuck"]
        assert text.startswith(f"a call on {ONE} still runs 12 s after it was cancelled, in ")
        assert "test_cluster.py" in text

        await trio.sleep(10)
        row = await row_of(caller, "stubborn")
        assert (row["problems"], row["used_slots"], row["given_up"]) == ([], 0, 1)


async def test_lock_around_nested_call_of_one_slot_is_marked(autojump_clock):
    lock = trio.Lock()

    @remote(max_concurrent=1)
    async def order() -> None:
        async with lock:
            await current_node().run(embed, 1)

    async with open_cluster(order, embed) as (caller, _worker), trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(call, caller, order.options(timeout=30))
        await trio.sleep(15)
        found = problems(await row_of(caller, "order"))
        await trio.sleep(20)
        assert (await row_of(caller, "order"))["problems"] == []

    assert len(set(re.findall(r"test_cluster\.py:\d+", found["deadlock"]))) == 2
    assert found["deadlock"].endswith("raise max_concurrent")
    assert "add workers" not in found["queue"]


async def test_differing_signatures_are_marked(autojump_clock):
    @remote(name="embed")
    async def other(text: str) -> float: ...

    async with open_cluster(embed) as (caller, _worker), trio.open_nursery() as nursery:
        assert (await row_of(caller))["problems"] == []
        await nursery.start(caller.serve, other)
        assert problems(await row_of(caller)) == {
            "signatures": f"its signatures differ: (text: str) -> float on {CALLER}; "
            f"(seconds: float) -> float on {ONE}"
        }
        nursery.cancel_scope.cancel()


async def test_function_leaves_table_when_no_longer_served(autojump_clock):
    async with open_cluster(tokens) as (caller, worker):
        async with trio.open_nursery() as nursery:
            await nursery.start(worker.serve, embed)
            await caller.run(embed, 1)
            nursery.cancel_scope.cancel()
        assert [row["name"] for row in (await table_of(caller))["functions"]] == ["tokens"]


async def test_frozen_worker_is_known_from_groups(autojump_clock, network):
    async with (
        network.open_node(CALLER) as caller,
        network.open_node(ONE) as worker,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(worker.serve, embed, tokens)
        await caller.connect(ONE)
        await caller.workers(embed)
        network.cut(CALLER, ONE)

        table = await table_of(caller)
        assert table["unreported"] == [ONE]
        assert [(row["name"], row["workers"], row["slots"]) for row in table["functions"]] == [
            ("embed", [ONE], None),
            ("tokens", [ONE], None),
        ]
        assert problems(table["functions"][0])["timeouts"].startswith("no worker responds")
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_asked", [False, True])
async def test_lost_worker_has_not_responded(autojump_clock, network, is_asked):
    async with network.open_node(CALLER) as caller, network.open_node(ONE):
        await caller.connect(ONE)
        await trio.sleep(1)
        network.cut(CALLER, ONE)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(table_of, caller)
            await trio.sleep(1.1 if is_asked else 0)
            await caller.disconnect(ONE)
        assert runtime_of(caller).function_survey.is_unanswered


async def test_worker_can_refuse_to_report():
    async with (
        open_node(unique("private"), cookie=COOKIE, answer_status=False) as worker,
        open_node(unique("viewer"), cookie=COOKIE) as viewer,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(worker.serve, embed)
        reply = await viewer.call(("barnacle_trio", worker.name), (Atom("functions"), 1))
        assert reply == (Atom("error"), Atom("switched_off"))

        await viewer.wait_for_members("pg", Atom("remote:embed"))
        table = await runtime_of(viewer).function_survey.table()
        assert (table["unreported"], table["functions"][0]["signature"]) == ([worker.name], None)
        assert table["functions"][0]["problems"] == []
        assert not runtime_of(viewer).function_survey.is_unanswered
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_known", [False, True])
async def test_silent_worker_beside_others_is_only_a_note(autojump_clock, network, is_known):
    async with (
        network.open_node(CALLER) as caller,
        network.open_node(ONE) as silent,
        network.open_node(TWO) as other,
        trio.open_nursery() as nursery,
    ):
        for worker in (silent, other):
            await caller.connect(worker.name)
            if is_known:
                await nursery.start(worker.serve, embed)
        await caller.workers(embed)
        network.cut(CALLER, ONE)
        table = await table_of(caller)
        nursery.cancel_scope.cancel()

    assert not any(row["problems"] for row in table["functions"])
    assert render_table(table)[-1].startswith(f"No numbers from {ONE}")
    assert "no functions are served" not in render_table(table)


@pytest.mark.parametrize(
    "request_term",
    [
        (Atom("functions"), 1),
        (Atom("status"), 1),
        (Atom("function_report"), ([], 10, 10_000)),
    ],
    ids=lambda term: term[0].name,
)
async def test_reply_that_its_tag_makes_too_large_is_dropped(request_term):
    async with (
        open_node(unique("small"), cookie=COOKIE, max_message=1000) as worker,
        open_node(unique("viewer"), cookie=COOKIE) as viewer,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(worker.serve, *numbered_functions(30))
        service = ("barnacle_trio", worker.name)
        async with viewer.open_mailbox() as mailbox:
            for tag in (bytes(66_000), Atom("small")):
                await viewer.send(service, (Atom("$gen_call"), (mailbox.pid, tag), request_term))
            with trio.fail_after(10):
                tag, (status, _json) = await mailbox.receive()
        assert (tag, status) == (Atom("small"), Atom("ok"))
        nursery.cancel_scope.cancel()


def numbered_functions(count):
    return [remote(embed.implementation, name=f"f{n:04}", max_concurrent=1) for n in range(count)]


async def test_unchanged_declarations_are_not_sent_again(autojump_clock):
    async with open_cluster(*numbered_functions(100), workers=(ONE, TWO)) as (caller, *_):
        first = await table_of(caller)
        before = caller.status().node.received_bytes
        assert await table_of(caller) == first
        assert caller.status().node.received_bytes - before < 1500
        assert len(first["functions"]) == 100


async def test_peers_share_limit_on_rows(autojump_clock, monkeypatch):
    monkeypatch.setattr(function_survey, "MAX_SURVEY_ROWS", 4)
    functions = numbered_functions(5)
    async with open_cluster(*functions, workers=(ONE, TWO)) as (caller, *workers):
        for function in functions:
            for worker in workers:
                await caller.run(function.options(node=worker.name), 0.1)
        table = await table_of(caller)

    assert not table["complete"]
    assert [row["worker_count"] for row in table["functions"]] == [2] * 5
    assert sum(row["median_s"] is not None for row in table["functions"]) == 2


@pytest.mark.slow
async def test_table_is_cut_to_fit_into_message():
    async with (
        open_node(unique("worker"), cookie=COOKIE, max_message=65536) as worker,
        open_node(unique("viewer"), cookie=COOKIE) as caller,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(worker.serve, *numbered_functions(600))
        _ok, encoded = await caller.call(("barnacle_trio", worker.name), (Atom("functions"), 1))
        table = json.loads(encoded)
        assert len(table["functions"]) == table["left_out"] == 300
        nursery.cancel_scope.cancel()
