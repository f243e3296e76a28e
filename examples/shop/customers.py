"""Place many orders from ten customers: python -m examples.shop.customers ORDERS PORT...

A failed request is retried at another instance with the same order id, so the order counts once.
"""

import itertools
import json
import sys
import uuid
from collections.abc import Iterator
from http.client import HTTPConnection, HTTPException

import trio

CUSTOMERS = 10


async def request(ports: Iterator[int], method: str, path: str, body: str | None = None) -> bytes:
    """Send a request to the instances in turn until one responds, and return the body."""

    def request_once(port: int) -> bytes:
        connection = HTTPConnection("127.0.0.1", port, timeout=10)
        try:
            connection.request(method, path, body)
            response = connection.getresponse()
            if response.status != 200:
                raise HTTPException(f"{response.status} {response.reason}")
            return response.read()
        finally:
            connection.close()

    while True:
        try:
            return await trio.to_thread.run_sync(request_once, next(ports))
        except OSError, HTTPException:
            await trio.sleep(0.05)


async def place_orders(ids: Iterator[str], ports: Iterator[int]) -> None:
    for order_id in ids:
        await request(ports, "PUT", f"/orders/{order_id}", "a barnacle")


async def main(order_count: int, instances: list[int]) -> None:
    ports = itertools.cycle(instances)
    ids = iter([str(uuid.uuid4()) for _ in range(order_count)])

    async with trio.open_nursery() as nursery:
        for _ in range(CUSTOMERS):
            nursery.start_soon(place_orders, ids, ports)
    print(f"{order_count} orders accepted", flush=True)

    while True:
        counts = json.loads(await request(ports, "GET", "/"))
        if not counts.pop("open", 0):
            break
        await trio.sleep(0.1)
    print("all done:", *(f"{done} by {name}" for name, done in counts.items()), flush=True)


if __name__ == "__main__":
    trio.run(main, int(sys.argv[1]), [int(port) for port in sys.argv[2:]])
