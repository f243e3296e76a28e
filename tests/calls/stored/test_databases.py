"""The protocol between a worker and its database, and what happens when that fails."""

import logging
import shutil
import sqlite3
from contextlib import asynccontextmanager, closing

import pytest
import trio

from barnacle_trio import ProcessDown, remote
from barnacle_trio._calls.stored import cache, lane, upkeep
from barnacle_trio._calls.stored.databases import statements
from barnacle_trio._calls.stored.databases.interface import (
    DAY,
    NO_ROW,
    Change,
    Plan,
    Query,
    StoreError,
)
from barnacle_trio._calls.stored.databases.memory_connection import SharedConnection
from barnacle_trio._calls.stored.databases.urls import parse_store
from barnacle_trio._node.node import runtime_of
from tests.calls.stored.bank import BANK, balance, close, credit, deposit, wallets
from tests.calls.stored.stores import create_store, open_cluster
from tests.support.postgres_server import open_pooler
from tests.support.process import until


@asynccontextmanager
async def connect(store):
    with closing(await parse_store(store.url).connect()) as connection:
        connection.store_id = (await connection.describe()).id
        yield connection


async def count(store, table):
    return (await store.execute(f"SELECT count(*) FROM barnacle_{table}"))[0][0]  # noqa: S608


# -- statements ------------------------------------------------------------------------------------


async def test_page_ends_at_either_limit(store):
    rows = [(bytes([number]), bytes([number]) * 100_000) for number in range(1, 6)]
    async with connect(store) as connection:
        await connection.save([Change("wallets", key, NO_ROW, 1, state) for key, state in rows])
        assert await connection.scan("wallets", b"", 10, 1_000_000) == rows
        assert await connection.scan("wallets", b"\1", 3, 1_000_000) == rows[1:4]
        assert await connection.scan("wallets", b"", 10, 200_001) == rows[:3]
        assert await connection.scan("wallets", b"", 10, 200_000) == rows[:2]
        assert await connection.scan("wallets", b"", 10, 1) == rows[:1]


async def test_empty_page_of_another_store_is_an_error(store):
    async with connect(store) as connection:
        assert await connection.scan("wallets", b"", 10, 1000) == []
        await store.execute("UPDATE barnacle_store SET status = 'moved'")
        with pytest.raises(StoreError, match="moved, upgraded or replaced"):
            await connection.scan("wallets", b"", 10, 1000)


async def test_late_copy_of_a_creation_is_refused_with_its_plans(store):
    plan = Plan(b"id", "wallets", b"other", 0, False, 0.0, 5.0, "credit", b"arguments")
    creation = Change("wallets", b"key", NO_ROW, 1, b"state", b"id", b"receipt", DAY, plans=[plan])
    async with connect(store) as connection:
        assert await connection.save([creation]) == [True]
        assert await connection.save([creation]) == [True]  # Its reply was lost.
        assert await count(store, "planned") == 1

        ran = Change("wallets", b"other", NO_ROW, 3, b"state", ended=[b"id"])
        assert await connection.save([Change("wallets", b"key", 1, 2, None), ran]) == [True, True]
        late = creation._replace(receipt_id=None, receipt=None)
        assert await connection.save([late, creation]) == [False, False]
        (row,) = await connection.load([Query("wallets", b"key", receipt_id=b"id")])
    assert row == (2, None, b"receipt", None)
    assert await count(store, "planned") == 0


async def test_change_is_refused_if_its_receipt_exists(store):
    first = Change("wallets", b"key", NO_ROW, 1, b"once", b"id", b"receipt", DAY)
    async with connect(store) as connection:
        await connection.save([first])
        assert await connection.save([first._replace(old=1, new=2, state=b"twice")]) == [False]


async def test_creation_is_safe_to_repeat_concurrently(store):
    before = await store.execute("SELECT id FROM barnacle_store")
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(create_store, store.url)
    assert await store.execute("SELECT id FROM barnacle_store") == before


