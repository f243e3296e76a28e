"""Run a cluster without a port mapper: all nodes listen on the same fixed port.

Each node then needs its own address, as in containers. A BEAM node joins with the flags
``-start_epmd false -erl_epmd_port 9100``.

    $ python examples/fixed_port.py
    up: friend@127.0.0.2

On macOS, add the second address first: ``sudo ifconfig lo0 alias 127.0.0.2``.
"""

import sys

import trio

from barnacle_trio import FixedPort, epmd, open_barnacle, open_node

NODES = ["my_app@127.0.0.1", "friend@127.0.0.2"]


async def main(port: int) -> None:
    fixed_port = FixedPort(port)
    async with (
        open_node("my_app@127.0.0.1", cookie="my_cookie", epmd=fixed_port) as node,
        open_node("friend@127.0.0.2", cookie="my_cookie", epmd=fixed_port),
        open_barnacle(epmd(NODES), node) as barnacle,
    ):
        print("up:", *await barnacle.wait_for_nodes(1))


if __name__ == "__main__":
    trio.run(main, int(sys.argv[1]) if len(sys.argv) > 1 else 9100)
