"""Calls the rate limiter of ``examples/shards`` until stdin closes, and prints each call as JSON.

Usage: ``python -m tests.support.limiter_load WORKER...``
"""

import json
import random
import sys
import time
from dataclasses import asdict

import trio

from barnacle_trio import epmd, open_client_node
from examples.shards.limiter import hit, open_tenants

GREEDY = "greedy"
TENANTS = [GREEDY, *(f"tenant{number}" for number in range(60))]


async def main():
    async def call(tenant):
        if tenant is None:
            return await node.run_all(open_tenants)
        return asdict(await node.run(hit, tenant))

    async def keep_calling(tenant, mean_delay):
        while not stopping.is_set():
            # Linux's monotonic clock is the same for all processes.
            record = {"tenant": tenant, "began": time.monotonic()}
            try:
                record["result"] = await call(tenant)
            except Exception as error:
                record["error"] = f"{type(error).__name__}: {error}"
            print(json.dumps(record | {"ended": time.monotonic()}), flush=True)
            await trio.sleep(random.uniform(0, 2 * mean_delay))

    stopping = trio.Event()
    async with open_client_node(epmd(sys.argv[1:])) as node, trio.open_nursery() as nursery:
        nursery.start_soon(keep_calling, None, 0.3)
        for tenant in TENANTS:  # Most stay just below their limit, so that each call writes.
            nursery.start_soon(keep_calling, tenant, 0.65)
        for _ in range(4):
            nursery.start_soon(keep_calling, GREEDY, 0.3)

        await trio.to_thread.run_sync(sys.stdin.read)
        stopping.set()


if __name__ == "__main__":
    trio.run(main)
