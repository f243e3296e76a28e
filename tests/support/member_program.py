"""Runs a member of ``global`` as a subprocess that is controlled through standard input.

The argument is the node name. Each input line is a command, and each reply starts with ``=> ``.
"""

import sys

import trio

from barnacle_trio import open_node
from barnacle_trio._owners.names.names_lock import NamesLock
from tests.support.beam import COOKIE


async def run_command(node, line):
    match line.split():
        case ["connect", name]:
            return await node.connect(name)
        case ["known"]:
            return [peer.basename for peer in node.members.value]
        case ["linked"]:
            return [peer.basename for peer in node.nodes.value]
        case ["table"]:
            entries = node._runtime.cluster._member.names.entries()
            return [(entry.name.name, entry.pid.node.name.partition("@")[0]) for entry in entries]
        case ["hold"]:  # Take the names lock on all members.
            # A merge that has just ended may still hold the lock, so one attempt is not enough.
            lock = NamesLock(node._runtime.cluster.driver)
            return await lock.take(node.members.value, wait=True)


async def main(name):
    async with open_node(name, cookie=COOKIE, member=True) as node:
        print("=> ready", flush=True)
        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            print(f"=> {await run_command(node, line)}", flush=True)


if __name__ == "__main__":
    trio.run(main, sys.argv[1])
