"""One node of ``barnacle demo``. It prints what happens to it, as one JSON object per line."""

import json
import os
import sys

import trio

from barnacle_trio import Event, NodeDown, NodeUp, Shards, local_epmd, open_barnacle, open_node
from ._console import wait_for_stdin_eof

POLL_INTERVAL = 1.0
# After this many seconds of silence, the demo's nodes close the connection to a peer.
FAILURE_TIMEOUT = 2.0

FRUITS = Shards("fruits", str)
KEYS = ("apple", "fig", "kiwi", "lime", "pear", "plum")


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


async def main(name: str) -> None:
    listener, events = trio.open_memory_channel[Event](100)
    async with (
        open_node(name, failure_timeout=FAILURE_TIMEOUT) as node,
        open_barnacle(local_epmd(), node, listener=listener, poll_interval=POLL_INTERVAL),
        node.drain_on_signal(),
        trio.open_nursery() as nursery,
    ):
        report("Started", pid=os.getpid())
        nursery.start_soon(report_peers, events)
        nursery.start_soon(node.run_sharded, FRUITS, hold_key, KEYS)
        # The pipe also closes if the demo is killed, so the node never outlives it.
        await trio.to_thread.run_sync(wait_for_stdin_eof, abandon_on_cancel=True)
        nursery.cancel_scope.cancel("standard input was closed")


if __name__ == "__main__":
    trio.run(main, sys.argv[1])
