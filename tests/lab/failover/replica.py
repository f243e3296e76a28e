"""A node that contends for a lock and a singleton. It uses only the API of the last release.

Usage: ``python replica.py trio|asyncio member|guest epmd|gossip NAME PEER...``.
Signals control it.
"""

import ctypes
import logging
import signal
import sys
import time
from contextlib import suppress
from functools import partial

import anyio

import barnacle_trio
from barnacle_trio import Atom, PeerUnreachable, aio, epmd, gossip

LIBRARY, ROLE, DISCOVERY, NAME, *PEERS = sys.argv[1:]
CONTEND, HOLD_GIL, BLOCK_LOOP = signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2


def report(what, resource="node"):
    # Linux's monotonic clock is the same for all processes.
    print(what, resource, time.monotonic(), flush=True)


async def own(resource):
    report("begins", resource)
    try:
        await anyio.sleep_forever()
    finally:
        report("ends", resource)


async def hold_lock(node):
    while True:
        with suppress(PeerUnreachable):
            async with node.lock(Atom("ledger")):
                await own("lock")


async def main():
    api = aio if LIBRARY == "asyncio" else barnacle_trio
    strategy = gossip(secret="failover" * 4) if DISCOVERY == "gossip" else epmd([NAME, *PEERS])
    async with (
        api.open_node(NAME, member=ROLE == "member") as node,
        api.open_barnacle(strategy, node) as barnacle,
        anyio.create_task_group() as tasks,
    ):
        await barnacle.wait_for_nodes(len(PEERS))
        with anyio.open_signal_receiver(CONTEND, HOLD_GIL, BLOCK_LOOP, signal.SIGTERM) as signals:
            report("ready")
            async for number in signals:
                if number == CONTEND:
                    tasks.start_soon(hold_lock, node)
                    tasks.start_soon(node.run_singleton, Atom("leader"), partial(own, "singleton"))
                elif number == HOLD_GIL:
                    ctypes.PyDLL(None).sleep(6)
                elif number == BLOCK_LOOP:
                    time.sleep(20)  # noqa: ASYNC251
                else:
                    await barnacle.drain()
                    tasks.cancel_scope.cancel()


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(message)s", level="INFO")
    anyio.run(main, backend=LIBRARY)
