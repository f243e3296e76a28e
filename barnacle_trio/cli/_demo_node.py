"""One node of ``barnacle demo``. It prints what happens to it, as one JSON object per line.

Each line of its input is an amount to deposit.
"""

import json
import os
import sys

import trio

from barnacle_trio import (
    Event,
    Node,
    NodeDown,
    NodeUp,
    Shards,
    Stored,
    current_node,
    local_epmd,
    open_barnacle,
    open_node,
    remote,
)

POLL_INTERVAL = 1.0
# After this many seconds of silence, the demo's nodes close the connection to a peer.
FAILURE_TIMEOUT = 2.0

FRUITS = Shards("fruits", str)
KEYS = ("apple", "fig", "kiwi", "lime", "pear", "plum")

wallets = Stored("wallets", str, int)
CUSTOMER = "alice"  # The first node owns this key while it is up.


@remote(shards=wallets)
async def deposit(owner: str, cents: int) -> tuple[str, int]:
    wallets[owner] = wallets.get(owner, 0) + cents
    return current_node().name, wallets[owner]


def report(kind: str, **fields: object) -> None:
    print(json.dumps({"type": kind, **fields}), flush=True)


async def report_peers(events: trio.MemoryReceiveChannel[Event]) -> None:
    async for event in events:
        match event:
            case NodeUp(node=name):
                report("NodeUp", node=name)
            case NodeDown(node=name, reason=reason):
                report("NodeDown", node=name, reason=reason)


async def hold_key(key: str) -> None:
    report("KeyOpened", key=key)
    try:
        await trio.sleep_forever()
    finally:
        report("KeyClosed", key=key)


async def make_deposits(node: Node) -> None:
    """Return when the input is closed. The next line comes only after the report of the last."""
    # A thread that waits in `sys.stdin` would hold its lock when Python exits.
    while line := await trio.to_thread.run_sync(os.read, 0, 100, abandon_on_cancel=True):
        worker, balance = await node.run(deposit.options(retries=10), CUSTOMER, int(line))
        report("Deposited", node=worker, balance=balance)


async def main(name: str, store: str) -> None:
    listener, events = trio.open_memory_channel[Event](100)
    async with (
        open_node(name, failure_timeout=FAILURE_TIMEOUT, store=store) as node,
        open_barnacle(local_epmd(), node, listener=listener, poll_interval=POLL_INTERVAL),
        node.drain_on_signal(),
        trio.open_nursery() as nursery,
    ):
        await nursery.start(node.serve, deposit)
        report("Started", pid=os.getpid())
        nursery.start_soon(report_peers, events)
        nursery.start_soon(node.run_sharded, FRUITS, hold_key, KEYS)
        # The pipe also closes if the demo is killed, so the node never outlives it.
        await make_deposits(node)
        nursery.cancel_scope.cancel("standard input was closed")


if __name__ == "__main__":
    trio.run(main, sys.argv[1], sys.argv[2])
