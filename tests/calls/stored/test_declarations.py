"""Mistakes in a program or in its settings are refused, with the remedy."""

import copy
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing, suppress

import pytest
import trio

from barnacle_trio import ConfigurationError, Shards, Stored, open_node, remote
from barnacle_trio._calls.stored import store as store_module
from barnacle_trio._node.node import runtime_of
from barnacle_trio.testing import open_memory_nodes
from tests.calls.stored.bank import balance, credit, deposit, wallets
from tests.support.few_shards import few_shards
from tests.support.ports import free_port
from tests.support.postgres_server import PASSWORD


def test_stored_is_a_shards_with_its_own_identity():
    assert isinstance(wallets, Shards)
    assert copy.deepcopy(wallets) == wallets == Stored("wallets", str, int)
    assert wallets not in (Shards("wallets", str), Stored("wallets", str, float))
    with pytest.raises(TypeError):
        iter(wallets)


def test_features_of_shards_are_refused():
    with pytest.raises(TypeError, match="concurrency"):
        Stored("wallets", str, int, concurrency=2)
    with pytest.raises(ConfigurationError, match="needs no implement"):
        wallets.implement(lambda key: key)
    with pytest.raises(ConfigurationError, match=r"stored\.scan"):

        @remote(covers=wallets)
        def total() -> int: ...

    with pytest.raises(ConfigurationError, match=r"stored\.watch"):

        @remote(shards=wallets)
        async def follow(owner: str) -> AsyncIterator[int]:
            yield 1


async def test_run_sharded_is_refused():
    async with open_memory_nodes("worker@memory") as (node,):
        with pytest.raises(ConfigurationError, match="call_later"):
            await node.run_sharded(wallets, trio.sleep_forever, ["acme"])


def test_use_outside_a_call_is_refused():
    with pytest.raises(RuntimeError, match=r"pass the function to node\.run"):
        deposit("acme", 5)


def test_functions_of_two_modules_need_different_names():
    def deposit(owner: str) -> None: ...

    with pytest.raises(ConfigurationError, match="rename one of the two"):
        remote(shards=wallets)(deposit)


@pytest.mark.parametrize("key", ["", 5, b"key"])
def test_idempotency_key_must_be_text(key):
    with pytest.raises(ConfigurationError, match="a str that is not empty"):
        deposit.options(idempotency_key=key)


def test_idempotency_key_needs_stored_keys():
    @remote
    def plain() -> None: ...

    for function in (plain, wallets.watch):
        with pytest.raises(ConfigurationError, match="not a call for a stored key"):
            function.options(idempotency_key="request 1")


async def test_unsupported_state_is_refused_at_the_start(memory_cluster):
    odd = Stored("odd", str, complex)

    @remote(shards=odd)
    async def use(key: str) -> None:
        pass

    with pytest.raises(ConfigurationError, match="the state_type of 'odd'"):
        await memory_cluster.worker("worker", use)


async def test_node_serves_one_stored_of_a_name(memory_cluster):
    @remote(shards=Stored("wallets", str, float))
    async def other(owner: str) -> None:
        pass

    node = await memory_cluster.worker("worker", credit)
    with pytest.raises(ConfigurationError, match="of the same name"):
        await node.serve(other)
    assert await node.run(credit, "acme", 1) == 1


async def test_serving_can_end_and_begin_again(cluster):
    node = await cluster.node("worker")
    for expected in (1, 2):
        async with trio.open_nursery() as nursery:
            await nursery.start(node.serve, credit)
            await nursery.start(node.serve, balance)
            assert await node.run(credit, "acme", 1) == expected
            nursery.cancel_scope.cancel()


# -- the store -------------------------------------------------------------------------------------


async def refusal(cluster, url):
    with pytest.raises(ConfigurationError) as caught:
        await cluster.worker(f"worker{id(url)}", deposit, store=url)
    return str(caught.value)


