"""The programs of the rolling upgrade. They use only what the manual of the release shows.

Usage: ``python replica.py member|guest|client NAME FOLDER``. The first two are replicas. All
append what they do to ``FOLDER/journal``, and end cleanly on SIGTERM.
"""

import itertools
import random
import signal
import sys
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import trio

from barnacle_trio import (
    Atom,
    Shards,
    local_epmd,
    open_barnacle,
    open_client_node,
    open_node,
    remember,
    remote,
)

ROLE, NAME = sys.argv[1:3]
FOLDER = Path(sys.argv[3])
CALLING_TASKS = 4
KEYS = list(range(30))
ACCOUNTS = Shards("accounts", int)


def note(*words):
    with (FOLDER / "journal").open("a") as journal:
        journal.write(" ".join(words) + "\n")


@contextmanager
def owning(resource):
    note("takes", resource, NAME)
    try:
        yield
    finally:
        note("frees", resource, NAME)


@remote(name="work", max_concurrent=2)
async def work(call: str) -> str:
    note("ran", call, NAME)
    await trio.sleep(0.05)
    return call


@asynccontextmanager
async def open_account(key):
    with owning(f"key-{key}"):
        yield
        await trio.sleep(0.02)  # The next owner must wait for this.


accounts = ACCOUNTS.implement(open_account, keys=KEYS)


@remote(name="work_by_key", shards=ACCOUNTS)
async def work_by_key(key: int, call: str) -> str:
    assert key in accounts
    with owning(f"turn-{key}"):
        note("ran", call, NAME)
        await trio.sleep(0.02)
    return call


@remote(name="open_keys", covers=ACCOUNTS)
async def open_keys() -> list[int]:
    return list(accounts)


async def keep_locking(node):
    while True:
        async with node.lock(Atom("ledger")):
            with owning("lock"):
                await trio.sleep(0.02)
        note("locked", "ledger", NAME)
        await trio.sleep(0.1)


async def hold_until_drained(node):
    with suppress(trio.ClosedResourceError):
        async with node.lock(Atom("seat")):
            with owning("seat"):
                await trio.sleep_forever()


async def be_the_singleton():
    with owning("singleton"):
        await trio.sleep_forever()


async def replica(signals):
    strategy = remember(local_epmd(), FOLDER / f"{NAME}.json")
    async with (
        open_node(f"{NAME}@127.0.0.1", member=ROLE == "member") as node,
        open_barnacle(strategy, node) as barnacle,
        trio.open_nursery() as servers,
    ):
        await servers.start(node.serve, work, accounts, work_by_key, open_keys)
        servers.start_soon(node.run_singleton, Atom("leader"), be_the_singleton)
        servers.start_soon(hold_until_drained, node)
        async with trio.open_nursery() as tasks:
            tasks.start_soon(keep_locking, node)
            await anext(signals)
            tasks.cancel_scope.cancel()
        await barnacle.drain(grace=30)
        servers.cancel_scope.cancel()


async def client(signals):
    numbers = itertools.count()
    stopping = trio.Event()

    async def keep_calling():
        while not stopping.is_set():
            call = f"{NAME}-{next(numbers)}"
            note("answered", await node.run(work, call), NAME)
            note("answered", await node.run(work_by_key, random.choice(KEYS), f"{call}k"), NAME)

    async def keep_asking_all_shards():
        while not stopping.is_set():
            results = await node.run_all(open_keys)
            assert sorted(itertools.chain(*results.values())) == KEYS, results
            note("covered", "keys", NAME)
            await trio.sleep(0.5)

    async with open_client_node(local_epmd()) as node, trio.open_nursery() as nursery:
        for _ in range(CALLING_TASKS):
            nursery.start_soon(keep_calling)
        nursery.start_soon(keep_asking_all_shards)
        await anext(signals)
        stopping.set()


async def main():
    with trio.open_signal_receiver(signal.SIGTERM) as signals:
        await (client if ROLE == "client" else replica)(signals)


trio.run(main)
