"""An asyncio program whose child process calls a worker.

Arguments: the worker's name, the start method, the child's client ("aio" or "blocking"), and
whether the parent's block is "open" or "closed" when the child starts.
"""

import asyncio
import logging
import multiprocessing
import os
import signal
import sys

from barnacle_trio import aio, blocking, epmd, remote

CHILD_TIMEOUT = 30  # seconds


@remote(name="answer")
async def answer() -> int:
    return 42


class ExitOnWarning(logging.Handler):
    """Ends the child at the warning for a fork, because it would usually hang afterwards."""

    def emit(self, record):
        if "fork" in record.getMessage():
            print(record.levelname, record.getMessage(), flush=True)
            os._exit(0)


async def call_with_aio(worker):
    async with aio.open_client_node(epmd([worker])) as node:
        return await node.run(answer)


def child(worker, client_kind):
    signal.alarm(CHILD_TIMEOUT)  # This ends a hung child even if its parent was killed.
    logging.getLogger("barnacle_trio").addHandler(ExitOnWarning())
    if client_kind == "aio":
        print(asyncio.run(call_with_aio(worker)))
    else:
        with blocking.Client(epmd([worker])) as client:
            print(client.run(answer))


async def main(worker, start_method, client_kind, block):
    context = multiprocessing.get_context(start_method)
    process = context.Process(target=child, args=(worker, client_kind))
    async with aio.open_client_node(epmd([worker])) as node:
        await node.run(answer)
        if block == "open":
            process.start()
            await asyncio.to_thread(process.join)

    if block == "closed":
        process.start()
        await asyncio.to_thread(process.join)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
