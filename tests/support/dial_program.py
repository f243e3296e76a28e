"""Dials a peer that does not answer, and prints each report of the failure as one JSON object.

Arguments: this node's name, the peer's name, and the fixed port if there is one.
"""

import json
import logging
import sys
from logging.handlers import BufferingHandler

import trio

from barnacle_trio import (
    FixedPort,
    PeerUnreachable,
    blocking,
    epmd,
    open_barnacle,
    open_node,
    remote,
)
from tests.support.beam import COOKIE

# This is shorter than a client's dial, and than a query of a port mapper.
TIMEOUT = 3


@remote
def price() -> int:
    return 1


async def main(name, peer, fixed_port=None):
    mapper = None if fixed_port is None else FixedPort(int(fixed_port))
    reports = {}
    log = BufferingHandler(capacity=1000)
    logging.getLogger("barnacle_trio.dials").addHandler(log)

    def ask_client():
        with blocking.Client(
            epmd([peer]), cookie=COOKIE, epmd=mapper, connect_timeout=TIMEOUT
        ) as client:
            try:
                client.run(price)
            except blocking.ClusterUnreachable as error:
                reports["client"] = str(error)

    async def dial_with_barnacle():
        async with open_barnacle(epmd([peer]), node, dial_timeout=TIMEOUT) as barnacle:
            reports["refresh"] = str((await barnacle.refresh()).failed[peer])
            reports["status"] = node.status().peers[peer].error.text
            reports["log"] = log.buffer[0].getMessage()

    async with (
        open_node(name, cookie=COOKIE, epmd=mapper) as node,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(trio.to_thread.run_sync, ask_client)
        nursery.start_soon(dial_with_barnacle)
        try:
            await node.connect(peer)
        except PeerUnreachable as error:
            reports["connect"] = str(error)

    print(json.dumps(reports))


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
