"""A cache of rows on each instance, which PubSub invalidates. Do not use it from a thread."""

from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from cachetools import TTLCache

from barnacle_trio import MissedMessages, PubSub, Topic
from .settings import MAX_AGE

TOPIC = Topic("changed", str)


class Cache:
    def __init__(self, pubsub: PubSub) -> None:
        self.pubsub = pubsub
        self.entries: TTLCache[str, dict[str, Any]] = TTLCache(maxsize=10_000, ttl=MAX_AGE)

    async def get[T](self, table: str, key: str | int, read: Callable[[], Awaitable[T]]) -> T:
        # Add the entry before the read, so that a change during the read removes it.
        entry: dict[str, T] = self.entries.setdefault(row_name(table, key), {})
        if "value" not in entry:
            entry["value"] = await read()
        return entry["value"]

    @asynccontextmanager
    async def changing(self, table: str, key: str | int) -> AsyncIterator[None]:
        """Remove a row from all caches after the block. The block must contain the commit."""
        name = row_name(table, key)
        try:
            yield
        finally:  # Even a transaction that raised an exception may have committed.
            self.entries.pop(name, None)
            await self.pubsub.broadcast(TOPIC, name)  # noqa: ASYNC102 - a rule for Trio

    async def follow(self, messages: AsyncIterable[str | MissedMessages]) -> None:
        async for message in messages:
            if isinstance(message, MissedMessages):
                self.entries.clear()
            else:
                self.entries.pop(message, None)


def row_name(table: str, key: str | int) -> str:
    return f"{table}/{key}"
