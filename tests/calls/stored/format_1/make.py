"""Writes a dump of a new store of each kind, as the two in this folder were written.

Those stand for users' data, so never replace them once a release has their format. To see that a
new store still has their schema, run this, which must print nothing:

    python -m tests.calls.stored.format_1.make build/stores
    diff -r -x '*.py' -x __pycache__ -I '^INSERT' build/stores tests/calls/stored/format_1
"""

import re
import sqlite3
import sys
import tempfile
from contextlib import asynccontextmanager, closing, suppress
from decimal import Decimal
from pathlib import Path

import trio

from tests.calls.stored.format_1.program import (
    FAR_AHEAD,
    LONG_AGO,
    Bid,
    TooLow,
    bid,
    create,
    delete,
)
from tests.calls.stored.stores import Cluster, PostgresStore, SqliteStore, create_store
from tests.support.postgres_server import find_program, postgres_cluster


@asynccontextmanager
async def open_cluster_with_all_shards(store):
    """A planned call's row has its shard, so `few_shards` would not do."""
    async with trio.open_nursery() as nursery:
        yield Cluster(nursery, store.url)
        nursery.cancel_scope.cancel()


async def fill(store):
    await create_store(store.url)
    async with open_cluster_with_all_shards(store) as cluster:
        # Nothing serves `record` and `close`, so their calls stay in the store.
        node = await cluster.worker("a", create, bid, delete)
        await node.run(create, "lamp", FAR_AHEAD)
        await node.run(bid.options(idempotency_key="first"), "lamp", Bid("zoë", Decimal("1.10")))
        with suppress(TooLow):
            await node.run(bid.options(idempotency_key="low"), "lamp", Bid("bob", Decimal(1)))
        await node.run(bid.options(retries=1), "lamp", Bid("ann", Decimal(2)))

        await node.run(create, "vase", FAR_AHEAD)
        await node.run(delete.options(idempotency_key="gone"), "vase")

        await node.run(create, "clock", LONG_AGO)
        while not await store.execute("SELECT 1 FROM barnacle_planned WHERE failures > 0"):  # noqa: ASYNC110
            await trio.sleep(0.01)

    for table in ("barnacle_states", "barnacle_receipts"):
        await store.execute(
            f"UPDATE {table} SET expires = {FAR_AHEAD.timestamp()} WHERE expires IS NOT NULL"  # noqa: S608
        )


async def dump_sqlite():
    with tempfile.TemporaryDirectory() as folder:
        store = SqliteStore(Path(folder, "keys.db"))
        await fill(store)
        with closing(sqlite3.connect(store.path)) as connection:
            [(mode,)] = connection.execute("PRAGMA journal_mode")
            return "\n".join([f"PRAGMA journal_mode = {mode};", *connection.iterdump(), ""])


async def dump_postgres():
    with postgres_cluster() as server:
        await server.start()
        await fill(PostgresStore(server))
        command = [find_program("pg_dump"), "--inserts", "--no-owner", "--no-acl", server.dsn()]
        dump = (await trio.run_process(command, capture_stdout=True)).stdout.decode()
    # Comments, settings and the commands of psql depend on the version of pg_dump.
    dump = re.sub(r"(?m)^(--|SET |SELECT pg_catalog.set_config|\\).*\n", "", dump)
    return re.sub(r"\n{3,}", "\n\n", dump).strip() + "\n"


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "sqlite.sql").write_text(trio.run(dump_sqlite), encoding="utf-8")
    (folder / "postgres.sql").write_text(trio.run(dump_postgres), encoding="utf-8")
