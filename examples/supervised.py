"""Keep a program connected to its peers, even through a crash. Start with this example.

The second node runs in the same program, so that there is a peer to find. The crash is logged with
its traceback.

    $ python examples/supervised.py
    up: friend@127.0.0.1
    the loop crashed with KeyError('a bug') and was restarted
    still up: friend@127.0.0.1
    the friend has left
    the friend is back
"""

from collections.abc import Iterable

import trio

from barnacle_trio import NodeName, Restarted, local_epmd, open_barnacle, open_node

find_friend = local_epmd(match="friend")
bugs: list[Exception] = []


async def buggy_strategy(local: NodeName) -> Iterable[str]:
    if bugs:
        raise bugs.pop()
    return await find_friend(local)


async def main() -> None:
    async with (
        open_node("my_app@127.0.0.1", cookie="my_cookie") as node,
        open_barnacle(buggy_strategy, node, poll_interval=1) as barnacle,
    ):
        async with open_node("friend@127.0.0.1", cookie="my_cookie"):
            print("up:", *await barnacle.wait_for_nodes(1))

            with barnacle.open_listener() as events:
                bugs.append(KeyError("a bug"))  # The next round crashes.
                async for event in events:
                    if isinstance(event, Restarted):
                        print(f"the loop crashed with {event.error!r} and was restarted")
                        break
            print("still up:", *barnacle.nodes.value)

        await barnacle.nodes.wait_value(frozenset())
        print("the friend has left")

        async with open_node("friend@127.0.0.1", cookie="my_cookie"):
            await barnacle.wait_for_nodes(1)
            print("the friend is back")


if __name__ == "__main__":
    trio.run(main)
