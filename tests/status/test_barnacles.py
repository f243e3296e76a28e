"""What a node's status and log say about the state and the rounds of its barnacles."""

from datetime import UTC, datetime

import pytest
import trio

from barnacle_trio import DiscoveryError, open_barnacle
from barnacle_trio._core.strategy import DiscoveryWarmingUp
from barnacle_trio.testing import HANG, ScriptedStrategy
from tests.support.memory_pairs import B

WARMING_UP = DiscoveryWarmingUp("it is still listening", partial=[])


def info_of(node):
    [info] = node.status().barnacles
    return info


async def test_each_change_of_state_is_logged_once(autojump_clock, a):
    async with open_barnacle(ScriptedStrategy(), a) as barnacle:
        await barnacle.pause()
        await barnacle.resume()
        await barnacle.pause(resume_after=60, by="ops")
        until = info_of(a).until
        await barnacle.drain()

    states = {"paused", "resumed", "draining", "closed"}
    assert [(event.event, event.text) for event in a.status().events if event.event in states] == [
        ("paused", "paused"),
        ("resumed", "running"),
        ("paused", f"paused until {until:%H:%M:%S} UTC, by 'ops'"),
        ("draining", "draining"),
        ("closed", "closed"),
    ]


async def test_status_says_since_when_a_barnacle_is_paused(autojump_clock, a):
    async with open_barnacle(ScriptedStrategy(), a) as barnacle:
        before = datetime.now(UTC)
        await barnacle.pause()
        assert info_of(a).since >= before


async def test_only_a_running_barnacle_announces_its_next_round(autojump_clock, a):
    async with open_barnacle(ScriptedStrategy(), a, poll_interval=10) as barnacle:
        await trio.sleep(4)
        assert 5 <= info_of(a).discovery.next_in_s <= 7
        await barnacle.pause()
        assert info_of(a).discovery.next_in_s is None


async def test_status_before_the_first_result(autojump_clock, a):
    async with open_barnacle(ScriptedStrategy(HANG), a):
        await trio.sleep(1)
        discovery = info_of(a).discovery
    assert (discovery.named, discovery.last_good, discovery.failing_since) == (None, None, None)


async def test_status_says_since_when_rounds_crash(autojump_clock, a, b):
    strategy = ScriptedStrategy([B, "not a name"])
    async with open_barnacle(strategy, a) as barnacle:
        await barnacle.refresh()
        strategy.answer = KeyError("bug")
        with pytest.raises(DiscoveryError):
            await barnacle.refresh()
        await trio.sleep(20)
        info = info_of(a)

    discovery = info.discovery
    assert discovery.last_good <= discovery.failing_since <= info.last_restart
    assert (discovery.last_good_s, discovery.failing_s) == (20, 20)
    assert (discovery.named, discovery.ignored) == (1, None)


async def test_strategy_that_is_warming_up_is_not_failing(autojump_clock, a):
    async with open_barnacle(ScriptedStrategy(WARMING_UP), a):
        await trio.sleep(1)
        assert info_of(a).discovery.failing_s is None


@pytest.mark.parametrize(
    ("answers", "recovery"),
    [
        ([WARMING_UP], "discovery is complete"),
        ([OSError("down"), WARMING_UP], "discovery works again"),
        ([OSError("down"), [B], WARMING_UP], "discovery is complete"),
    ],
    ids=["start", "outage", "earlier outage"],
)
async def test_recovery_is_logged_only_after_a_warning(autojump_clock, a, b, answers, recovery):
    async with open_barnacle(ScriptedStrategy(*answers, [B]), a):
        await trio.sleep(30)
    *_, last = (event for event in a.status().events if event.event == "discovery_works")
    assert (last.level, last.text) == ("INFO", recovery)


async def test_log_records_name_their_barnacle(autojump_clock, a, caplog):
    async with open_barnacle(ScriptedStrategy(KeyError("bug")), a, name="crashing"):
        await trio.sleep(1)
    async with open_barnacle(ScriptedStrategy(), a, name="alone"):
        await trio.sleep(6)

    assert [vars(record)["barnacle.name"] for record in caplog.records] == ["crashing", "alone"]
    assert [message.split()[0] for message in caplog.messages] == ["[crashing]", "[alone]"]


@pytest.mark.parametrize(("name", "other"), [("app@h", "friend@h"), ("friend@h", "another@h")])
async def test_advice_for_a_lone_node_has_a_free_name(autojump_clock, network, caplog, name, other):
    async with network.open_node(name) as node, open_barnacle(ScriptedStrategy(), node):
        await trio.sleep(6)
    assert f"barnacle run --name {other} " in caplog.text
