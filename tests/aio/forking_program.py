"""An asyncio program whose child process calls a worker.

Arguments: the worker's name, the start method, the child's client ("aio", "blocking" or the
"inherited" node), and whether the parent's block is "open" or "closed" when the child starts.
"""

import asyncio
import multiprocessing
import signal
import sys

from barnacle_trio import aio, blocking, epmd, remote

CHILD_TIMEOUT = 30  # seconds

parents_nodes = []


@remote(name="answer")
async def answer() -> int:
    return 42


async def call_with_aio(worker):
    async with aio.open_client_node(epmd([worker])) as node:
        return await node.run(answer)


def child(worker, client_kind):
    signal.alarm(CHILD_TIMEOUT)  # This ends a hung child even if its parent was killed.
    try:
        if client_kind == "aio":
            print(asyncio.run(call_with_aio(worker)))
        elif client_kind == "inherited":
            parents_nodes[0].send_nowait(("box", worker), 1)
        else:
            with blocking.Client(epmd([worker])) as client:
                print(client.run(answer))
    except RuntimeError as error:
        print(error)


async def main(worker, start_method, client_kind, block):
    context = multiprocessing.get_context(start_method)
    process = context.Process(target=child, args=(worker, client_kind))
    async with aio.open_client_node(epmd([worker])) as node:
        await node.run(answer)
        parents_nodes.append(node)
        if block == "open":
            process.start()
            await asyncio.to_thread(process.join)

    if block == "closed":
        process.start()
        await asyncio.to_thread(process.join)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
