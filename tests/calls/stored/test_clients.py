"""Stored keys in each Python client, on workers that run Trio and asyncio, and in users' tests."""

import asyncio
from uuid import uuid4

import anyio
import pytest
import trio
from anyio.from_thread import start_blocking_portal

from barnacle_trio import (
    RemoteError,
    blocking,
    call_later,
    call_soon,
    current_node,
    epmd,
    open_node,
    remote,
)
from barnacle_trio.testing import MemoryNetwork, open_client, open_memory_nodes
from tests.calls.remote.clients import COOKIE, OPEN_NODE, Worker, in_each_client
from tests.calls.remote.shop import read
from tests.calls.stored.bank import (
    BANK,
    TooPoor,
    balance,
    close,
    credit,
    deposit,
    transfer,
    wallets,
    withdraw,
)
from tests.calls.stored.stores import create_store
from tests.support.beam import unique
from tests.support.few_shards import few_shards
from tests.support.tls_lab import Lab

pytestmark = pytest.mark.real_time

REFUSED = r"plan the call with call_soon\(\)"


@remote(shards=wallets, raises=TooPoor)
def withdraw_in_thread(owner: str, cents: int) -> None:
    wallets[owner] -= cents
    call_soon(credit, owner, 1000)
    raise TooPoor(owner)


@remote(shards=wallets)
def tip(owner: str) -> int:
    return deposit(owner, 1)


@remote(shards=wallets)
async def async_tip(owner: str) -> int:
    cents = wallets[owner]
    await anyio.sleep(0.001)  # Another call for the key must not start meanwhile.
    wallets[owner] = cents + 1
    return cents + 1


@remote(shards=wallets)
async def credit_later(owner: str, seconds: float) -> None:
    call_later(seconds, credit, owner, 1000)


@pytest.fixture(autouse=True)
def _few_shards():
    with few_shards():
        yield


@pytest.fixture(scope="module", params=["trio", "asyncio"], ids="worker on {}".format)
def worker(request, tmp_path_factory):
    store = trio.run(create_store, f"sqlite:{tmp_path_factory.mktemp('store') / 'keys.db'}")
    node = OPEN_NODE[request.param](unique("worker"), cookie=COOKIE, store=store)
    with (
        start_blocking_portal(request.param) as portal,
        portal.wrap_async_context_manager(node) as opened,
    ):
        yield Worker(request.param, portal, opened)


@pytest.fixture
def owner():
    """A new key, since the tests of one worker share its store."""
    return uuid4().hex


# -- through each client --------------------------------------------------------------------------


@in_each_client
async def test_function_that_raises_changes_nothing(client, owner):
    client.serve(*BANK, withdraw_in_thread)
    assert await client.run(deposit, owner, 2) == 2
    assert await client.run(credit, owner, 3) == 5
    for function in (withdraw, withdraw_in_thread):
        with pytest.raises(TooPoor):
            await client.run(function, owner, 6)
        assert await client.run(balance, owner) == 5


@in_each_client
async def test_repeat_with_an_idempotency_key_does_not_run(client, owner):
    client.serve(*BANK)
    for _ in range(2):
        assert await client.run(deposit.options(idempotency_key="plain"), owner, 2) == 2
        assert await client.run(credit.options(idempotency_key="async"), owner, 3) == 5
    assert await client.run(balance, owner) == 5


@in_each_client
async def test_each_call_of_run_many_is_a_transaction(client, owner):
    client.serve(tip, async_tip)
    totals = []
    for function in (tip, async_tip):
        # With retries, each call needs an id of its own.
        async with client.run_many(function.options(retries=1), [owner] * 5) as jobs:
            totals += [job.result async for job in jobs]
    assert sorted(totals) == list(range(1, 11))


@in_each_client
async def test_watch_and_scan_show_a_planned_call(client, owner):
    client.serve(*BANK)
    payee = f"payee of {owner}"
    await client.run(deposit, owner, 5)
    async with client.stream(wallets.watch, payee) as states:
        assert await anext(states) is None
        await client.run(transfer, owner, payee, 2)
        assert await anext(states) == 2
        assert {(owner, 3), (payee, 2)} <= set(await read(client, wallets.scan))
        await client.run(close, payee)
        assert await anext(states) is None


@in_each_client
async def test_slow_watcher_skips_to_the_latest_state(client, owner):
    client.serve(*BANK)
    async with (
        client.stream(wallets.watch, owner) as slow,
        client.stream(wallets.watch, owner) as fast,
    ):
        assert await anext(slow) is await anext(fast) is None
        for total in range(1, 6):
            await client.run(credit, owner, 1)
            assert await anext(fast) == total
        await client.run(balance, owner)  # Meanwhile, both generators have produced the last state.
        assert await anext(slow) == 5


