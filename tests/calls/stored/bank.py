"""Wallets, for the tests of stored keys."""

from barnacle_trio import Stored, call_soon, remote

wallets = Stored("wallets", str, int)


class TooPoor(Exception): ...


@remote(shards=wallets)
def deposit(owner: str, cents: int) -> int:
    wallets[owner] = wallets.get(owner, 0) + cents
    return wallets[owner]


@remote(shards=wallets, raises=TooPoor)
async def withdraw(owner: str, cents: int) -> int:
    wallets[owner] = wallets.get(owner, 0) - cents  # First, so that the exception must undo it.
    if wallets[owner] < 0:
        raise TooPoor(owner)
    return wallets[owner]


@remote(shards=wallets, raises=TooPoor)
async def transfer(owner: str, to: str, cents: int) -> None:
    await withdraw(owner, cents)
    call_soon(credit, to, cents)


@remote(shards=wallets)
async def credit(owner: str, cents: int) -> int:
    """Like `deposit`, but without a thread."""
    return deposit(owner, cents)


@remote(shards=wallets)
async def balance(owner: str) -> int | None:
    return wallets.get(owner)


@remote(shards=wallets)
async def close(owner: str) -> None:
    del wallets[owner]


BANK = (deposit, withdraw, transfer, credit, balance, close)
