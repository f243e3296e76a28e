"""The shop's queue under faults.

The tests run the shop's `main` on in-memory nodes and a mock clock, without its web server. Fakes
replace the database and the signals.
"""

import sqlite3
from contextlib import aclosing, asynccontextmanager, closing, nullcontext

import pytest
import trio

from barnacle_trio import epmd
from examples.shop import __main__ as shop
from examples.shop.orders import CREATE_TABLE, Order, Orders, open_orders
from examples.shop.queue import RETRY_DELAY, open_orders_feed

NAMES = ("shop_1", "shop_2", "shop_3")


def node_name(name):
    return f"{name}@127.0.0.1"


class FakeOrders:
    """A database that records each run of an order. It cannot finish the item ``"broken"``."""

    def __init__(self):
        self.open = {}
        self.runs = []
        self.poll_seconds = 0.5

    async def list_open(self):
        snapshot = [Order(*row) for row in sorted(self.open.items())]
        with trio.CancelScope(shield=True):  # A thread cannot be cancelled either.
            await trio.sleep(self.poll_seconds)
        return snapshot

    async def finish(self, number, by):
        self.runs.append(number)
        await trio.sleep(1)  # Several polls list the order, and the last one ends after its job.
        if self.open.get(number) == "broken":
            raise sqlite3.IntegrityError("no such item")
        self.open.pop(number, None)


class Instances:
    def __init__(self, network, nursery):
        self.nodes = {}
        self._network = network
        self._nursery = nursery
        self._signals = {}

    @asynccontextmanager
    async def open_node(self, name, **options):
        async with self._network.open_node(name, **options) as node:
            self.nodes[trio.lowlevel.current_task().name] = node
            yield node

    def open_signal_receiver(self, *_signals):
        send, receive = trio.open_memory_channel(1)
        self._signals[trio.lowlevel.current_task().name] = send
        return receive

    async def start(self, capsys):
        """Start three instances, and return their names, with the owner of the queue first."""
        for name in NAMES:
            self._nursery.start_soon(shop.main, name, 0, None, name=name)
        await trio.sleep(5)
        output = capsys.readouterr().out
        assert output.count("owns the queue") == 1
        return sorted(NAMES, key=lambda name: f"{node_name(name)} owns" not in output)

    def terminate(self, name):
        self._signals[name].send_nowait("SIGTERM")


@pytest.fixture
def orders():
    return FakeOrders()


@pytest.fixture
async def instances(orders, network, nursery, monkeypatch):
    instances = Instances(network, nursery)
    monkeypatch.setattr(shop, "open_node", instances.open_node)
    monkeypatch.setattr(shop, "local_epmd", lambda **_options: epmd([*map(node_name, NAMES)]))
    monkeypatch.setattr(shop, "open_orders", lambda _file: nullcontext(orders))
    monkeypatch.setattr(shop, "open_website", lambda _port, _orders: nullcontext())
    monkeypatch.setattr(trio, "open_signal_receiver", instances.open_signal_receiver)
    return instances


@pytest.mark.parametrize("position", [0, 1], ids=["owner", "standby"])
async def test_order_runs_once_after_a_partition(
    position, instances, orders, network, capsys, autojump_clock
):
    peers = [*map(node_name, await instances.start(capsys))]
    isolated = peers.pop(position)
    for peer in peers:
        network.cut(isolated, peer)
    await trio.sleep(25)
    takeovers = capsys.readouterr().out.count("owns the queue")
    assert takeovers == (1 if position == 0 else 0)  # An isolated standby stays one.

    for peer in peers:
        network.heal(isolated, peer)
    await trio.sleep(15)

    orders.open[1] = "a barnacle"
    await trio.sleep(5)
    assert orders.runs == [1]


async def test_lone_survivor_runs_the_queue(instances, orders, capsys, autojump_clock):
    owner, standby, _survivor = await instances.start(capsys)
    instances.terminate(standby)
    instances.terminate(owner)
    await trio.sleep(5)
    assert capsys.readouterr().out.count("has left") == 2

    orders.open[1] = "a barnacle"
    await trio.sleep(5)
    assert orders.runs == [1]


async def test_order_that_commits_late_is_processed(instances, orders, capsys, autojump_clock):
    await instances.start(capsys)
    for number in (2, 1):
        orders.open[number] = "a barnacle"
        await trio.sleep(5)
    assert orders.runs == [2, 1]


async def test_failed_order_is_retried_only_while_open(instances, orders, capsys, autojump_clock):
    await instances.start(capsys)
    orders.open[1] = "broken"
    await trio.sleep(2 * RETRY_DELAY)
    assert orders.runs == [1, 1]

    del orders.open[1]
    await trio.sleep(2 * RETRY_DELAY)
    assert orders.runs == [1, 1]


async def test_owner_leaves_only_when_its_hung_poll_has_ended(
    instances, orders, capsys, autojump_clock
):
    owner, standby, _ = await instances.start(capsys)
    orders.poll_seconds = 30
    await trio.sleep(1)

    instances.terminate(owner)
    await trio.sleep(10)
    assert instances.nodes[owner].name in instances.nodes[standby].nodes.value
    await trio.sleep(21)
    assert instances.nodes[owner].name not in instances.nodes[standby].nodes.value


async def test_feed_forgets_finished_orders(orders, autojump_clock):
    retry_at = {}
    async with aclosing(open_orders_feed(orders, retry_at)) as feed:
        for number in (1, 2):
            orders.open = {number: "a barnacle"}
            assert (await anext(feed)).number == number
    assert retry_at.keys() == {2}


async def test_poll_skips_finished_orders_of_an_existing_file(tmp_path):
    file = tmp_path / "orders.db"
    with closing(sqlite3.connect(file)) as database, database:
        database.execute(CREATE_TABLE)
        insert = "INSERT INTO orders (id, item, done_by) VALUES (?, 'a crab', 'shop_1')"
        database.executemany(insert, [(number,) for number in range(1000)])

    async with open_orders(file) as orders:
        await orders.accept("last", "a barnacle")

    steps = []
    with closing(sqlite3.connect(file, check_same_thread=False)) as database:
        database.set_progress_handler(lambda: steps.append(None), 1)
        assert await Orders(database).list_open() == [Order(1001, "a barnacle")]
    assert len(steps) < 1000  # Reading a row takes at least one step of SQLite's virtual machine.
