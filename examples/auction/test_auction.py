"""The auction's tests need no database, no network and no waiting."""

# ruff: noqa: S101 - tests use assert

from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta

import pytest
import trio
from trio.testing import MockClock

from barnacle_trio import Node
from barnacle_trio.testing import MemoryNetwork
from .auction import Bid, NoFunds, balance, bid, close, create, credit, delete, offer, place

DAY = timedelta(days=1)


@pytest.fixture
def clock() -> MockClock:
    # Plain functions run in threads, which `autojump_clock` would not wait for. This clock runs at
    # the normal speed, and jumps only on request.
    return MockClock(rate=1)


@pytest.fixture
def network() -> MemoryNetwork:
    return MemoryNetwork()


@pytest.fixture
async def node(network: MemoryNetwork) -> AsyncIterator[Node]:  # noqa: ASYNC900
    """A worker on which Ann and Bob have 500 cents each, and Sue sells a lamp for 30 days."""
    async with network.open_node("test@127.0.0.1") as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve, balance, credit, bid, create, offer, close, delete)
        await node.run(credit, "ann", 500)
        await node.run(credit, "bob", 500)
        await node.run(create, "lamp", "sue", datetime.now(UTC) + 30 * DAY)
        yield node  # noqa: ASYNC101, ASYNC119 - pytest-trio runs each fixture in its own task
        nursery.cancel_scope.cancel()


async def skip(network: MemoryNetwork, clock: MockClock, duration: timedelta) -> None:
    await network.wait_for_planned_calls()  # The jump would make a running call time out.
    clock.jump(duration.total_seconds())


async def balances(network: MemoryNetwork, node: Node) -> list[int]:
    await network.wait_for_planned_calls()  # Until then, money can be on its way.
    return [await node.run(balance, user) for user in ("ann", "bob", "sue")]


async def test_seller_is_paid_at_the_end(
    network: MemoryNetwork, node: Node, clock: MockClock
) -> None:
    assert await place(node, "lamp", Bid("1", "ann", 200))
    assert await place(node, "lamp", Bid("2", "bob", 300))
    assert not await place(node, "lamp", Bid("3", "ann", 300))

    await skip(network, clock, 29 * DAY)
    assert await balances(network, node) == [500, 200, 0]
    await skip(network, clock, DAY)
    assert await balances(network, node) == [500, 200, 300]
    assert not await place(node, "lamp", Bid("4", "ann", 400))


async def test_jump_does_not_move_datetime_now(
    network: MemoryNetwork, node: Node, clock: MockClock
) -> None:
    # In memory, `call_at` takes ``when - datetime.now()`` as a delay on Trio's clock. So however
    # far that clock has jumped, this auction has its whole day.
    ends_at = datetime.now(UTC) + DAY
    await skip(network, clock, 7 * DAY)
    await node.run(create, "vase", "sue", ends_at)
    assert await place(node, "vase", Bid("1", "ann", 200))

    await skip(network, clock, DAY)
    assert await balances(network, node) == [300, 500, 200]  # The timer has run,
    assert datetime.now(UTC) < ends_at  # although its date has not come.


async def test_repeated_bid_is_paid_once(network: MemoryNetwork, node: Node) -> None:
    for _ in range(2):
        assert await place(node, "lamp", Bid("1", "ann", 300))
    with pytest.raises(NoFunds):
        await place(node, "lamp", Bid("2", "ann", 400))
    assert await balances(network, node) == [200, 500, 0]


async def test_deleted_auction_refunds_its_bid(
    network: MemoryNetwork, node: Node, clock: MockClock
) -> None:
    assert await place(node, "lamp", Bid("1", "ann", 300))
    await node.run(delete, "lamp")
    await skip(network, clock, 30 * DAY)
    assert await balances(network, node) == [500, 500, 0]
