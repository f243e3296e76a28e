"""Uses ``examples/auction`` until stdin closes, and prints each answer as JSON.

Like a good client, it repeats each request until it has an answer. So its records say exactly what
each wallet must contain in the end.

Usage: ``python -m tests.support.auction_load WORKER...``
"""

import json
import random
import sys
import time
from datetime import UTC, datetime
from functools import partial
from uuid import uuid4

import trio

from barnacle_trio import ProcessDown, epmd, open_client_node
from examples.auction.auction import Bid, NoFunds, create, credit, place

USERS = [f"user{number}" for number in range(12)]
AUCTION_SECONDS = 2
MEAN_DELAY = 0.4  # seconds between two requests of one task
BIDDERS = 4


async def request(send, **record):
    record |= {"began": time.time(), "errors": []}
    while "result" not in record:
        try:
            record["result"] = await send()
        except NoFunds:
            record["result"] = None
        except (ProcessDown, TimeoutError) as error:
            record["errors"].append(repr(error))
            await trio.sleep(0.1)
    print(json.dumps(record | {"ended": time.time()}, default=str), flush=True)


async def deposit(node, user):
    cents = random.randint(1, 100)
    once = credit.options(idempotency_key=str(uuid4()), retries=2)
    await request(partial(node.run, once, user, cents), kind="deposit", user=user, cents=cents)


async def bid(node):
    # All bidders choose the same auction at a time, also those of other processes.
    number, elapsed = divmod(time.time(), AUCTION_SECONDS)
    auction, seller = f"lot{number:.0f}", USERS[int(number) % len(USERS)]
    ends_at = datetime.fromtimestamp((number + 1) * AUCTION_SECONDS, UTC)
    send = partial(node.run, create.options(retries=2), auction, seller, ends_at)
    await request(send, kind="create", auction=auction, user=seller)

    new = Bid(str(uuid4()), random.choice(USERS), int(100 * elapsed) + random.randint(1, 50))
    await request(partial(place, node, auction, new), kind="bid", auction=auction, **vars(new))


async def main():
    async def repeat(action, *arguments):
        while not stopping.is_set():
            await action(node, *arguments)
            await trio.sleep(random.uniform(0, 2 * MEAN_DELAY))

    stopping = trio.Event()
    async with open_client_node(epmd(sys.argv[1:])) as node, trio.open_nursery() as nursery:
        for user in USERS:
            nursery.start_soon(repeat, deposit, user)
        for _ in range(BIDDERS):
            nursery.start_soon(repeat, bid)

        await trio.to_thread.run_sync(sys.stdin.read, abandon_on_cancel=True)
        stopping.set()


if __name__ == "__main__":
    trio.run(main)
