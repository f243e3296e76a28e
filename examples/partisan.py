"""Keep a Partisan cluster connected, with a custom transport.

Partisan is an Erlang library that makes its own connections between nodes. This program controls
joining and leaving by RPC, so the nodes must also run Distributed Erlang. The first node is the
seed: its member list defines the cluster. The barnacle discovers nodes, dials the missing ones,
backs off and prunes as usual. Tested with Partisan 5.0.3 and its default manager.

    $ python examples/partisan.py one@127.0.0.1 two@127.0.0.1 three@127.0.0.1
    joined: three@127.0.0.1 two@127.0.0.1
"""

import sys
from typing import Any

import trio

from barnacle_trio import (
    Atom,
    ConnectError,
    DisconnectError,
    Node,
    RemoteError,
    custom_transport,
    epmd,
    open_barnacle,
    open_node,
)

OK = Atom("ok")


class PeerService:
    """The three transport functions, implemented with `partisan_peer_service`."""

    def __init__(self, node: Node, seed: str) -> None:
        self._node = node
        self._seed = seed

    async def connect(self, name: str) -> None:
        # The new node joins the seed, not the reverse: a join blocks its caller for a second, and
        # this way several nodes can join concurrently. If this raises, the barnacle backs off.
        spec = await self._node.rpc(self._seed, "partisan", "node_spec")
        if name in await self._members():
            await self.disconnect(name)  # Forget the address that it had before its restart.

        reply = await self._call(name, "join", spec)
        if reply != OK:
            raise ConnectError(f"Partisan could not add {name}: {reply!r}")

        while name not in await self._members():  # noqa: ASYNC110 - Partisan has to be polled
            await trio.sleep(0.1)

    async def disconnect(self, name: str) -> None:
        # Leaving needs only the name, so it also works for a dead node.
        reply = await self._call(self._seed, "leave", {Atom("name"): Atom(name)})
        if reply != OK:
            raise DisconnectError(f"Partisan could not remove {name}: {reply!r}")

    async def list_nodes(self) -> set[str]:
        members = await self._members()
        connected = {peer.name for peer in await self._node.rpc(self._seed, "partisan", "nodes")}
        return {
            name for name in members if name in connected or not await self._was_restarted(name)
        }

    async def _was_restarted(self, name: str) -> bool:
        """Return whether a member has restarted and forgotten the cluster.

        Partisan reconnects such a member automatically only if its address is unchanged.
        """
        try:
            with trio.fail_after(1):
                return self._seed not in await self._members_seen_by(name)
        except ConnectError, RemoteError, trio.TooSlowError:
            return False  # It is dead, and remains a member until it is pruned.

    async def _members(self) -> set[str]:
        return await self._members_seen_by(self._seed) - {self._seed}

    async def _members_seen_by(self, name: str) -> set[str]:
        match await self._call(name, "members"):
            case (Atom("ok"), [*members]):
                return {member.name for member in members}
            case reply:
                raise ConnectError(f"Partisan could not list its members: {reply!r}")

    async def _call(self, name: str, function: str, *arguments: Any) -> Any:
        return await self._node.rpc(name, "partisan_peer_service", function, *arguments)


async def main(*names: str) -> None:
    seed, *others = names
    async with open_node("partisan_keeper@127.0.0.1", cookie="my_cookie", hidden=True) as node:
        service = PeerService(node, seed)
        transport = custom_transport(
            name=seed,
            connect=service.connect,
            disconnect=service.disconnect,
            list_nodes=service.list_nodes,
        )
        async with open_barnacle(epmd(names), transport, prune_after=300) as barnacle:
            print("joined:", *sorted(await barnacle.wait_for_nodes(len(others))))


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
