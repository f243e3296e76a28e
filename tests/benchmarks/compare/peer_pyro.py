"""Pyro5, with its fastest serializer."""

import threading

import numpy as np
import Pyro5.api

from tests.benchmarks.compare.clients import BlockingClient
from tests.benchmarks.compare.programs import HOST, wait_for_port
from tests.benchmarks.compare.values import Order, Row, discount, orders
from tests.benchmarks.compare.workloads import PYRO_PORT

Pyro5.config.SERIALIZER = "marshal"
Pyro5.config.SOCK_NODELAY = True


@Pyro5.api.expose
class Shop:
    def discount(self, order):
        return vars(discount(Order(**order)))

    def rows(self, rows):
        return [vars(Row(**row)) for row in rows]

    def array(self, data):
        return np.frombuffer(data, "f4").tobytes()

    def items(self, count):
        yield from map(vars, orders(count))


class Connection(threading.local):
    """A proxy belongs to one thread."""

    def __init__(self):
        self.shop = Pyro5.api.Proxy(f"PYRO:shop@{HOST}:{PYRO_PORT}")


class Client(BlockingClient):
    def __init__(self):
        self.connection = Connection()

    def caller(self, function):
        shop = self.connection.shop
        return {
            "plain": lambda order: Order(**shop.discount(vars(order))),
            "rows": lambda rows: [Row(**row) for row in shop.rows([vars(row) for row in rows])],
            "array": lambda array: np.frombuffer(shop.array(array.tobytes()), "f4"),
        }[function]

    def items(self, _function, count):
        return (Order(**order) for order in self.connection.shop.items(count))


def server():
    daemon = Pyro5.api.Daemon(HOST, PYRO_PORT)
    daemon.register(Shop(), "shop")
    daemon.requestLoop()


def client():
    wait_for_port(PYRO_PORT)
    Client().obey()
