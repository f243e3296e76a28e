"""Print one answer of a strategy, then connect a node for each of its names to all the others.

The argument is Python code that assigns `strategy`.
"""

import json
import sys
from contextlib import AsyncExitStack

import trio

from barnacle_trio import FixedPort, NodeName, open_barnacle, open_node
from barnacle_trio._core.strategy import discover

COOKIE = "a_cookie_for_this_test"


async def main(code):
    namespace = {}
    exec(code, namespace)  # noqa: S102 - a recipe from the docs
    strategy = namespace["strategy"]

    answer = await discover(strategy, NodeName("my_app@127.0.1.1"))
    assert answer.kind == "complete", answer
    names = sorted(map(str, answer.nodes))

    async with AsyncExitStack() as stack:
        barnacles = []
        for name in names:
            opening = open_node(name, cookie=COOKIE, epmd=FixedPort(9100))
            node = await stack.enter_async_context(opening)
            barnacles.append(await stack.enter_async_context(open_barnacle(strategy, node)))

        for barnacle in barnacles:
            await barnacle.wait_for_nodes(len(names) - 1)

    print(json.dumps(names))


if __name__ == "__main__":
    trio.run(main, sys.argv[1])
