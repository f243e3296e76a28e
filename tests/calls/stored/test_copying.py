"""Copying a store, and dropping a planned call."""

from contextlib import closing
from uuid import uuid7

import pytest
import trio

from barnacle_trio._calls.stored import copying
from barnacle_trio._calls.stored.copying import copy_store, undo_copy
from barnacle_trio._calls.stored.databases.interface import NO_ROW, READY, Change, Plan, StoreError
from barnacle_trio._calls.stored.databases.urls import parse_store
from barnacle_trio._calls.stored.maintenance import connect, drop_planned
from tests.calls.stored.stores import SqliteStore, create_store
from tests.support.postgres_server import open_pooler

pytestmark = pytest.mark.real_time

TABLES = ("barnacle_states", "barnacle_receipts", "barnacle_planned")


class Interrupted(Exception): ...


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(copying, "MAX_PAGE_ROWS", 4)
    monkeypatch.setattr(copying, "MAX_PAGE_BYTES", 1000)


def plan(key, *, is_timer=False):
    return Plan(uuid7().bytes, "s", key, 3, is_timer, 9e9 * is_timer, 1.5, "f", b"arguments")


async def save(store, *changes):
    async with connect(parse_store(store.url)) as connection:
        connection.store_id = (await connection.describe()).id
        return await connection.save(changes)


async def fill(store):
    """The names sort differently by their bytes than in most collations."""
    for number, name in enumerate(["a", "B", "é", "a b", "?1"] * 2):
        key, state = bytes([0, number]), [None, b"", b"x" * 600, b"y" * 2000][number % 4]
        plans = [plan(key, is_timer=number % 2 == 0)]
        change = Change(name, key, NO_ROW, 2**62 + number, state, b"id", b"receipt", 1e6)
        assert await save(store, change._replace(plans=plans)) == [True]
    await store.execute("UPDATE barnacle_planned SET failures = 2, error = key WHERE number = 3")
    await store.execute("DELETE FROM barnacle_planned WHERE number = 1")


async def contents(store):
    return [sorted(await store.execute(f"SELECT * FROM {table}")) for table in TABLES]  # noqa: S608


async def is_usable(store):
    return await store.execute("SELECT status FROM barnacle_store") == [(READY,)]


async def copy(source, target, on_progress=lambda _copied, _total: None):
    await copy_store(parse_store(source.url), parse_store(target.url), on_progress)


async def undo(source, *, force=False):
    return await undo_copy(parse_store(source.url), force=force)


async def interrupt_copy(source, target):
    def on_progress(copied, _total):
        if copied > 12:
            raise Interrupted

    with pytest.raises(Interrupted):
        await copy(source, target, on_progress)


async def test_there_and_back(store, tmp_path):
    first, last = SqliteStore(tmp_path / "first.db"), SqliteStore(tmp_path / "last.db")
    await create_store(first.url)
    await fill(first)
    progress = []

    await copy(first, store, lambda *counts: progress.append(counts))
    assert await contents(store) == await contents(first)
    # Pages have at most 4 rows, and each of the two largest states is alone in one.
    assert progress == [(copied, 29) for copied in (0, 4, 6, 7, 9, 10, 14, 18, 20, 24, 28, 29)]
    with pytest.raises(StoreError, match="has been moved"):
        await save(first, Change("s", b"k", NO_ROW, 1, b""))

    # A new call comes after those that were copied.
    later = plan(b"k")
    assert await save(store, Change("s", b"k", NO_ROW, 1, b"", plans=[later])) == [True]
    assert (await store.execute("SELECT id FROM barnacle_planned ORDER BY number"))[-1] == later[:1]

    await copy(store, last)
    assert await contents(last) == await contents(store)
    assert [await is_usable(each) for each in (first, store, last)] == [False, False, True]


async def test_interrupted_copy_is_repeated(store, tmp_path):
    source, other = SqliteStore(tmp_path / "source.db"), SqliteStore(tmp_path / "other.db")
    await create_store(source.url)
    await create_store(other.url)
    await fill(source)

    await interrupt_copy(source, store)
    assert not await is_usable(source)
    assert not await is_usable(store)
    with pytest.raises(StoreError, match="name the same target"):
        await copy(source, other)
    with pytest.raises(StoreError, match="name the source of that copy"):
        await undo(store, force=True)

    await copy(source, store)
    assert await contents(store) == await contents(source)

    # Once workers use the target, a repeat must not bring back a call that has run.
    await store.execute("DELETE FROM barnacle_planned")
    await copy(source, store)
    assert await store.execute("SELECT id FROM barnacle_planned") == []
    with pytest.raises(StoreError, match="name the same target"):
        await copy(source, other)


