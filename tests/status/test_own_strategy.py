"""What the log and the status say about a user's strategy that does not work."""

import logging
import pickle  # noqa: TID251 - only the test's own pickles are loaded
import threading
from itertools import cycle

import pytest
import trio

from barnacle_trio import DiscoveryError, epmd, fallback, merge, only, open_barnacle, rename
from barnacle_trio._status.render import render_text
from barnacle_trio.testing import ScriptedStrategy
from tests.support.memory_pairs import B
from tests.support.process import until


class ReadTimeout(Exception):
    """Like the timeouts of HTTP clients, this is raised without a message."""


async def timeout(_local):
    await trio.lowlevel.checkpoint()
    try:
        raise ReadTimeout
    except ReadTimeout as error:
        raise DiscoveryError(str(error)) from error


async def timeout_with_prefix(_local):
    await trio.lowlevel.checkpoint()
    try:
        raise ReadTimeout
    except ReadTimeout as error:
        raise DiscoveryError(f"inventory: {error}")  # noqa: B904 - users forget the cause too


async def timeout_outside_its_handler(_local):
    await trio.lowlevel.checkpoint()
    raise DiscoveryError("inventory: ") from ReadTimeout()


def bug(_local):
    return {"items": []}["nodes"]


def addresses(_local):
    return ["10.0.0.12", "10.0.0.11"]


def in_a_nursery(strategy):
    async def run_concurrently(local):
        async with trio.open_nursery() as nursery:  # noqa: ASYNC112 - it makes the group
            nursery.start_soon(strategy, local)

    return run_concurrently


def discovery_lines(node):
    lines = render_text(node.status().as_json()).splitlines()
    return "\n".join(line for line in lines if line.startswith("discovery"))


@pytest.mark.parametrize(
    "wrap",
    [
        lambda strategy: strategy,
        lambda strategy: merge(strategy, strategy),
        lambda strategy: merge(strategy, epmd([B])),
        lambda strategy: fallback(ScriptedStrategy(OSError("down")), strategy),
    ],
    ids=["only", "merge", "merge with one that works", "fallback"],
)
@pytest.mark.parametrize(
    ("strategy", "cause"),
    [
        (timeout, "ReadTimeout"),
        (timeout_with_prefix, "inventory: ReadTimeout"),
        (timeout_outside_its_handler, "inventory: ReadTimeout"),
        (in_a_nursery(timeout), "ReadTimeout"),
        (bug, "KeyError"),
        (in_a_nursery(ScriptedStrategy(KeyError("nodes"))), "KeyError"),
        (addresses, "10.0.0.11"),
    ],
    ids=[
        "timeout",
        "prefix",
        "only a cause",
        "timeout in a group",
        "bug",
        "bug in a group",
        "addresses",
    ],
)
async def test_log_and_status_name_the_cause(autojump_clock, a, b, caplog, wrap, strategy, cause):
    async with open_barnacle(wrap(strategy), a):
        await trio.sleep(1)
        assert discovery_lines(a).count(cause) in (1, 2)  # `merge` names it for each part.
    assert cause in caplog.text


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("bad gateway\r\nretry \x1b[2Jlater", r"bad gateway retry \x1b[2Jlater"),
        ("x" * 10_000, "x" * 500 + "..."),
        ("inventory: ", "inventory: "),
    ],
    ids=["control characters", "long", "no cause"],
)
async def test_status_has_the_error_as_one_safe_line(autojump_clock, a, message, expected):
    async with open_barnacle(ScriptedStrategy(DiscoveryError(message)), a):
        await trio.sleep(1)
        assert a.status().barnacles[0].discovery.error == expected


async def test_fallback_logs_the_cause(autojump_clock, a, b, caplog):
    async with open_barnacle(fallback(timeout, epmd([B])), a) as barnacle:
        await barnacle.wait_for_nodes(1)
    assert "timeout: ReadTimeout; falling back to" in caplog.text


@pytest.mark.parametrize(("later", "nodes"), [([], set()), (DiscoveryError("empty"), {B})])
async def test_merged_source_keeps_its_nodes_only_if_it_raises(autojump_clock, a, b, later, nodes):
    async with open_barnacle(merge(ScriptedStrategy([B], later), epmd([a.name])), a) as barnacle:
        await trio.sleep(120)
        assert barnacle.nodes.value == nodes


