"""A worker for ``barnacle serve`` with stored keys, whose planned calls fail."""

from barnacle_trio import Stored, call_soon, remote

ledgers = Stored("<i>ledgers</i>", str, int)


@remote(shards=ledgers)
async def post(ledger: str) -> None:
    ledgers[ledger] = 1
    call_soon(audit, ledger)


@remote(shards=ledgers)
async def audit(ledger: str) -> None:
    raise ValueError("the auditor is away")