async def test_interrupted_copy_is_undone(store, tmp_path):
    target = SqliteStore(tmp_path / "target.db")
    await fill(store)
    await interrupt_copy(store, target)

    assert await undo(store) is False
    assert not await is_usable(target)
    assert await save(store, Change("?1", bytes([0, 4]), 2**62 + 4, 1, b"newer")) == [True]

    await copy(store, target)
    assert await contents(target) == await contents(store)
    with pytest.raises(StoreError, match="is complete"):
        await undo(store)
    assert await undo(store, force=True) is True


async def test_copy_that_is_undone_meanwhile_never_completes(sqlite_store, tmp_path, monkeypatch):
    copy_rows, target = copying._copy_rows, SqliteStore(tmp_path / "target.db")

    async def copy_and_undo(*arguments):
        await copy_rows(*arguments)
        await undo(sqlite_store)

    monkeypatch.setattr(copying, "_copy_rows", copy_and_undo)
    with pytest.raises(StoreError, match="has changed it meanwhile"):
        await copy(sqlite_store, target)
    assert (await is_usable(sqlite_store), await is_usable(target)) == (True, False)


async def test_unsuitable_target_changes_nothing(store, tmp_path):
    source = SqliteStore(tmp_path / "source.db")
    await create_store(source.url)
    await save(store, Change("s", b"k", NO_ROW, 1, b""))

    with pytest.raises(StoreError, match="must be empty"):
        await copy(source, store)
    with pytest.raises(StoreError, match="the source itself"):
        await copy(store, store)
    assert await is_usable(source)
    assert await is_usable(store)


@pytest.mark.slow
async def test_copy_through_a_pooler(sqlite_store, postgres_store):
    await fill(sqlite_store)
    async with open_pooler(postgres_store.server, "transaction") as url:
        await copy_store(parse_store(sqlite_store.url), parse_store(url), lambda *_counts: None)
    assert await contents(postgres_store) == await contents(sqlite_store)


@pytest.mark.slow
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
async def test_save_in_flight_is_copied_or_refused(postgres_store, tmp_path, level):
    """One save has passed its check before the copy marks the source. Another waits behind it."""
    database, target = parse_store(postgres_store.url), SqliteStore(tmp_path / "target.db")

    async def wait_for_waiters(count):
        statement = "SELECT 1 FROM pg_locks WHERE NOT granted"
        while len(await postgres_store.execute(statement)) < count:  # noqa: ASYNC110
            await trio.sleep(0.01)

    async def save_late():
        with pytest.raises(StoreError, match="has been moved"):
            await late.save([Change("s", b"late", NO_ROW, 1, b"")])

    with closing(await database.connect()) as early, closing(await database.connect()) as late:
        early.store_id = late.store_id = (await early.describe()).id
        await late.query(f"SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL {level}")
        await late.save([Change("s", b"warm", NO_ROW, 1, b"")])
        await early.query("BEGIN")
        await early.save([Change("s", b"early", NO_ROW, 1, b"")])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(copy, postgres_store, target)
            await wait_for_waiters(1)
            nursery.start_soon(save_late)
            await wait_for_waiters(2)
            await early.query("COMMIT")

    assert [row[1] for row in (await contents(target))[0]] == [b"early", b"warm"]


@pytest.mark.parametrize("version", [NO_ROW, 7])
async def test_dropped_call_cannot_be_saved(store, version):
    call, kept = plan(b"k"), plan(b"k")
    await save(store, Change("s", b"planner", NO_ROW, 1, b"", plans=[call, kept]))
    if version != NO_ROW:
        await save(store, Change("s", b"k", NO_ROW, version, b"state"))

    assert (await drop_planned(parse_store(store.url), call.id)).function == "f"
    assert await drop_planned(parse_store(store.url), call.id) is None
    assert await save(store, Change("s", b"k", version, 9, b"ran", ended=[call.id])) == [False]

    assert await store.execute("SELECT id FROM barnacle_planned") == [(kept.id,)]
    _name, _key, _version, state, expires = (await contents(store))[0][0]
    assert (state, expires is None) == ((None, False) if version == NO_ROW else (b"state", True))
