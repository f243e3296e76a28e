"""`barnacle store`, and stored keys with `barnacle serve` and `barnacle call`."""

import json
import re
from datetime import UTC, datetime
from enum import Enum
from uuid import UUID

import pytest
import trio

from barnacle_trio import Atom, Stored, call_at, call_soon, remote
from barnacle_trio._calls.shards.keys import KeyType
from barnacle_trio._calls.stored import runner
from barnacle_trio.cli._store_text import encode_key
from tests.calls.stored import bank
from tests.calls.stored.conftest import (  # noqa: F401 - fixtures
    _server_or_none,
    cluster,
    postgres_server,
    sqlite_store,
    store,
)
from tests.calls.stored.stores import SqliteStore, create_store, open_cluster
from tests.support.cli_lab import assert_fails, barnacle, environ, output, running, serving
from tests.support.platforms import needs_linux
from tests.support.postgres_server import PASSWORD
from tests.support.process import ROOT

# ruff: noqa: F811 - the fixtures are imported

pytestmark = [pytest.mark.real_time, pytest.mark.slow]

BANK = bank.__name__
notes = Stored("notes", tuple[str, int], list[str])


@remote(shards=notes)
async def prepare(page: tuple[str, int]) -> None:
    notes[page] = ["first\x1b"]
    call_at(datetime(2999, 1, 2, tzinfo=UTC), append, page, "late")
    call_soon(append, page, "bad")
    call_soon(append, page, "second")


@remote(shards=notes)
async def append(page: tuple[str, int], text: str) -> None:
    if text == "bad":
        raise ValueError("no \x1b[2J ink")
    notes[page].append(text)


# -- serve and call -------------------------------------------------------------------------------


async def test_serve_and_call(store):
    loop = "asyncio" if isinstance(store, SqliteStore) else "trio"
    async with serving(BANK, "--store", store.url, "--loop", loop, "-v") as worker:

        async def call(*arguments):
            return await barnacle("call", *arguments, "--node", worker.name)

        once = ("--idempotency-key", "r1")
        assert (await call("deposit", "7", "500", *once)).out == "500\n"
        assert (await call("deposit", "7", "cents=500", *once)).out == "500\n"
        assert_fails(await call("deposit", "7", "1", *once), 1, "other arguments")
        assert_fails(await call("wallets.scan", *once), 1, "is not a call for a stored key")
        assert_fails(await call("deposit", "7", "1", "--idempotency-key="), 2, "printable text")
        assert (await call("wallets.scan")).out == '["7", 500]\n'

        async with running("call", "wallets.watch", "7", "--node", worker.name) as watcher:
            await watcher.line("500")
            await call("deposit", "7", "1")
            await watcher.line("501")
        result = await worker.end()

    assert result.code == 0
    assert "serves balance, close, credit, deposit, transfer, withdraw (" in result.out
    assert "the store is " in result.out
    assert PASSWORD not in result.out + result.err
    assert await output("store", "show", "wallets", "7", "--store", store.url) == "501\n"


async def test_worker_that_other_hosts_could_reach_needs_no_strategy(sqlite_store, tmp_path):
    """The module also leaves the folder in which the relative path was meant."""
    (tmp_path / "elsewhere.py").write_text(
        "import os\n"
        "import barnacle_trio.cli._worker as worker\n"
        f"from {BANK} import deposit\n"
        "worker.is_local = lambda host: False\n"
        "os.chdir(os.pardir)\n"
    )
    arguments = ("elsewhere:deposit", "--store", "sqlite:keys.db")
    async with serving(*arguments, cwd=tmp_path, env=environ(PYTHONPATH=str(ROOT))) as worker:
        assert await output("call", "deposit", "ann", "5", "--node", worker.name) == "5\n"


@pytest.mark.parametrize(
    ("statement", "fragment"),
    [
        ("DROP TABLE barnacle_store", "barnacle store create"),
        ("UPDATE barnacle_store SET format = 2", "upgrade the package"),
    ],
)
async def test_unusable_store_stops_the_start(store, statement, fragment):
    await store.execute(statement)
    result = await barnacle("serve", BANK, env=environ(BARNACLE_STORE=store.url))
    assert_fails(result, 2, fragment)
    assert (result.out, PASSWORD in result.err) == ("", False)
    assert_fails(await barnacle("store", "planned", "--store", store.url), 1, fragment)


async def test_missing_or_foreign_file_stops_the_start(tmp_path):
    path = tmp_path / "keys.db"
    assert_fails(await barnacle("serve", BANK), 2, "BARNACLE_STORE, --store")
    assert_fails(await barnacle("serve", BANK, "--store", f"sqlite:{path}"), 2, "no such file")
    assert not path.exists()
    path.write_text("a shopping list\n" * 100)
    assert_fails(await barnacle("serve", BANK, "--store", f"sqlite:{path}"), 2, "not a database")


@pytest.mark.parametrize(
    ("line", "fragment"),
    [
        ("serve no_such_module --store mysql://ann:sesame@127.0.0.1/shop", "store must be"),
        ("store postgresql://ann:sesame@127.0.0.1/shop", "choose from create"),
        ("store crate", "did you mean create?"),
        ("store create", "pass a URL, or set BARNACLE_STORE"),
        ("store planned postgresql://ann:sesame@127.0.0.1/shop", "Unused"),
        ("store planned --limit 0", "from 1 to"),
        ("store drop postgresql://ann:sesame@127.0.0.1/shop", "expected an ID"),
        ("store copy sqlite:a.db", "expected a TARGET"),
        ("store copy sqlite:a.db sqlite:b.db --force", "only with --undo"),
    ],
)
async def test_usage_errors_show_no_password(line, fragment):
    result = await barnacle(*line.split())
    assert_fails(result, 2, fragment)
    assert "sesame" not in result.err


