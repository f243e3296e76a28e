"""Supervise a barnacle together with your own tasks, and restart any that crash.

The worker's crash is logged with its traceback. It affects neither the barnacle nor the node.

    $ python examples/supervision_tree.py
    the worker starts, for the first time
    the worker starts again
    nodes: friend@127.0.0.1
"""

from itertools import count

import trio

from barnacle_trio import Barnacle, ChildSpec, barnacle_child, local_epmd, open_node, supervise

starts = count()
restarted = trio.Event()


async def work(*, task_status: trio.TaskStatus[None]) -> None:
    task_status.started()  # The supervisor now starts the next child.

    if next(starts) == 0:
        print("the worker starts, for the first time")
        raise RuntimeError("a one-time failure")

    print("the worker starts again")
    restarted.set()
    await trio.sleep_forever()


async def main() -> None:
    barnacles: list[Barnacle] = []
    async with (
        open_node("my_app@127.0.0.1", cookie="my_cookie") as node,
        open_node("friend@127.0.0.1", cookie="my_cookie"),
        trio.open_nursery() as nursery,
    ):
        barnacle_spec = barnacle_child(
            local_epmd(match="friend"), node, name="my_barnacle", on_start=barnacles.append
        )
        worker_spec = ChildSpec("worker", work)
        await nursery.start(supervise, barnacle_spec, worker_spec)
        barnacle = barnacles[-1]  # `on_start` appends a new barnacle on every restart.

        await restarted.wait()
        print("nodes:", *await barnacle.wait_for_nodes(1))
        nursery.cancel_scope.cancel("done")


if __name__ == "__main__":
    trio.run(main)
