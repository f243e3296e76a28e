"""What the log and the status say about peers that are not being dialled, or that come back."""

import logging

import pytest
import trio

from barnacle_trio import epmd, open_barnacle
from barnacle_trio._status.render import MessageRates, page_snapshot, render_text
from barnacle_trio.testing import ScriptedStrategy
from tests.support.memory_pairs import A, B, C

PAUSED = "it is not dialled until the pause ends"


@pytest.fixture
async def pair(network):
    """The nodes of the fixtures ``a`` and ``b``, in a network that the test can cut."""
    async with network.open_node(A) as a, network.open_node(B) as b:
        yield a, b


def row_of(node, peer):
    [row] = (
        line for line in render_text(node.status().as_json()).splitlines() if f" {peer}  " in line
    )
    return row


async def lose_b(network):
    await trio.sleep(1)  # Let the peer answer its first liveness check.
    network.cut(A, B)
    await trio.sleep(20)


async def test_lost_peer_waits_for_the_pause(autojump_clock, network, a, b, caplog):
    async with open_barnacle(epmd([B]), a) as barnacle:
        await barnacle.wait_for_nodes(1)
        await barnacle.pause()
        await lose_b(network)

        assert f"[barnacle] {B} stopped responding; {PAUSED}" in caplog.messages
        assert "reconnecting" not in caplog.text
        assert row_of(a, B).endswith(f"stopped responding; {PAUSED}")
        assert barnacle.status().peers[B].next_dial_in_s is None
        assert page_snapshot(a.status().as_json(), MessageRates())["peers"][B]["next"] is None

        await barnacle.resume()
        assert row_of(a, B).endswith("stopped responding; retrying now")


async def test_absent_peer_waits_for_the_pause(autojump_clock, a):
    async with open_barnacle(epmd([C]), a) as barnacle:
        await trio.sleep(1)
        assert "; retrying" in row_of(a, C)
        await barnacle.pause()
        assert "was never connected: " in row_of(a, C)
        assert row_of(a, C).endswith(PAUSED)


@pytest.mark.parametrize(("other_peer", "is_dialled"), [(B, True), (C, False)])
async def test_second_barnacle_dials_only_its_own_peers(
    autojump_clock, network, a, b, caplog, other_peer, is_dialled
):
    async with open_barnacle(epmd([B]), a) as paused, open_barnacle(epmd([other_peer]), a):
        await paused.wait_for_nodes(1)
        await paused.pause()
        await lose_b(network)

        action = "reconnecting" if is_dialled else PAUSED
        assert f"[barnacle] {B} stopped responding; {action}" in caplog.messages
        assert row_of(a, B).endswith(PAUSED) is not is_dialled


async def test_peer_that_dials_in_before_it_is_listed_is_up(autojump_clock, a, b, caplog):
    caplog.set_level(logging.INFO)
    strategy = ScriptedStrategy([B])
    async with open_barnacle(strategy, a) as barnacle:
        await barnacle.wait_for_nodes(1)
        strategy.answer = [A]
        await barnacle.refresh()
        assert caplog.messages[-1] == f"[barnacle] {B} is no longer listed by discovery"

        await barnacle.pause()
        await b.disconnect(A)
        await trio.sleep(1)
        await b.connect(A)
        await trio.sleep(1)
        assert f"[barnacle] {B} is up, but discovery does not list it yet" in caplog.messages


async def test_pruned_peer_is_gone_for_a_reason(autojump_clock, a, b, caplog):
    caplog.set_level(logging.INFO)
    async with open_barnacle(ScriptedStrategy([B], [A]), a):
        await trio.sleep(90)
        assert row_of(a, B).endswith("disconnected because discovery no longer listed it")
    assert f"{B} is gone: it was disconnected because discovery no longer listed it" in caplog.text
