"""A peer that keeps losing its connection shows in the status, on the page and in the metrics."""

import random
import re
from contextlib import AsyncExitStack

import pytest
import trio

from barnacle_trio import epmd, open_barnacle
from barnacle_trio._status.conditions import headline
from barnacle_trio._status.flapping import FLAP_WINDOW
from barnacle_trio._status.journal import CHANGE_WINDOW
from barnacle_trio._status.model import utc
from barnacle_trio._status.render import MessageRates, page_snapshot, render_text
from barnacle_trio._status.tracker import Overview
from barnacle_trio.metrics import prometheus_text
from barnacle_trio.testing import MemoryNetwork, open_memory_nodes
from tests.support.scale import scaled

A, B = "a@127.0.0.1", "b@127.0.0.1"


async def test_peer_that_keeps_disconnecting(autojump_clock):
    async with open_memory_nodes(A, B) as (a, b), open_barnacle(epmd([B]), a) as barnacle:
        await barnacle.wait_for_nodes(1)
        for _ in range(18):
            await b.disconnect(A)
            await trio.sleep(2.5)

        status = a.status()
        assert status.peers[B].condition == "up"
        assert status.headline.level == "needs_you"
        assert status.headline.text == "1 node keeps losing its connection"

        [finding] = status.headline.findings
        assert "18 times" in finding.text
        assert "Gleam" in finding.text
        assert "this node itself was suspended" in finding.text

        [event] = [event for event in status.events if event.event == "flapping"]
        assert "Gleam" in event.text

        as_json = status.as_json()
        assert as_json["peers"][0]["flapping"] == {"losses": 18, "cause": "disconnects"}
        assert finding.text in render_text(as_json)
        assert "18 times" in page_snapshot(as_json, MessageRates())["peers"][B]["why"]
        assert "\nbarnacle_flapping_peers 1" in prometheus_text(a)

        await trio.sleep(FLAP_WINDOW + 5)  # metrics are updated every 5 s
        assert a.status().headline.level == "whole"
        assert a.status().peers[B].flapping is None
        assert "\nbarnacle_flapping_peers 0" in prometheus_text(a)


async def test_hidden_node_is_not_advised_to_hide(autojump_clock):
    network = MemoryNetwork()
    async with (
        network.open_node(A, hidden=True) as a,
        network.open_node(B) as b,
        open_barnacle(epmd([B]), a) as barnacle,
    ):
        for _ in range(3):
            await barnacle.wait_for_nodes(1)
            await b.disconnect(A)
            await trio.sleep(2.5)
        status = a.status()

    [finding] = status.headline.findings
    [event] = [event for event in status.events if event.event == "flapping"]
    for text in (finding.text, event.text):
        assert "large packets" in text
        assert "hidden" not in text


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(2, 50)))
@pytest.mark.parametrize(
    ("ending", "condition", "pattern"),
    [
        ("restart", "up", "^INFO .* is up"),
        ("stop", "away", "^WARNING .*(reconnecting|cannot connect)"),
        ("wrong cookie", "refused", "^ERROR .* refuses this node"),
    ],
    ids=["up", "away", "refused"],
)
async def test_last_log_line_agrees_with_condition(
    seed, ending, condition, pattern, network, autojump_clock, caplog
):
    caplog.set_level("INFO")
    rng = random.Random(seed)
    steps = []
    for fault in rng.choices(["disconnect", "stop", "wrong cookie"], k=rng.randint(4, 7)):
        steps += ["restart", fault]

    async with (
        network.open_node(A) as a,
        open_barnacle(epmd([B]), a, poll_interval=10),
        AsyncExitStack() as peer,
    ):
        for step in [*steps, ending]:
            await trio.sleep(rng.uniform(1, 15))
            if step == "disconnect":
                await a.disconnect(B)
                continue

            await peer.aclose()
            if step == "restart":
                b = await peer.enter_async_context(network.open_node(B))
                await b.connect(A)
            elif step == "wrong cookie":
                await peer.enter_async_context(network.open_node(B, cookie="other"))

        await trio.sleep(CHANGE_WINDOW + 60)
        assert a.status().peers[B].condition == condition
        lines = [line for line in caplog.text.splitlines() if B in line.partition("] ")[2]]
        assert re.search(pattern, lines[-1])


async def reconnect(overview, reasons, *, restarts=False, interval=5.0):
    overview.up(B, creation=1, hidden=False)
    for number, reason in enumerate(reasons):
        await trio.sleep(interval)
        overview.down(B, reason)
        overview.up(B, creation=number + 2 if restarts else 1, hidden=False)

    return overview.peers(trio.current_time())[B]


@pytest.mark.parametrize(
    ("reasons", "restarts", "cause", "advice"),
    [
        (["lost"] * 3, False, "disconnects", "hidden=True"),
        (["lost"] * 3, True, "restarts", "restarting"),
        (["replaced"] * 3, True, "restarts", "two programs have its name"),
        (["lost", "silent", "lost"], False, "unresponsive", "overloaded"),
    ],
)
async def test_cause(reasons, restarts, cause, advice, autojump_clock):
    peer = await reconnect(Overview(A), reasons, restarts=restarts)

    assert (peer.flapping.losses, peer.flapping.cause) == (3, cause)
    [finding] = headline([peer], [], now=utc(0)).findings
    assert advice in finding.text


@pytest.mark.parametrize(
    ("reasons", "interval"),
    [
        (["lost"] * 2, 5.0),
        (["lost"] * 5, FLAP_WINDOW),
        (["left"] * 5, 5.0),
        (["closed_by_us"] * 5, 5.0),
    ],
)
async def test_intended_losses_are_not_flapping(reasons, interval, autojump_clock):
    peer = await reconnect(Overview(A), reasons, interval=interval)

    assert peer.flapping is None


async def test_short_status_keeps_flapping_peer(autojump_clock):
    overview = Overview(A)
    for number in range(5):
        overview.up(f"a{number}@127.0.0.1", creation=1, hidden=False)
    await reconnect(overview, ["lost"] * 3)

    assert B in overview.peers(trio.current_time(), limit=2)


async def test_log_follows_the_rule_of_the_status(autojump_clock, caplog):
    caplog.set_level("INFO")
    await reconnect(Overview(A), ["left"] * 20)

    assert "flapping" not in caplog.text
    assert [record.levelname for record in caplog.records] == ["INFO"] * 7, "six, and a summary"
