"""The first peer that returns from a partition hurries the dials of the others."""

from collections import Counter

import pytest
import trio

from barnacle_trio import FixedPort, epmd, open_barnacle, open_node
from barnacle_trio._base.net import connecting
from barnacle_trio._core.loop.plan import HURRY_INTERVAL, SAME_OUTAGE_WINDOW
from tests.core.loop.test_plan import A, B, C, connect_all, fail, make_names, make_plan
from tests.support.beam import COOKIE
from tests.support.ports import free_port

open_real_stream = connecting._open_stream


def returns(plan, name, now):
    plan.up(name, now)
    return bool(plan.hurry_after_return(name, now, listens=True))


def back_off(plan, now):
    """Fail all due dials, so that none is due for a while."""
    for name in plan.take_dials(now):
        fail(plan, name, now, silent=plan.peer(name).dials.silent)


def test_return_makes_the_other_dials_due():
    plan = connect_all(make_plan(), A, B, C)
    for name in A, B, C:
        plan.down(name, "silent", 100)
    back_off(plan, 300)
    assert plan.take_dials(300) == []

    assert returns(plan, A, 300)
    assert set(plan.take_dials(300)) == {B, C}


@pytest.mark.parametrize(
    ("reason_of_a", "reason_of_b", "a_lost_at"),
    [
        ("lost", "silent", 100),
        ("silent", "lost", 100),
        ("silent", "silent", 101 + SAME_OUTAGE_WINDOW),
    ],
)
def test_unrelated_return_hurries_nothing(reason_of_a, reason_of_b, a_lost_at):
    plan = connect_all(make_plan(), A, B)
    plan.down(B, reason_of_b, 100)
    plan.down(A, reason_of_a, a_lost_at)
    back_off(plan, 300)

    assert not returns(plan, A, 300)
    assert plan.take_dials(300) == []


@pytest.mark.parametrize(("seconds", "is_hurried"), [(1, False), (HURRY_INTERVAL, True)])
def test_dead_peer_is_not_hurried_for_each_return(seconds, is_hurried):
    plan = connect_all(make_plan(), A, B, C)
    for name in A, B, C:
        plan.down(name, "silent", 100)
    assert returns(plan, A, 300)
    assert returns(plan, B, 300 + seconds) is is_hurried


@pytest.mark.parametrize("listens", [False, True])
def test_only_the_greater_name_hurries_among_many(listens):
    lesser, greater = make_names(3, "early"), make_names(3, "next")
    plan = connect_all(make_plan(), A, *lesser, *greater)
    for name in A, *lesser, *greater:
        plan.down(name, "silent", 100)

    plan.up(A, 300)
    expected = lesser if listens else lesser + greater
    assert plan.hurry_after_return(A, 300, listens=listens) == set(expected)


@pytest.mark.parametrize("seconds", [20.2, 120.2])
async def test_node_reconnects_as_soon_as_one_peer_has(
    seconds, autojump_clock, monkeypatch, nursery
):
    ports = {f"192.0.2.{number}": free_port() for number in range(6, 0, -1)}
    names = [f"n@{host}" for host in ports]
    is_cut = False
    attempts = Counter()

    async def open_stream(address, _port):
        attempts[address] += 1
        if is_cut:
            await trio.sleep_forever()  # The kernel would repeat the SYN only much later.
        return await open_real_stream("127.0.0.1", ports[address])

    async def run_node(name, task_status):
        port = ports[name.partition("@")[2]]
        options = {"listen": ("127.0.0.1", port), "epmd": FixedPort(port)}
        async with open_node(name, cookie=COOKIE, **options) as node:
            task_status.started(node)
            await trio.sleep_forever()

    monkeypatch.setattr(connecting, "_open_stream", open_stream)
    node, *peers = [await nursery.start(run_node, name) for name in names]
    async with open_barnacle(epmd(names[1:]), node) as barnacle:
        await barnacle.refresh()
        await trio.sleep(40)

        is_cut = True
        for peer in peers:
            node._runtime.peers.get(peer.name).close("silent")
        await trio.sleep(seconds)
        assert not barnacle.nodes.value

        is_cut = False
        attempts.clear()
        await peers[0].connect(node.name)
        await trio.sleep(0.01)
        assert barnacle.nodes.value == set(names[1:])
    assert [attempts[host] for host in [*ports][2:]] == [1] * 4