async def test_worker_needs_a_store_and_reads_the_variable(monkeypatch, sqlite_store):
    options = {"cookie": "cookie", "listen": ("127.0.0.1", 0)}
    monkeypatch.setenv("BARNACLE_STORE", "")
    async with open_node("worker@127.0.0.1", **options) as node:
        with pytest.raises(ConfigurationError, match="has no store: set BARNACLE_STORE"):
            await node.serve(deposit)

    monkeypatch.setenv("BARNACLE_STORE", sqlite_store.url + "\r\n")
    async with open_node("worker@127.0.0.1", **options) as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve, deposit)
        assert await node.run(deposit, "acme", 5) == 5
        nursery.cancel_scope.cancel()
    assert await sqlite_store.execute("SELECT name FROM barnacle_states") == [("wallets",)]


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("keys.db", "store must be sqlite:PATH or postgresql://"),
        ("mysql://me:secret@db/app", "store must be sqlite:PATH or postgresql://"),
        ("sqlite:", "needs the path of a file"),
        ("sqlite::memory:", "use the nodes of barnacle_trio.testing"),
        ("sqlite:///keys.db", "sqlite:/data/keys.db for an absolute one"),
        ("postgresql+psycopg://me:secret@127.0.0.1/app", "write postgresql://"),
        ("postgresql://me:secret/@127.0.0.1/app", "invalid store: cannot tell"),
    ],
)
async def test_malformed_address(memory_cluster, url, message):
    text = await refusal(memory_cluster, url)
    assert message in text
    assert "secret" not in text


@pytest.mark.parametrize(
    ("content", "message"),
    [(None, "barnacle store create sqlite:"), (b"", "it has no store"), (b"x" * 999, "not a data")],
    ids=["missing", "empty", "other"],
)
async def test_file_without_a_store_is_left_alone(memory_cluster, tmp_path, content, message):
    path = tmp_path / "keys.db"
    if content is not None:
        path.write_bytes(content)
    assert message in await refusal(memory_cluster, f"sqlite:{path}")
    found = {file.name: file.read_bytes() for file in tmp_path.iterdir()}
    assert found == ({} if content is None else {"keys.db": content})


async def test_database_of_another_program_is_left_alone(memory_cluster, tmp_path):
    path = tmp_path / "app.db"
    with closing(sqlite3.connect(path, autocommit=True)) as connection:
        connection.execute("CREATE TABLE users (name text)")
    before = path.read_bytes()
    assert "it has no store" in await refusal(memory_cluster, f"sqlite:{path}")
    assert path.read_bytes() == before


async def test_newer_format_is_refused(cluster, store):
    await store.execute("UPDATE barnacle_store SET format = 2")
    await store.execute("ALTER TABLE barnacle_store DROP COLUMN status")
    assert "format 2, and this version of barnacle-trio knows only 1" in await refusal(
        cluster, store.url
    )


@pytest.mark.slow
async def test_wrong_postgres_is_refused(memory_cluster, postgres_store, monkeypatch):
    monkeypatch.setattr(store_module, "START_TIMEOUT", 0.1)
    dsn = postgres_store.server.dsn
    for url, message in (
        (dsn(dbname="postgres"), "barnacle store create"),
        (dsn(dbname="typo"), '"typo" does not exist'),
        (dsn(password=PASSWORD + "!"), "password authentication failed"),
        (dsn(port=free_port()), "refused"),
    ):
        text = await refusal(memory_cluster, url)
        assert message in text
        assert PASSWORD not in text


@pytest.mark.parametrize("steps", range(0, 40, 2))
async def test_node_can_close_while_serving_starts(steps):
    async def serve(node):
        with suppress(trio.ClosedResourceError):
            await node.serve(credit)

    with few_shards():
        async with trio.open_nursery() as outer, open_memory_nodes("worker@memory") as (node,):
            outer.start_soon(serve, node)
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
    assert runtime_of(node).stored.store is None
