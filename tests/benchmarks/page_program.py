"""A node with a live page and many simulated peers, for the `page` benchmark.

It prints the page's port. For each line of input, it prints its CPU seconds and memory in MiB.
"""

import logging
import os
import random
import sys
import time
from functools import partial

import trio

from barnacle_trio import NodeName, open_node
from barnacle_trio.distribution._connections.health import Health
from tests.support.beam import COOKIE, unique


class FakeConnection:
    """The statistics of a connection that carries about a hundred messages per second."""

    silence_s = 0.1
    waiting_bytes = 0

    def __init__(self):
        self.health = Health(0)
        self.health.answer_s = random.uniform(0.0005, 0.002)
        self.sent_messages = 0
        self.received_messages = 0
        self.sent_bytes = 0
        self.received_bytes = 0

    def work(self):
        self.sent_messages += random.randrange(100)
        self.received_messages += random.randrange(100)
        if random.random() < 1 / 15:  # A connection is probed about every 15 seconds.
            self.health.answer_s = random.uniform(0.0005, 0.002)


def usage():
    pages = int(open("/proc/self/statm").read().split()[1])  # noqa: PTH123, SIM115
    return f"{time.process_time()} {pages * os.sysconf('SC_PAGESIZE') / 2**20}"


async def main(peers):
    async with open_node(unique("page"), cookie=COOKIE) as node, trio.open_nursery() as nursery:
        connections = {
            NodeName(f"worker-{i}@10.0.{i % 8}.{i % 250 + 1}"): FakeConnection()
            for i in range(peers)
        }
        node._runtime.overview._connection = connections.get

        for name in connections:
            for _ in range(3):  # Give every peer some history.
                node._runtime.overview.up(name, creation=1, hidden=False)
                node._runtime.overview.down(name, "lost")

            node._runtime.overview.up(name, creation=1, hidden=False)

        async def work():
            while True:
                await trio.sleep(1)
                for connection in connections.values():
                    connection.work()

        nursery.start_soon(work)
        print(usage(), flush=True)
        from barnacle_trio.page import serve_page  # The import counts towards the memory.

        print(await nursery.start(partial(serve_page, node, port=0)), flush=True)
        while await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            print(usage(), flush=True)

        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    logging.disable()
    trio.run(main, int(sys.argv[1]))