async def test_only_expired_rows_go_and_by_themselves(cluster, store, monkeypatch):
    monkeypatch.setattr(upkeep, "SWEEP_INTERVAL", 0.01)
    node = await cluster.worker("worker", *BANK)
    for owner in ("kept", "deleted", "revived"):
        await node.run(deposit.options(idempotency_key="request"), owner, 1)
    await node.run(deposit.options(retries=1), "kept", 1)
    for owner in ("deleted", "revived"):
        await node.run(close, owner)
    await node.run(deposit, "revived", 1)

    for days, expected in ((2, [3, 3]), (6, [2, 0])):
        for table in ("states", "receipts"):
            age = f"UPDATE barnacle_{table} SET expires = expires - {days * DAY}"  # noqa: S608
            await store.execute(age)
        while [await count(store, "states"), await count(store, "receipts")] != expected:  # noqa: ASYNC110
            await trio.sleep(0.01)
    assert await node.run(deposit, "deleted", 1) == 1


async def test_sweep_takes_small_batches(store):
    rows = statements.SWEEP_ROWS + 5
    changes = [Change("w", b"%d" % number, NO_ROW, number + 1, None) for number in range(rows)]
    async with connect(store) as connection:
        await connection.save(changes)
        await store.execute("UPDATE barnacle_states SET expires = 1")
        await connection.query(statements.SWEEPS[1])
    assert await count(store, "states") == 5


async def test_receipt_expires_on_the_mock_clock(memory_cluster, autojump_clock):
    node = await memory_cluster.worker("worker", credit)
    once = credit.options(idempotency_key="request")
    for days, expected in ((0, 1), (6.9, 1), (0.2, 2)):
        autojump_clock.jump(days * DAY)
        assert await node.run(once, "acme", 1) == expected


async def test_cache_is_bounded_and_refuses_no_key(memory_cluster, monkeypatch):
    monkeypatch.setattr(cache, "MAX_CACHE_BYTES", 5000)
    node = await memory_cluster.worker("worker", credit)
    for expected in (1, 2):
        for number in range(50):
            assert await node.run(credit, str(number), 1) == expected
    assert 0 < runtime_of(node).stored.store.cache.size <= 5000


# -- a slow or silent database, on a mock clock ----------------------------------------------------


class Faults:
    """Delays the statements of the store in memory, or loses their replies."""

    def __init__(self, monkeypatch):
        self.silent_until = 0.0
        self.reply_delay = 0.0
        self.lost_replies = 0
        run, save = SharedConnection._run, SharedConnection.save

        async def run_late(connection, *args):
            with trio.move_on_after(10) as scope:  # as PostgreSQL's statements do
                await trio.sleep_until(self.silent_until)
            if scope.cancelled_caught:
                raise StoreError("it does not answer")
            return await run(connection, *args)

        async def reply_late(connection, changes):
            saved = await save(connection, changes)
            await trio.sleep(self.reply_delay)
            if self.lost_replies:
                self.lost_replies -= 1
                raise StoreError("the connection was lost")
            return saved

        monkeypatch.setattr(SharedConnection, "_run", run_late)
        monkeypatch.setattr(SharedConnection, "save", reply_late)

    def silence(self, seconds):
        self.silent_until = trio.current_time() + seconds


@pytest.fixture
def faults(monkeypatch):
    return Faults(monkeypatch)


async def test_save_is_sent_again_after_a_lost_reply(memory_cluster, faults, autojump_clock):
    node = await memory_cluster.worker("worker", *BANK)
    faults.lost_replies = 3
    assert await node.run(credit, "acme", 1) == 1
    assert await node.run(balance, "acme") == 1


async def test_save_outlives_its_caller_and_keeps_the_key_but_no_slot(
    memory_cluster, faults, autojump_clock
):
    node = await memory_cluster.worker(
        "worker", balance, credit.implement(credit, max_concurrent=1)
    )
    await node.run(credit, "acme", 1)
    faults.reply_delay = 5
    with pytest.raises(TimeoutError, match="the key 'acme', which is waiting for the database"):
        await node.run(credit.options(timeout=1), "acme", 10)
    faults.reply_delay = 0
    assert runtime_of(node).function_statistics.served["credit"].worker.used_slots == 0
    assert await node.run(credit, "acme", 100) == 111


