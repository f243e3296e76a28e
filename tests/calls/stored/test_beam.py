"""Stored keys, called by real Elixir and Gleam nodes."""

from collections import Counter
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from barnacle_trio import Atom, open_node, remote
from barnacle_trio._calls.stored import lane
from barnacle_trio._calls.stored.transaction import Transaction
from barnacle_trio._node.node import runtime_of
from tests.calls.shards.keyed_cluster import key_of
from tests.calls.stored.bank import BANK, balance, credit, wallets
from tests.calls.stored.stores import Cluster
from tests.project.test_elixir_remote import compiled, elixir, environment  # noqa: F401 - fixtures
from tests.project.test_gleam import binary, call, open_gleam, project, run  # noqa: F401
from tests.support.beam import COOKIE, unique
from tests.support.few_shards import few_shards
from tests.support.process import WAIT_TIMEOUT, until

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


class TcpCluster(Cluster):
    """Its nodes are on TCP, where BEAM nodes can reach them. `stop` is like a crash."""

    def __init__(self, nursery, url):
        super().__init__(nursery, url)
        self.network = SimpleNamespace(open_node=open_node)

    async def add(self, *functions):
        worker = await self.worker(unique("worker"), *BANK, *functions, cookie=COOKIE)
        await self.settle(wallets)
        return worker


@pytest.fixture
async def bank(node, sqlite_store):
    """It asks for `node`, whose port mapper must outlive the workers."""
    with few_shards():
        async with trio.open_nursery() as nursery:
            yield TcpCluster(nursery, sqlite_store.url)
            nursery.cancel_scope.cancel()


@asynccontextmanager
async def crash_after_save(bank, owner, monkeypatch):
    """The next call is saved, and then ``owner`` ends without having answered."""
    is_saved = trio.Event()
    on_saved = Transaction._on_saved

    def withhold_the_first_answer(transaction, change, answer):
        if is_saved.is_set():
            on_saved(transaction, change, answer)
        is_saved.set()

    async def crash():
        await is_saved.wait()
        await bank.stop(owner)

    monkeypatch.setattr(Transaction, "_on_saved", withhold_the_first_answer)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(crash)
        yield


def create_faults(store, monkeypatch):
    """Return functions whose first call for a key meets another version, or a broken store."""
    calls = Counter()

    @remote(shards=wallets)
    async def conflict(owner: str) -> int:
        calls[owner] += 1
        if calls[owner] == 1:
            await store.execute("UPDATE barnacle_states SET version = version / 2")
        return await credit(owner, 1)

    @remote(shards=wallets)
    async def outage(owner: str) -> int:
        monkeypatch.setattr(lane, "TIMEOUT", 0.1)
        await store.execute("DROP TABLE barnacle_states")
        return await credit(owner, 1)

    return conflict, outage


# -- Elixir ---------------------------------------------------------------------------------------


async def test_elixir_repeats_and_losses(bank, elixir, sqlite_store, monkeypatch):  # noqa: F811
    faults = create_faults(sqlite_store, monkeypatch)
    owner, other = await bank.add(*faults), await bank.add(*faults)
    keys = [key_of(owner, other, shards=wallets, skip=skip) for skip in range(2)]

    for key, asked in zip(keys, (owner, other), strict=True):
        await elixir.check(f"""
            {{key, node}} = {{"{key}", :"{asked.name}"}}
            run = &Python.run(&1, &2, [], [node: node] ++ &3)

            for _ <- 1..2 do
              assert {{:error, %Python.Error{{type: "TooPoor", args: [^key]}}}} =
                       run.(:withdraw, [key, 1], idempotency_key: "early")
              assert run.(:deposit, [key, 5], idempotency_key: "pay") == {{:ok, 5}}
            end
            assert {{:error, error}} = run.(:deposit, [key, 6], idempotency_key: "pay")
            assert error.message =~ "other arguments"
            assert_raise ArgumentError, ~r/a non-empty string/, fn ->
              run.(:deposit, [key, 5], idempotency_key: "")
            end

            for total <- [6, 7] do
              :rand.seed(:exsss, 1)
              assert run.(:deposit, [key, 1], retries: 1) == {{:ok, total}}
            end
            assert :erpc.call(node, :python, :deposit, [key, 1]) == 8
            assert {{:exception, _, _}} =
                     catch_error(:erpc.call(node, :python, :withdraw, [key, 9]))
            assert {{key, 8}} in Python.run_stream(:"wallets.scan", [], [], node: node)
        """)

    await elixir.check(f"""
        run = &Python.run(&1, [&2], [], [node: :"{other.name}"] ++ &3)
        assert run.(:conflict, "{keys[0]}", retries: 1) == {{:ok, 9}}

        assert {{:error, error}} = run.(:conflict, "{keys[1]}", [])
        assert error.reason == {{:lost, :key_changed}}
        assert Exception.message(error) =~ "another owner has changed its key"

        assert {{:error, error}} = run.(:outage, "{keys[1]}", [])
        assert {{:lost, {{:store_unavailable, _text}}}} = error.reason
        assert Exception.message(error) =~ "outage() could not use its store: sqlite:"
    """)


