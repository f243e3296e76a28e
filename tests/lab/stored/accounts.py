"""The functions that the workers serve. Each run of one that changes its key leaves an `Attempt`.

A state names the attempt that has made it, and each attempt names the state that it has found. So
the last state leads back through exactly those attempts that were saved, and the witness needs to
know nothing about the store. A deletion ends such a chain, and leaves its end in `closings`.
"""

import json
import os
import random
import time
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple
from uuid import UUID

import trio

from barnacle_trio import Stored, call_later, call_soon, cancel_timer, remote

JOURNAL_VARIABLE = "LAB_JOURNAL"
ABSENT = 0  # It stands for the attempt behind a key without a state.


@dataclass
class Account:
    attempt: int = ABSENT
    cents: int = 0
    timer: tuple[int, UUID] | None = None  # The latest one, and the attempt that has set it.


class Attempt(NamedTuple):
    """``cause`` is a caller's request, or for a planned call, the attempt that has planned it."""

    id: int
    parent: int
    key: str
    kind: str
    cause: int
    time: float
    detail: object


class TooPoor(Exception):
    """The argument is the attempt behind the state that has too little."""


class FileJournal:
    """All workers append to one file. It has no buffer that a kill could lose."""

    now = staticmethod(time.time)

    def append(self, attempt):
        with Path(os.environ[JOURNAL_VARIABLE]).open("ab", buffering=0) as file:
            file.write(f"{json.dumps(attempt)}\n".encode())


journal = FileJournal()
accounts = Stored("accounts", str, Account)
closings = Stored("closings", str, list[int])


async def _change(key, kind, cause, detail=None):
    account = accounts.setdefault(key, Account())
    attempt = Attempt(
        random.getrandbits(62) + 1, account.attempt, key, kind, cause, journal.now(), detail
    )
    journal.append(attempt)
    account.attempt = attempt.id
    await trio.sleep(random.choice([0, 0, 0, 0.05]))  # Faults and other owners get their chance.
    return account


async def _debit(key, kind, request, cents, detail=None):
    found = accounts.get(key, Account()).attempt
    account = await _change(key, kind, request, detail)
    account.cents -= cents
    if account.cents < 0:
        raise TooPoor(found)  # The exception must undo the change.
    return account.attempt


@remote(shards=accounts)
async def read(key: str, _request: int = 0) -> int:
    return accounts.get(key, Account()).attempt


@remote(shards=accounts)
async def deposit(key: str, request: int, cents: int) -> int:
    account = await _change(key, "deposit", request)
    account.cents += cents
    return account.attempt


@remote(shards=accounts, raises=TooPoor)
async def withdraw(key: str, request: int, cents: int) -> int:
    return await _debit(key, "withdraw", request, cents)


@remote(shards=accounts, raises=TooPoor)
async def transfer(key: str, request: int, cents: int, to: str) -> int:
    attempt = await _debit(key, "transfer", request, cents, to)
    call_soon(credit, to, attempt, cents)
    return attempt


@remote(shards=accounts)
async def credit(key: str, planner: int, cents: int) -> None:
    account = await _change(key, "credit", planner)
    account.cents += cents


@remote(shards=accounts)
async def set_timer(key: str, request: int, seconds: float) -> int:
    account = await _change(key, "set_timer", request, seconds)
    account.timer = (account.attempt, call_later(seconds, ring, key, account.attempt))
    return account.attempt


@remote(shards=accounts)
async def ring(key: str, planner: int) -> None:
    await _change(key, "ring", planner)


@remote(shards=accounts)
async def stop_timer(key: str, request: int) -> int:
    planner, timer = accounts.get(key, Account()).timer or (None, None)
    account = await _change(key, "stop_timer", request, planner)
    if timer is not None:
        cancel_timer(timer)
    return account.attempt


@remote(shards=accounts)
async def close(key: str, request: int) -> int:
    if key not in accounts:
        return ABSENT
    account = await _change(key, "close", request)
    del accounts[key]
    call_soon(record_closing, key, account.attempt)
    return account.attempt


@remote(shards=closings)
async def record_closing(key: str, attempt: int) -> None:
    closings.setdefault(key, []).append(attempt)


@remote(shards=closings)
async def read_closings(key: str) -> list[int]:
    return closings.get(key, [])


FUNCTIONS = (
    *(read, deposit, withdraw, transfer, credit, set_timer, ring, stop_timer, close),
    *(record_closing, read_closings),
)
