"""A function is marked if its last worker was lost, or if no worker is in service."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from barnacle_trio import epmd, metrics, open_barnacle, remote
from barnacle_trio._calls.table.render import render_table
from barnacle_trio._node.node import runtime_of
from barnacle_trio._status.render import render_text

MAILER, SPARE, OTHER = "mailer@h", "spare@h", "other@h"


@remote
async def send_mail() -> None:
    pass


@remote
async def read_mail() -> AsyncIterator[str]:
    yield "hello"


@remote
async def greet() -> None:
    pass


@remote
async def export() -> None:
    await trio.sleep_forever()


@asynccontextmanager
async def open_worker(network, name, *functions, peer=None):
    async with network.open_node(name) as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve, *functions)
        if peer is not None:
            await node.connect(peer)
        await trio.sleep(1)
        yield node
        nursery.cancel_scope.cancel()


async def marks(node):
    """Return the problems of each function in the table. The metrics and the status must agree."""
    await trio.sleep(6)  # The previous table and metrics expire.
    table = await runtime_of(node).function_survey.table()
    found = {row["name"]: [item["kind"] for item in row["problems"]] for row in table["functions"]}

    status = node.status()
    for kind in ("lost", "out_of_service"):
        marked = {name for name, kinds in found.items() if kind in kinds}
        [metric] = (m for m in metrics.read_metrics(node) if m.name == f"barnacle.function.{kind}")
        assert {sample.labels["function"] for sample in metric.samples} == marked
        assert {item.name for item in status.unserved_functions if item.kind == kind} == marked
        assert all(f"warning   {name}: " in render_text(status.as_json()) for name in marked)
        assert not marked or status.headline.level in ("needs_you", "cut_off")
    return found


async def crash(network, other, name, *functions):
    """Run a worker that raises an exception. It withdraws its functions before it disconnects."""
    async with open_barnacle(epmd([name]), other):
        with suppress(ExceptionGroup):
            async with open_worker(network, name, *functions, peer=OTHER):
                raise ZeroDivisionError
        await trio.sleep(0.1)


@pytest.mark.slow
@pytest.mark.parametrize("function", [send_mail, read_mail])
async def test_function_of_a_silent_worker_is_marked_for_an_hour(autojump_clock, network, function):
    async with (
        open_worker(network, OTHER, greet) as other,
        open_worker(network, MAILER, function, greet, peer=OTHER),
    ):
        network.cut(MAILER, OTHER)
        await trio.sleep(3500)
        assert await marks(other) == {function.name: ["lost"], "greet": []}
        await trio.sleep(200)
        assert await marks(other) == {"greet": []}


@pytest.mark.parametrize("has_crashed", [True, False])
async def test_crash_counts_even_if_no_barnacle_wants_the_worker(
    autojump_clock, network, has_crashed
):
    async with open_worker(network, OTHER, greet) as other:
        with suppress(ExceptionGroup):
            async with open_worker(network, MAILER, send_mail, peer=OTHER):
                if has_crashed:
                    raise ZeroDivisionError
        assert (await marks(other)).get("send_mail") == (["lost"] if has_crashed else None)


async def test_node_that_connects_later_learns_of_the_loss(autojump_clock, network):
    async with open_worker(network, OTHER, greet) as other, network.open_node("new@h") as viewer:
        await crash(network, other, MAILER, send_mail)
        await trio.sleep(80)
        await viewer.connect(OTHER)
        row, _greet = (await runtime_of(viewer).function_survey.table())["functions"]

    assert (row["name"], row["worker_count"]) == ("send_mail", 0)
    text = f"its last worker, {MAILER}, was lost 1 min 20 s ago"
    assert row["problems"] == [{"kind": "lost", "text": text}]


async def test_function_that_was_served_again_goes_with_its_worker(autojump_clock, network):
    async with open_worker(network, OTHER, greet) as other:
        await crash(network, other, MAILER, send_mail)
        assert len(runtime_of(other).view.workers.lost()) == 1
        async with open_worker(network, SPARE, send_mail, peer=OTHER):
            await trio.sleep(5)  # Nobody reads the table or the metrics meanwhile.
        assert await marks(other) == {"greet": []}


async def test_only_the_last_worker_counts(autojump_clock, network):
    async with open_worker(network, OTHER, greet) as other:
        async with open_worker(network, SPARE, send_mail, peer=OTHER):
            await crash(network, other, MAILER, send_mail)
        assert await marks(other) == {"greet": []}


async def test_function_that_was_withdrawn_long_before_is_not_lost(autojump_clock, network):
    async with open_worker(network, OTHER, greet) as other, network.open_node(MAILER) as mailer:
        await mailer.connect(OTHER)
        with trio.move_on_after(5):
            await mailer.serve(send_mail)
        await trio.sleep(60)
        network.cut(MAILER, OTHER)
        await trio.sleep(20)
        assert await marks(other) == {"greet": []}


async def test_cordoned_worker_does_not_replace_the_lost_one(autojump_clock, network):
    async with (
        open_worker(network, OTHER, greet) as other,
        open_worker(network, SPARE, send_mail, peer=OTHER) as spare,
    ):
        await spare.cordon()
        await crash(network, other, MAILER, send_mail)
        assert (await marks(other))["send_mail"] == ["lost", "out_of_service"]
        await spare.uncordon()
        assert (await marks(other))["send_mail"] == []


@pytest.mark.parametrize("function", [send_mail, read_mail])
async def test_function_of_a_cordoned_worker_can_be_lost(autojump_clock, network, function):
    async with (
        open_worker(network, OTHER, greet) as other,
        open_worker(network, MAILER, function, peer=OTHER) as mailer,
    ):
        await mailer.cordon()
        await trio.sleep(60)
        network.cut(MAILER, OTHER)
        await trio.sleep(70)
        assert await marks(other) == {function.name: ["lost"], "greet": []}


@asynccontextmanager
async def draining(node):
    """Keep a drain unfinished during the block, by means of a running call."""
    async with trio.open_nursery() as nursery:
        await nursery.start(node.serve, export)
        nursery.start_soon(node.run, export.options(node=node.name))
        await trio.sleep(1)
        nursery.start_soon(node.drain, 600)
        await trio.sleep(1)
        yield
        nursery.cancel_scope.cancel()


async def test_draining_worker_does_not_replace_the_lost_one(autojump_clock, network):
    async with open_worker(network, OTHER, greet) as other:
        async with open_worker(network, SPARE, send_mail, peer=OTHER) as spare, draining(spare):
            await crash(network, other, MAILER, send_mail)
        assert (await marks(other))["send_mail"] == ["lost"]


@pytest.mark.parametrize("function", [send_mail, read_mail])
async def test_function_is_marked_only_while_all_workers_are_cordoned(
    autojump_clock, network, function
):
    async with (
        open_worker(network, MAILER, function) as mailer,
        open_worker(network, SPARE, function, peer=MAILER) as spare,
    ):
        await mailer.cordon()
        for node in (mailer, spare):
            assert await marks(node) == {function.name: []}
            assert node.status().headline.level == "whole"

        await spare.cordon()
        for node in (mailer, spare):
            assert await marks(node) == {function.name: ["out_of_service"]}
        _titles, row, _, problem, _note = render_table(
            await runtime_of(spare).function_survey.table()
        )
        assert f"{MAILER} and 1 more are cordoned or draining" in problem
        assert row.split()[2:10] == ["2", "0/0", "-", "0", "-", "-", "0", "-"]

        await mailer.uncordon()
        assert await marks(spare) == {function.name: []}


@pytest.mark.parametrize("function", [send_mail, read_mail])
async def test_draining_worker_is_marked_until_its_successor_serves(
    autojump_clock, network, function
):
    async with (
        open_worker(network, OTHER, greet) as other,
        open_worker(network, MAILER, function, peer=OTHER) as mailer,
        draining(mailer),
    ):
        assert (await marks(other))[function.name] == ["out_of_service"]
        async with open_worker(network, SPARE, function, peer=OTHER):
            assert (await marks(other))[function.name] == []


async def test_rolling_deployment_is_never_marked(autojump_clock, network):
    async with (
        open_worker(network, OTHER, greet) as other,
        open_worker(network, MAILER, send_mail, read_mail, peer=OTHER) as old,
        open_worker(network, SPARE, send_mail, read_mail, export, peer=OTHER),
    ):
        async with draining(old):
            assert not any((await marks(other)).values())
        assert not any((await marks(other)).values())
        assert other.status().headline.level == "whole"


async def test_cordoned_worker_that_sends_no_report_is_marked(autojump_clock, network):
    async with open_worker(network, MAILER, send_mail) as mailer, network.open_node(OTHER) as other:
        runtime_of(mailer).status_service._enabled = False  # as with `answer_status=False`
        await mailer.cordon()
        await other.connect(MAILER)
        assert await marks(other) == {"send_mail": ["out_of_service"]}
