"""A caller of 3.0.0 marks a retry only as ``alone``, and sends no id for a receipt."""

import pytest

from barnacle_trio import RemoteError
from barnacle_trio._calls.jobs import protocol, submitter
from barnacle_trio._calls.remote import call
from barnacle_trio._calls.stored.databases.interface import StoreError
from barnacle_trio._calls.stored.transaction import Transaction
from barnacle_trio.etf import Atom
from tests.calls.stored.bank import BANK, balance, credit


@pytest.fixture
def older_callers(monkeypatch):
    monkeypatch.setattr(call, "CALL_ID", Atom("unknown"))
    monkeypatch.setattr(
        submitter, "_metadata", lambda job: {protocol.ALONE: True} if job.is_retry else {}
    )


def lose_next_reply(monkeypatch, method):
    def fail(transaction, *_args):
        monkeypatch.setattr(Transaction, method, original)
        transaction._fail(StoreError("the reply was lost"))

    original = getattr(Transaction, method)
    monkeypatch.setattr(Transaction, method, fail)


async def test_retry_without_an_id_may_only_read(
    memory_cluster, autojump_clock, older_callers, monkeypatch
):
    await memory_cluster.worker("worker", *BANK)
    caller = await memory_cluster.caller()
    await caller.run(credit, "acme", 5)

    lose_next_reply(monkeypatch, "_on_saved")
    with pytest.raises(RemoteError, match="upgrade the caller"):
        await caller.run(credit.options(retries=1), "acme", 5)

    lose_next_reply(monkeypatch, "_on_loaded")
    assert await caller.run(balance.options(retries=1), "acme") == 10
