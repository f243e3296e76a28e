"""Connect to Erlang, Elixir and Gleam nodes.

Start one, with the same cookie, in another terminal:

    erl -name my_erlang@127.0.0.1 -setcookie my_cookie
    iex --name my_elixir@127.0.0.1 --cookie my_cookie
    ERL_FLAGS="-name my_gleam@127.0.0.1 -setcookie my_cookie" gleam run

Then run this program until Ctrl-C. Pass node names, or none to find all nodes on this machine:

    $ python examples/meet_beam.py my_erlang@127.0.0.1
    py@127.0.0.1 looks for my_erlang@127.0.0.1
    up: my_erlang@127.0.0.1, it responds
    down: my_erlang@127.0.0.1, lost
    bye
"""

import sys

import trio

from barnacle_trio import Barnacle, Node, NodeDown, NodeUp, epmd, local_epmd, open_barnacle
from barnacle_trio import open_node as become_node


async def main(*names: str) -> None:
    strategy = epmd(names) if names else local_epmd()
    async with (
        become_node("py@127.0.0.1", cookie="my_cookie") as node,
        open_barnacle(strategy, node, poll_interval=1) as barnacle,
        node.drain_on_signal(),
    ):
        print(f"{node.name} looks for", *(names or ["every node of this machine"]), flush=True)
        await print_events(node, barnacle)
    print("bye")


async def print_events(node: Node, barnacle: Barnacle) -> None:
    with barnacle.open_listener() as events:
        async for event in events:
            match event:
                case NodeUp(node=peer):
                    ping_result = "it responds" if await node.ping(peer) else "it does not respond"
                    print(f"up: {peer}, {ping_result}", flush=True)
                case NodeDown(node=peer, reason=reason):
                    print(f"down: {peer}, {reason}", flush=True)


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
