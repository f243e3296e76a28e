"""The remote functions of the blocking client's tests. As a program, this serves them.

``python -m tests.blocking.worker NAME [CERT KEY CA]``
"""

import os
import sys
from collections.abc import AsyncIterator

import trio

from barnacle_trio import TlsOptions, open_node, remote

COOKIE = "a_cookie_for_tests_only"


@remote
async def double(number: int) -> int:
    return 2 * number


@remote
async def worker_pid() -> int:
    return os.getpid()


@remote
async def hang() -> None:
    print("hang started", flush=True)
    try:
        await trio.sleep_forever()
    finally:
        print("hang ended", flush=True)


@remote
async def hang_on(argument: int) -> None:
    await hang()


@remote
async def count(limit: int) -> AsyncIterator[str]:
    try:
        for number in range(limit):
            yield str(number)
    finally:
        print("count ended", flush=True)


async def main(name, *tls_files):
    tls = TlsOptions(*tls_files) if tls_files else None
    async with open_node(name, cookie=COOKIE, tls=tls) as node, trio.open_nursery() as nursery:

        async def peers():
            return {"visible": [*node.nodes.value], "hidden": [*node.hidden_nodes.value]}

        with node.expose({("worker", "peers"): peers}):
            await nursery.start(node.serve, double, worker_pid, hang, hang_on, count)
            print("ready", flush=True)
            await trio.sleep_forever()


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
