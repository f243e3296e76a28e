"""Pydantic models with unset fields between a release and today's package."""

import json

import pytest

from tests.compatibility.releases import BOTH_DIRECTIONS, MARKS
from tests.support.beam import COOKIE, unique

pytestmark = MARKS

TIMEOUT_SECONDS = 150

FUNCTIONS = """
import json, sys, trio
from collections.abc import Iterator
from pydantic import BaseModel
from barnacle_trio import open_node, remote

class Changes(BaseModel):
    name: str | None = None
    locale: str = "en"

@remote
def echo(changes: Changes) -> Changes:
    return changes

@remote(style="gleam")
def echo_in_gleam(changes: Changes) -> Changes:
    return changes

@remote
def repeat(changes: Changes) -> Iterator[Changes]:
    yield changes
"""

WORKER = f"""{FUNCTIONS}
async def main(name, cookie):
    async with open_node(name, cookie=cookie) as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve, echo, echo_in_gleam, repeat)
        print("ready")

trio.run(main, *sys.argv[1:])
"""

CALLER = f"""{FUNCTIONS}
async def main(name, cookie, worker):
    changes = Changes(name="Ann")
    async with open_node(name, cookie=cookie) as node:
        await node.connect(worker)
        results = [await node.run(echo, changes), await node.run(echo_in_gleam, changes)]
        async with node.stream(repeat, changes) as items:
            results += [item async for item in items]
    print("report", json.dumps([result.model_dump(exclude_unset=True) for result in results]))

trio.run(main, *sys.argv[1:])
"""


@pytest.mark.parametrize(("caller_version", "worker_version"), BOTH_DIRECTIONS, ids=str)
async def test_model_with_unset_fields(mapper, run_version, caller_version, worker_version):
    name = unique("worker")
    async with run_version(worker_version, WORKER, name, COOKIE) as worker:
        await worker.line("ready", seconds=TIMEOUT_SECONDS)
        async with run_version(caller_version, CALLER, unique("py"), COOKIE, name) as caller:
            line = await caller.line("report", seconds=TIMEOUT_SECONDS)

    assert json.loads(line.removeprefix("report")) == [{"name": "Ann"}] * 3


RECORDS = """
import sys, trio
from dataclasses import dataclass
from decimal import Decimal
from pydantic import BaseModel, field_validator
from barnacle_trio import ConversionError, RemoteError, open_node, remote

@dataclass
class Transfer:
    cents: int
    dry_run = False

    @field_validator("cents")
    @classmethod
    def check_cents(cls, cents):
        assert cents > 0
        return cents

class Offer(BaseModel):
    price: Decimal = Decimal("1.50")

@remote
def pay(transfers: list[Transfer], offer: Offer) -> tuple[list[Transfer], Offer]:
    return transfers, offer

async def serve(name, cookie):
    async with open_node(name, cookie=cookie) as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve, pay)
        print("ready")

async def call(name, cookie, worker):
    async with open_node(name, cookie=cookie) as node:
        await node.connect(worker)
        transfers, offer = await node.run(pay, [Transfer(5)], Offer())
        try:
            outcome = await node.run(pay, [Transfer(-5)], Offer())
        except (ConversionError, RemoteError) as error:
            outcome = type(error).__name__
    print("report", transfers, offer, offer.model_fields_set, outcome)

trio.run(serve if len(sys.argv) == 3 else call, *sys.argv[1:])
"""


@pytest.mark.parametrize(("caller_version", "worker_version"), BOTH_DIRECTIONS, ids=str)
async def test_records_with_validators(mapper, run_version, caller_version, worker_version):
    name = unique("worker")
    async with run_version(worker_version, RECORDS, name, COOKIE) as worker:
        await worker.line("ready", seconds=TIMEOUT_SECONDS)
        async with run_version(caller_version, RECORDS, unique("py"), COOKIE, name) as caller:
            line = await caller.line("report", seconds=TIMEOUT_SECONDS)

    assert line.strip() == "report [Transfer(cents=5)] price=Decimal('1.50') set() ConversionError"
