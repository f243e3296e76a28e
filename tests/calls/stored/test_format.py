"""Stores of format 1 open whole. If this fails, change the package, and never `format_1/`."""

import sqlite3
from contextlib import closing
from decimal import Decimal
from pathlib import Path

import pytest

from tests.calls.stored.format_1 import program
from tests.calls.stored.format_1.make import open_cluster_with_all_shards
from tests.calls.stored.format_1.program import (
    FAR_AHEAD,
    LONG_AGO,
    Auction,
    Bid,
    Stage,
    TooLow,
    auctions,
    bid,
    close,
    create,
    delete,
    keep_open,
    ledgers,
    record,
)
from tests.calls.stored.stores import PostgresStore, SqliteStore

pytestmark = pytest.mark.real_time

FOLDER = Path(program.__file__).parent
FIRST, SECOND = Bid("zoë", Decimal("1.10")), Bid("ann", Decimal(2))


@pytest.fixture
async def old_store(_server_or_none, tmp_path):
    if _server_or_none is None:
        with closing(sqlite3.connect(tmp_path / "keys.db", autocommit=True)) as connection:
            connection.executescript((FOLDER / "sqlite.sql").read_text(encoding="utf-8"))
        return SqliteStore(tmp_path / "keys.db")

    script = (FOLDER / "postgres.sql").read_text(encoding="utf-8")
    await _server_or_none.ensure_running()
    with _server_or_none.connect() as connection:
        connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        connection.execute(f"SET check_function_bodies = off; {script}")
    return PostgresStore(_server_or_none)


async def wait_for(node, stored, key, condition):
    async with node.stream(stored.watch, key) as states:
        async for state in states:
            if state is not None and condition(state):
                return state
    raise AssertionError("the stream has ended")


async def test_store_opens_whole(old_store):
    async with open_cluster_with_all_shards(old_store) as cluster:
        node = await cluster.worker("a", create, bid, close, keep_open, delete, record)

        # The planned calls run in their order, and so does the timer that had failed.
        entries = await wait_for(node, ledgers, ("lamp", 2020), lambda state: len(state) >= 2)
        assert entries == ["bid zoë 1.10", "bid ann 2"]
        await wait_for(node, auctions, "clock", lambda state: state.stage is Stage.CLOSED)

        # The receipts answer, also that of the deleted key.
        assert await node.run(bid.options(idempotency_key="first"), "lamp", FIRST) == 1
        assert await node.run(delete.options(idempotency_key="gone"), "vase") == "deleted"
        with pytest.raises(TooLow, match=r"^1\.10"):
            await node.run(bid.options(idempotency_key="low"), "lamp", Bid("bob", Decimal(1)))

        async with node.stream(auctions.scan) as pairs:
            states = {name: state async for name, state in pairs}
        timer = states["lamp"].timer
        assert states == {
            "lamp": Auction(FAR_AHEAD, bids=[FIRST, SECOND], bidders={"zoë", "ann"}, timer=timer),
            "clock": Auction(LONG_AGO, Stage.CLOSED, timer=states["clock"].timer),
        }

        # The other timer still waits, and its state can cancel it.
        planned = "SELECT id, due FROM barnacle_planned"
        assert await old_store.execute(planned) == [(timer.bytes, FAR_AHEAD.timestamp())]
        await node.run(keep_open, "lamp")
        assert await old_store.execute(planned) == []

        # The store takes new states and planned calls, also for the deleted key.
        await node.run(create, "vase", FAR_AHEAD)
        assert await node.run(bid, "vase", SECOND) == 1
        assert await wait_for(node, ledgers, ("vase", 2020), bool) == ["bid ann 2"]
