"""Runs a member of ``global`` as a subprocess that is controlled through standard input.

The argument is the node name. Each input line is a command, and each reply starts with ``=> ``.
"""

import sys

import trio

from barnacle_trio import open_node
from barnacle_trio._beam.owners.lock_owner import LockOwner
from barnacle_trio._beam.owners.lock_protocol import GLOBAL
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
            owner = LockOwner(GLOBAL, node._runtime.processes, node._runtime.cluster.locks.server)
            node._runtime.processes.add(owner)
            # A merge that has just ended may still hold the lock, so one attempt is not enough.
            return await owner.acquire(lambda: node.members.value, "the names lock") is not None


async def main(name):
    async with open_node(name, cookie=COOKIE, member=True) as node:
        print("=> ready", flush=True)
        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            print(f"=> {await run_command(node, line)}", flush=True)


if __name__ == "__main__":
    trio.run(main, sys.argv[1])
