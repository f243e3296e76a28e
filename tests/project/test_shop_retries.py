"""The delays of the shop's queue, on a mock clock. A fake replaces the database and its thread."""

import sqlite3

import pytest
import trio

from examples.shop.orders import Order
from examples.shop.queue import RETRY_DELAY, distribute_orders, process_orders


class FakeOrders:
    """A database with one order. The method that is named ``failing`` always raises."""

    def __init__(self, failing):
        self._failing = failing
        self.failure_times = []

    async def list_open(self):
        await self._query("list_open")
        return [Order(1, "a barnacle")]

    async def finish(self, number, by):
        await self._query("finish")

    async def _query(self, method):
        await trio.sleep(0.01)
        if method == self._failing:
            self.failure_times.append(trio.current_time())
            raise sqlite3.OperationalError("the database is restarting")


@pytest.mark.parametrize("failing", ["list_open", "finish"])
async def test_shop_waits_before_retrying_fake_database(failing, a, b, autojump_clock):
    orders = FakeOrders(failing)
    await a.connect(b.name)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(process_orders, b, orders)
        nursery.start_soon(distribute_orders, a, orders)
        await trio.sleep(3 * RETRY_DELAY)
        nursery.cancel_scope.cancel()

    first, second, *_ = orders.failure_times
    assert RETRY_DELAY <= second - first < RETRY_DELAY + 1