async def test_invalid_name_is_an_error_only_without_valid_ones(autojump_clock, a, b):
    async def refresh(*names):
        strategy.answer = names
        await barnacle.refresh()
        return a.status().barnacles[0].discovery

    strategy = ScriptedStrategy([])
    async with open_barnacle(strategy, a) as barnacle:
        discovery = await refresh("10.0.0.11")
        assert "'10.0.0.11'" in discovery.error
        assert discovery_lines(a).count("10.0.0.11") == 1

        discovery = await refresh("10.0.0.11", B)
        assert discovery.error is None
        assert "'10.0.0.11'" in discovery.ignored

        discovery = await refresh(B)
        assert (discovery.error, discovery.ignored) == (None, None)


async def test_object_without_repr_is_named_after_its_class(autojump_clock, a):
    class Inventory:
        def __call__(self, _local):
            return []

    async with open_barnacle(Inventory(), a), open_barnacle(merge(Inventory()), a):
        labels = [barnacle.discovery.strategy for barnacle in a.status().barnacles]
    assert labels == ["Inventory", "merge(Inventory)"]


async def test_recovery_from_a_bug_is_logged_once(autojump_clock, a, b, caplog):
    caplog.set_level(logging.INFO)
    async with open_barnacle(ScriptedStrategy([B], KeyError("nodes"), [B]), a):
        await trio.sleep(60)
    assert caplog.messages.count("[barnacle] discovery works again") == 1


@pytest.mark.slow
async def test_bug_in_every_second_round_does_not_flood_the_log(autojump_clock, a, caplog):
    results = cycle([{"nodes": []}, {}])

    async def unreliable(_local):
        await trio.lowlevel.checkpoint()
        return next(results)["nodes"]

    caplog.set_level(logging.INFO)
    async with open_barnacle(unreliable, a) as barnacle:
        await trio.sleep(1800)
        assert barnacle.status().restarts > 300
    assert len(caplog.records) < 20


@pytest.mark.slow
@pytest.mark.parametrize("outage_at", range(600, 900, 50))
async def test_lasting_outage_after_frequent_crashes_is_logged(
    outage_at, autojump_clock, a, caplog
):
    results = cycle([{"nodes": []}] * 3 + [{}])

    async def unreliable(_local):
        await trio.lowlevel.checkpoint()
        if trio.current_time() > outage_at:
            raise DiscoveryError("inventory: connection refused")
        return next(results)["nodes"]

    async with open_barnacle(unreliable, a):
        await trio.sleep_until(outage_at + 75)
        assert "discovery failed: 'inventory: connection refused'" in caplog.messages[-1]
        await trio.sleep(400)
    assert caplog.text.count("connection refused") == 1


class InventoryError(DiscoveryError):
    """It keeps its arguments in ``args``, so that it can be pickled."""

    def __init__(self, url, cause):
        super().__init__(f"{url}: {cause}")
        self.args = (url, cause)

    def __str__(self):
        url, cause = self.args
        return f"{url}: {cause}"


async def test_subclass_keeps_its_own_args(autojump_clock, a):
    async def inventory(_local):
        await trio.lowlevel.checkpoint()
        raise InventoryError("inventory", "") from ReadTimeout()

    async with open_barnacle(inventory, a) as barnacle:
        await trio.sleep(20)
        status = barnacle.status()

    assert status.restarts == 0
    assert pickle.loads(pickle.dumps(status.last_error)).args == ("inventory", "")  # noqa: S301


async def test_error_of_another_library_keeps_its_args(autojump_clock, a):
    error = OSError("")
    error.__cause__ = ReadTimeout()
    async with open_barnacle(ScriptedStrategy(error), a):
        await trio.sleep(1)
    assert error.args == ("",)


@pytest.mark.parametrize(
    "wrap",
    [
        lambda strategy: strategy,
        merge,
        lambda strategy: only(strategy, "*"),
        lambda strategy: merge(rename(strategy, str)),
    ],
    ids=["alone", "merge", "only", "merge and rename"],
)
async def test_stuck_calls_of_a_plain_function_are_named(a, b, caplog, wrap):
    outage_ended = threading.Event()

    def inventory(_local):
        outage_ended.wait()
        return [B]

    options = {"poll_interval": 0.01, "discovery_timeout": 0.05}
    async with open_barnacle(wrap(inventory), a, **options) as barnacle:
        try:
            await until(lambda: "4 of its calls are still running" in caplog.text)
            assert "give its requests a timeout" in discovery_lines(a)
            assert "still running" not in caplog.messages[0]
        finally:
            outage_ended.set()
        await barnacle.wait_for_nodes(1)