async def test_calls_that_wait_for_the_database_say_so(memory_cluster, faults, autojump_clock):
    await memory_cluster.worker("worker", *BANK)
    caller = await memory_cluster.caller()
    await caller.run(credit, "cached", 1)
    faults.silence(9)

    async def time_out(owner):
        with pytest.raises(TimeoutError, match="which is waiting for the database"):
            await caller.run(credit.options(timeout=1), owner, 1)

    async with trio.open_nursery() as nursery:
        for owner in ("cached", "new") * 3:
            nursery.start_soon(time_out, owner)
    assert await caller.run(balance, "cached") == 2
    assert await caller.run(balance, "new") is None


async def test_long_silence_fails_calls_until_it_ends(
    memory_cluster, faults, autojump_clock, caplog
):
    node = await memory_cluster.worker("worker", *BANK)
    await node.run(credit, "acme", 1)
    faults.silence(60)
    with pytest.raises(ProcessDown, match=r"memory: it does not answer\. The call may have been"):
        await node.run(credit, "acme", 1)
    assert trio.current_time() == pytest.approx(faults.silent_until - 60 + lane.TIMEOUT, abs=1)
    assert "cannot use the store memory: it does not answer" in caplog.text

    await trio.sleep_until(faults.silent_until + 1)
    assert await node.run(credit, "acme", 1) == 2


@pytest.mark.parametrize("grace", [2, 20])
async def test_drain_waits_for_a_save_until_its_grace_ends(
    memory_cluster, faults, autojump_clock, grace
):
    worker = await memory_cluster.worker("worker", *BANK)
    caller = await memory_cluster.caller()
    await caller.run(credit, "acme", 1)
    other = await memory_cluster.worker("other", *BANK, peers=())
    faults.reply_delay = 5

    async def drain_soon():
        await trio.sleep(1)
        faults.reply_delay = 0
        await caller.connect(other.name)
        await worker.drain(grace)

    memory_cluster.nursery.start_soon(drain_soon)
    if grace < 5:
        with pytest.raises(ProcessDown):
            await caller.run(credit, "acme", 1)
    else:
        assert await caller.run(credit, "acme", 1) == 2
    assert await other.run(balance, "acme") == 2


async def test_end_of_serving_never_returns_a_saving_call_as_unstarted(
    memory_cluster, faults, autojump_clock
):
    worker = await memory_cluster.worker("worker", *BANK)
    caller = await memory_cluster.caller()
    other = await memory_cluster.worker("other", *BANK, peers=())
    faults.reply_delay = 5

    async def stop_soon():
        await trio.sleep(1)
        faults.reply_delay = 0
        await caller.connect(other.name)
        await memory_cluster.stop(worker)

    memory_cluster.nursery.start_soon(stop_soon)
    with pytest.raises(ProcessDown):
        await caller.run(credit, "acme", 1)
    assert await other.run(balance, "acme") == 1


# -- real faults -----------------------------------------------------------------------------------


async def test_restored_backup_gives_no_answer_from_the_cache(cluster, store):
    node = await cluster.worker("worker", *BANK)
    await node.run(deposit, "acme", 1)
    await store.execute("CREATE TABLE backup AS SELECT * FROM barnacle_states")
    await node.run(deposit, "acme", 1)
    await store.execute("DELETE FROM barnacle_states")
    await store.execute("INSERT INTO barnacle_states SELECT * FROM backup")
    assert await node.run(balance.options(retries=1), "acme") == 1


async def test_store_that_has_moved_fails_calls_at_once(cluster, store):
    node = await cluster.worker("worker", *BANK)
    await node.run(deposit, "acme", 1)
    await store.execute("UPDATE barnacle_store SET status = 'moved'")
    for call in ((deposit, "acme", 1), (balance, "acme")):
        with pytest.raises(ProcessDown, match="its store has moved"):
            await node.run(*call)


