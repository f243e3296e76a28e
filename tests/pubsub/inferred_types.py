"""What type checkers infer for topics. Each ignored line must be an error."""

# pyright: reportUnnecessaryTypeIgnoreComment=true

from dataclasses import dataclass
from typing import Any, assert_type

from barnacle_trio import MissedMessages, Node, PubSub, Topic, aio


@dataclass
class Paid:
    order: int


PAID = Topic("paid", Paid)
NAMES = Topic("names", list[str])
MAYBE: Topic[Paid | None] = Topic("maybe", Paid | None)


async def on_trio(pubsub: PubSub) -> None:
    await pubsub.broadcast(PAID, Paid(1))
    await pubsub.broadcast(MAYBE, None)
    await pubsub.broadcast("plain", object())
    await pubsub.broadcast(PAID, "text")  # type: ignore[misc]
    await pubsub.broadcast(MAYBE, 1)  # type: ignore[misc]
    await pubsub.direct_broadcast("a@host", PAID, 1)  # type: ignore[misc]

    async with pubsub.subscribe(NAMES) as names, pubsub.subscribe(MAYBE) as maybe:
        assert_type(await names.receive(), list[str] | MissedMessages)
        assert_type(maybe.receive_nowait(), Paid | MissedMessages | None)
    async with pubsub.subscribe("plain") as terms:
        assert_type(await terms.receive(), Any)


async def on_asyncio(node: Node) -> None:
    async with aio.open_pubsub(node, "App") as pubsub, pubsub.subscribe(PAID) as messages:
        async for message in messages:
            assert_type(message, Paid | MissedMessages)