async def test_stored_keys_over_tls(tmp_path, sqlite_store):
    options = {"cookie": COOKIE, "tls": Lab(tmp_path / "certificates").options()}
    async with (
        open_node(unique("worker"), store=sqlite_store.url, **options) as node,
        open_node(unique("caller"), hidden=True, **options) as caller,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(node.serve, *BANK)
        await caller.connect(node.name)
        await caller.run(deposit.options(retries=1), "acme", 5)
        async with caller.stream(wallets.watch, "payee") as states:
            assert await anext(states) is None
            await caller.run(transfer, "acme", "payee", 2)
            assert await anext(states) == 2
        assert dict(await read(caller, wallets.scan)) == {"acme": 3, "payee": 2}
        nursery.cancel_scope.cancel()


# -- nested calls ---------------------------------------------------------------------------------


def nested_call(other, writes):
    return (credit, other, 1) if writes else (balance, other)


@remote(shards=wallets)
async def nest_in_task(owner: str, other: str, writes: bool) -> int:
    wallets[owner] = await asyncio.create_task(current_node().run(*nested_call(other, writes)))
    return wallets[owner]


@remote(shards=wallets)
async def nest_in_gather(owner: str, other: str, writes: bool) -> int:
    run = current_node().run
    _, wallets[owner] = await asyncio.gather(run(balance, other), run(*nested_call(other, writes)))
    return wallets[owner]


@remote(shards=wallets)
def nest_in_thread(owner: str, other: str, writes: bool) -> int:
    wallets[owner] = blocking.current_client().run(*nested_call(other, writes))
    return wallets[owner]


async def check_nested_calls(node, function):
    await node.run(credit, "other", 5)
    with pytest.raises(RemoteError, match=REFUSED):
        await node.run(function, "acme", "other", writes=True)
    assert dict(await read(node, wallets.scan)) == {"other": 5}
    assert await node.run(function, "acme", "other", writes=False) == 5


@pytest.mark.parametrize(
    ("library", "function"),
    [
        ("asyncio", nest_in_task),
        ("asyncio", nest_in_gather),
        ("asyncio", nest_in_thread),
        ("trio", nest_in_thread),
    ],
    ids=lambda value: getattr(value, "__name__", value),
)
def test_nested_call_may_read_but_not_write(library, function):
    async def main():
        async with (
            open_memory_nodes("worker@memory") as (node,),
            anyio.create_task_group() as tasks,
        ):
            await tasks.start(node.serve, *BANK, function)
            await check_nested_calls(node, function)
            tasks.cancel_scope.cancel()

    anyio.run(main, backend=library)


@in_each_client
async def test_write_through_a_blocking_client_of_its_own_is_refused(client, owner):
    other = f"other than {owner}"
    with blocking.Client(epmd([client.worker.name]), cookie=COOKIE, connect_timeout=60) as own:

        @remote(shards=wallets)
        def nest(owner: str, writes: bool) -> int:
            wallets[owner] = own.run(*nested_call(other, writes))
            return wallets[owner]

        client.serve(*BANK, nest)
        await client.run(credit, other, 5)
        with pytest.raises(RemoteError, match=REFUSED):
            await client.run(nest, owner, writes=True)
        assert await client.run(balance, owner) is None
        assert await client.run(nest, owner, writes=False) == 5


# -- in users' tests ------------------------------------------------------------------------------


def scan(client):
    with client.stream(wallets.scan) as rows:
        return dict(rows)


def test_open_client_has_its_own_store_and_waits_for_planned_calls(monkeypatch, tmp_path):
    monkeypatch.setenv("BARNACLE_STORE", f"sqlite:{tmp_path / 'missing.db'}")

    async def slow_credit(owner: str, cents: int) -> int:
        await trio.sleep(0.1)
        return deposit(owner, cents)

    for _ in range(2):
        with open_client(deposit, transfer, credit.implement(slow_credit), credit_later) as client:
            assert scan(client) == {}
            client.run(deposit, "acme", 5)
            client.run(credit_later, "acme", 3600)
            client.run(transfer, "acme", "payee", 2)
            client.wait_for_planned_calls()
            assert scan(client) == {"acme": 3, "payee": 2}


def test_wait_for_planned_calls_has_a_timeout():
    async def hang(_owner, _cents):
        await trio.sleep_forever()

    with open_client(credit_later, credit.implement(hang)) as client:
        client.run(credit_later, "acme", 0)
        with pytest.raises(TimeoutError, match="the function of a planned call"):
            client.wait_for_planned_calls(timeout=0.1)


def test_network_waits_for_planned_calls_on_asyncio():
    async def slow_credit(owner: str, cents: int) -> int:
        await asyncio.sleep(0.1)
        return deposit(owner, cents)

    async def main():
        network = MemoryNetwork()
        async with network.open_node("worker@memory") as node, asyncio.TaskGroup() as tasks:
            functions = (deposit, transfer, credit.implement(slow_credit), credit_later)
            serving = tasks.create_task(node.serve(*functions))
            await node.run(deposit, "acme", 5)
            await node.run(transfer, "acme", "payee", 2)
            await node.run(credit_later, "acme", 0)
            await network.wait_for_planned_calls()
            assert dict(await read(node, wallets.scan)) == {"acme": 1003, "payee": 2}
            serving.cancel()

    asyncio.run(main())
