"""The standard library's process pool, which works on one machine only."""

from concurrent.futures import ProcessPoolExecutor

from tests.benchmarks.compare.clients import BlockingClient
from tests.benchmarks.compare.values import ORDER, discount
from tests.benchmarks.compare.workloads import CHUNK_SIZE

PROCESSES = 2


class Client(BlockingClient):
    def __init__(self, pool):
        self.pool = pool

    def caller(self, _function):
        return lambda order: self.pool.submit(discount, order).result()

    def many(self, _function, arguments):
        return self.pool.map(discount, arguments, chunksize=CHUNK_SIZE)

    many_in_chunks = many


def client():
    with ProcessPoolExecutor(PROCESSES) as pool:
        pool.submit(discount, ORDER).result()  # Fork before a thread reads standard input.
        Client(pool).obey()