async def test_replaced_file_gets_the_next_save(sqlite_store, tmp_path):
    async with open_cluster(sqlite_store) as cluster:
        node = await cluster.worker("worker", *BANK)
        await node.run(deposit, "acme", 1)
        await sqlite_store.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        shutil.copy(sqlite_store.path, tmp_path / "copy.db")
        (tmp_path / "copy.db").replace(sqlite_store.path)
        await node.run(deposit, "other", 1)
    with closing(sqlite3.connect(sqlite_store.path)) as connection:
        assert connection.execute("SELECT count(*) FROM barnacle_states").fetchall() == [(2,)]


async def hammer(url):
    """Let two owners write batches of the same keys, and check that everything adds up."""
    owners = [f"owner {number}" for number in range(30)]

    async def pay(node, owner):
        for _ in range(5):
            await node.run(credit.options(retries=1), owner, 1)

    async with open_cluster() as cluster:
        nodes = [await cluster.worker(name, *BANK, peers=(), store=url) for name in ("a", "b")]
        async with trio.open_nursery() as nursery:
            for owner, opposite in zip(owners, reversed(owners), strict=True):
                nursery.start_soon(pay, nodes[0], owner)
                nursery.start_soon(pay, nodes[1], opposite)
        async with nodes[0].stream(wallets.scan) as rows:
            assert {owner: cents async for owner, cents in rows} == dict.fromkeys(owners, 10)


@pytest.mark.slow
@pytest.mark.parametrize(
    "isolation", ["read\\\\ committed", "serializable"], ids=["usual", "strict"]
)
async def test_batches_of_two_owners(postgres_store, isolation, caplog):
    await hammer(
        postgres_store.server.dsn(options=f"'-c default_transaction_isolation={isolation}'")
    )
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.slow
async def test_pooler_in_transaction_mode_gets_no_setting(postgres_store):
    server = postgres_store.server
    async with open_pooler(server, "transaction", default_pool_size=1) as url:
        await hammer(url)
        with server._psycopg.connect(url) as connection:
            changed = (
                "SELECT name FROM pg_settings WHERE source = 'session' AND name ~ 'able|lock|jit'"
            )
            assert connection.execute(changed).fetchall() == []
            assert connection.execute("SELECT * FROM pg_prepared_statements").fetchall() == []


@pytest.mark.slow
async def test_calls_wait_through_a_restart_of_postgres(postgres_store):
    async with open_cluster(postgres_store) as cluster:
        node = await cluster.worker("worker", *BANK)
        await node.run(deposit, "acme", 1)
        await postgres_store.server.stop()
        with pytest.raises(TimeoutError, match=r"waiting for the database \(.*refused"):
            await node.run(deposit.options(timeout=1), "acme", 1)
        await postgres_store.server.start()
        assert await node.run(deposit, "acme", 1) == 3


@pytest.mark.slow
async def test_standby_gives_no_answer(postgres_store, monkeypatch):
    monkeypatch.setattr(lane, "TIMEOUT", 1.0)
    server = postgres_store.server
    signal = server.folder / "data" / "standby.signal"

    @remote(shards=wallets)
    async def nothing(owner: str) -> None:
        pass

    async with open_cluster(postgres_store) as cluster:
        node = await cluster.worker("worker", *BANK, nothing)
        await node.run(deposit, "acme", 1)
        await server.stop()
        signal.touch()
        try:
            await server.start()
            with pytest.raises(ProcessDown, match="is a standby"):
                await node.run(balance, "acme")
            # A pooler can lead an open connection to a standby, so each statement checks too.
            with pytest.raises(server._psycopg.Error, match="the server is a standby"):
                await server.execute("SELECT barnacle_load('', '{}', '{}', '{}', '{}', '{}')")
        finally:
            await server.execute("SELECT pg_promote()")
            await until(lambda: not signal.exists())
        assert await node.run(balance.options(retries=3), "acme") == 1
