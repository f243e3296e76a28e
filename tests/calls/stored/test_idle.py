"""What an idle worker costs its database."""

from collections import Counter
from contextlib import AsyncExitStack

import pytest
import trio

from barnacle_trio import Stored, call_later, remote
from barnacle_trio._calls.stored.databases import statements
from barnacle_trio._calls.stored.databases.memory import MemoryDatabase
from barnacle_trio._calls.stored.databases.sqlite import SqliteConnection
from barnacle_trio._calls.stored.upkeep import SWEEP_INTERVAL

# On PostgreSQL, each of these is one statement.
OPERATIONS = ("query", "check", "load", "save", "scan", "look")
IDLE_SECONDS = 120


@pytest.fixture
def operations(monkeypatch):
    """Count what the store in memory is asked, and let workers poll it as they do a real one."""
    counts = Counter()

    def count_calls(name):
        method = getattr(SqliteConnection, name)

        async def counted(connection, *arguments):
            is_sweep = name == "query" and arguments[0] in statements.SWEEPS
            counts["sweep" if is_sweep else name] += 1
            return await method(connection, *arguments)

        monkeypatch.setattr(SqliteConnection, name, counted)

    for name in OPERATIONS:
        count_calls(name)
    monkeypatch.delattr(MemoryDatabase, "poll_interval")
    return counts


def declare(name):
    """Return a `Stored`, and a function that changes a key and sets a timer for the next day."""
    stored = Stored(name, str, int)

    @remote(shards=stored, name=f"{name}_touch")
    async def touch(key: str) -> None:
        stored[key] = stored.get(key, 0) + 1
        call_later(86_400, touch, key)

    return stored, touch


@pytest.mark.parametrize(("stored_count", "keys"), [(1, 0), (4, 5)])
async def test_idle_worker_sends_one_statement_a_second(
    operations, memory_cluster, autojump_clock, stored_count, keys
):
    functions = dict(declare(f"idle{number}") for number in range(stored_count))
    worker = await memory_cluster.worker("worker", *functions.values())

    async with AsyncExitStack() as streams:
        for stored, touch in functions.items():
            for key in map(str, range(keys)):
                await worker.run(touch, key)
                for watched, expected in ((key, 1), (f"absent {key}", None)):
                    states = await streams.enter_async_context(worker.stream(stored.watch, watched))
                    assert await anext(states) == expected
        await trio.sleep(10.5)

        operations.clear()
        await trio.sleep(IDLE_SECONDS)
        sweeps = operations.pop("sweep", 0)

        assert operations.keys() == {"look"}
        assert IDLE_SECONDS - 1 <= operations["look"] <= IDLE_SECONDS
        assert sweeps <= len(statements.SWEEPS) * IDLE_SECONDS / SWEEP_INTERVAL