# -- store ----------------------------------------------------------------------------------------


async def test_create_concurrently(store):
    if isinstance(store, SqliteStore):
        store.path.unlink()
    else:
        await store.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    lines = []

    async def create():
        lines.append(await output("store", "create", store.url))

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(create)
    assert sorted(line.split()[0] for line in lines) == ["created", "the", "the"]

    again = await barnacle("store", "create", env=environ(BARNACLE_STORE=store.url))
    assert (again.code, again.out.endswith("already exists\n")) == (0, True)
    assert PASSWORD not in again.out
    await store.execute("UPDATE barnacle_store SET format = 2")
    assert_fails(await barnacle("store", "create", store.url), 1, "upgrade the package")


async def test_show_list_and_drop(cluster, store, monkeypatch):
    monkeypatch.setattr(runner, "MAX_POSTPONEMENT", 1.0)
    node = await cluster.worker("a", prepare, append)
    await node.run(prepare, ("diary", 7))
    while not await store.execute("SELECT 1 FROM barnacle_planned WHERE failures > 0"):  # noqa: ASYNC110
        await trio.sleep(0.01)
    at = ("--store", store.url)

    listed = (await output("store", "planned", *at)).splitlines()
    failing, call = listed[0].split("  ")[:2]
    assert call == 'notes: append(["diary", 7], text="bad")'
    assert re.fullmatch(r"  failed (once|\d+ times): ValueError: no \\x1b\[2J ink", listed[1])
    assert '"second")  planned at 2' in listed[2]
    assert listed[3].endswith('"late")  timer for 2999-01-02T00:00:00Z')
    assert (await output("store", "planned", "--limit", "1", *at)).endswith("raise --limit\n")

    shown = (await output("store", "show", "notes", '["diary", 7]', *at)).splitlines()
    assert json.loads(shown[0]) == ["first\x1b"]
    assert shown[3:] == listed[2:]
    assert_fails(await barnacle("store", "show", "notes", "diary", *at), 1, "has no state")

    assert await output("store", "drop", failing, *at) == f"dropped {call}\n"
    assert_fails(await barnacle("store", "drop", failing, *at), 1, "no planned call")
    async with node.stream(notes.watch, ("diary", 7)) as states:
        async for state in states:
            if state == ["first\x1b", "second"]:
                break


class Colour(Enum):
    RED = 1


@pytest.mark.parametrize(
    ("key_type", "key", "text"),
    [
        (str, "7", "7"),
        (str, "a b", '"a b"'),
        (str, "[1]", "[1]"),
        (int, 7, "7"),
        (bytes, b"\xff", "base64:/w=="),
        (bytes, b"ab", "ab"),
        (Atom, Atom("Up"), "Up"),
        (Colour, Colour.RED, "RED"),
        (UUID, UUID(int=171), str(UUID(int=171)).upper()),
        (tuple[Colour, tuple[str, int]], (Colour.RED, ("a", 1)), '["red", ["a", 1]]'),
    ],
)
def test_key_is_found_without_its_type(key_type, key, text):
    assert KeyType(key_type).locate(key)[1] in encode_key(text)


@needs_linux("a terminal")
async def test_copy_and_undo(sqlite_store, tmp_path):
    async with open_cluster(sqlite_store) as cluster:
        node = await cluster.worker("a", *bank.BANK)
        await node.run(bank.deposit, "ann", 5)
    old, new = sqlite_store.url, await create_store(f"sqlite:{tmp_path / 'new.db'}")

    async with running("store", "copy", old, new, terminal=True) as program:
        result = await program.end(None)
    assert result.code == 0
    assert all(part in result.out for part in ("copying rows", "1/1", "has moved to"))
    assert await output("store", "show", "wallets", "ann", "--store", new) == "5\n"
    assert_fails(await barnacle("serve", BANK, "--store", old), 2, "has moved")

    assert_fails(await barnacle("store", "copy", old, new, "--undo"), 1, "is complete", "--force")
    forced = await barnacle("store", "copy", old, "--undo", "--force")
    assert (forced.code, "the two stores will differ" in forced.err) == (0, True)
    assert await output("store", "show", "wallets", "ann", "--store", old) == "5\n"


async def test_failed_copy_names_the_remedy(sqlite_store, tmp_path):
    async with open_cluster(sqlite_store) as cluster:
        await (await cluster.worker("a", *bank.BANK)).run(bank.deposit, "ann", 5)
    target = SqliteStore(tmp_path / "new.db")
    await create_store(target.url)
    await target.execute(
        "CREATE TRIGGER full BEFORE INSERT ON barnacle_states "
        "BEGIN SELECT raise(ABORT, 'no space'); END"
    )

    result = await barnacle("store", "copy", sqlite_store.url, target.url)
    assert result.code == 1
    assert "run this command again, or add --undo" in result.err
    assert f"{target.url}: no space" in result.err
    assert "workers can use" in await output("store", "copy", sqlite_store.url, "--undo")