@pytest.mark.parametrize("route", ["direct", "forwarded"])
async def test_elixir_retry_after_a_crash_is_applied_once(bank, elixir, monkeypatch, route):  # noqa: F811
    owner, other = await bank.add(), await bank.add()
    key = key_of(owner, other, shards=wallets)
    await (owner if route == "direct" else other).connect(elixir.name)
    code = f'assert Python.run(:deposit, ["{key}", 5], [], retries: 3) == {{:ok, 5}}'
    async with trio.open_nursery() as nursery:
        async with crash_after_save(bank, owner, monkeypatch):
            nursery.start_soon(elixir.check, code)
        await other.connect(elixir.name)
    assert await other.run(balance, key) == 5


async def test_elixir_watch_follows_its_key_and_skips_states(bank, elixir, node):  # noqa: F811
    first = await bank.add()
    await first.connect(elixir.name)
    async with node.open_mailbox("states") as states:
        await elixir.check("""
            watch = fn ->
              for state <- Python.watch(:wallets, "acme") do
                send({:states, python}, state)
                receive do: (:next -> :ok)
              end
            end
            Process.register(spawn(watch), :watcher)
        """)

        async def ask():
            await node.send((Atom("watcher"), elixir.name), Atom("next"))

        with trio.fail_after(WAIT_TIMEOUT):
            assert await states.receive() is None
            async with first.stream(wallets.watch, "acme") as fast:
                await anext(fast)
                for total in range(1, 4):
                    await first.run(credit, "acme", 1)
                    assert await anext(fast) == total
            await ask()
            assert await states.receive() == 3

            worker = first
            for total, end in [(4, lambda old: old.drain(0.1)), (5, bank.stop)]:
                await ask()
                successor = await bank.add()
                await successor.connect(elixir.name)
                await end(worker)
                if worker in bank.workers:
                    await bank.stop(worker)
                worker = successor

                # The new stream begins with the old state, which the reader must not get again.
                watchers = runtime_of(worker).stored.served["wallets"].watchers
                await until(lambda: watchers.count)  # noqa: B023
                await worker.run(credit.options(retries=1), "acme", 1)
                assert await states.receive() == total


# -- Gleam ----------------------------------------------------------------------------------------


async def test_gleam(bank, project, sqlite_store, monkeypatch):  # noqa: F811
    faults = create_faults(sqlite_store, monkeypatch)
    owner, other = await bank.add(*faults), await bank.add(*faults)
    key = binary(key_of(owner, other, shards=wallets))

    async with open_gleam(project) as gleam:

        async def ask(name, *arguments, **options):
            return await gleam.eval(
                run(name, key, *arguments, on_node=binary(other.name), **options)
            )

        for _ in range(2):
            assert "TooPoor" in await ask("withdraw", 1, idempotency_key=binary("early"))
            assert await ask("deposit", 5, idempotency_key=binary("pay"), retries=1) == "{ok,5}"
        assert "not empty" in await ask("deposit", 5, idempotency_key=binary(""))

        # One description of a call is run twice.
        described = call("deposit", key, 1, retries=1)
        twice = f"[python:run(Call) || Call <- lists:duplicate(2, {described})]"
        assert await gleam.eval(twice) == "[{ok,6},{ok,7}]"

        async with crash_after_save(bank, owner, monkeypatch):
            assert await ask("deposit", 1, retries=3) == "{ok,8}"
        assert await ask("balance") == "{ok,8}"

        assert 'worker_lost,<<"another owner has changed the key' in await ask("conflict")
        assert 'worker_lost,<<"the worker cannot use its store' in await ask("outage")
