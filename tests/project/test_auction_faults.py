"""The money and the winners of ``examples/auction`` stay right, whatever its workers suffer."""

from dataclasses import replace
from datetime import UTC, datetime

import pytest
import trio

from examples.auction.auction import Auction, Bid
from tests.lab.network import open_lan
from tests.support.auction_lab import find_errors, open_market
from tests.support.cluster_history import both_ways
from tests.support.deadline import cancel_deadline
from tests.support.scale import scaled

pytestmark = pytest.mark.real_time


async def check_states(market):
    records, wallets, auctions = await market.finish()
    assert [*find_errors(records, wallets, auctions)] == []
    assert any(auction.offers for auction in auctions.values())
    errors = sum(len(record["errors"]) for record in records)
    print(f"{len(records)} requests, {errors} repeated, {len(auctions)} auctions")


@pytest.mark.slow
async def test_deployment_kill_freeze_and_outage(tmp_path, mapper):
    async with open_market(tmp_path, "ab") as market:
        await market.start_load("web")
        await market.wait_for_answers()
        await market.stop("a")
        await market.start("a", "new")
        await market.wait_for_answers()
        await market.workers["b"].kill()
        await market.start("b", "new")
        await market.wait_for_answers()

        market.workers["a"].freeze()
        await market.wait_for_answers()  # These are writes, so the frozen worker holds no lock.
        market.workers["a"].thaw()

        await market.database.stop()
        await market.database.start()
        await market.wait_for_answers()
        await check_states(market)


@pytest.mark.slow
@pytest.mark.needs_hosts
@pytest.mark.parametrize("hosts", scaled(["ab"], ["ab", "abc", "abcde"]))
async def test_all_faults_on_several_hosts(tmp_path, hosts):
    cancel_deadline()  # Each step has a timeout, and a busy machine needs minutes for them all.
    with open_lan([*hosts, "db", "web1", "web2"]) as lan:
        async with open_market(tmp_path, hosts, lan) as market:
            await market.start_load("web1")
            await market.start_load("web2")
            await market.wait_for_answers()
            for host in hosts:
                await market.stop(host)
                await market.start(host, "new")
                await market.wait_for_answers()
            assert [r for load in market.loads for r in load.records if r["errors"]] == []

            await market.workers["a"].kill()
            print(f"after a kill: {await market.wait_for_answers():.1f} s")
            await market.start("a", "new")
            await market.wait_for_answers()

            market.workers["b"].freeze()
            print(f"after a freeze: {await market.wait_for_answers():.1f} s")
            market.workers["b"].thaw()
            await trio.sleep(scaled(0, 10))  # Let it take its keys back.
            await market.wait_for_answers()

            # Both sides reach the database, so each key has two owners, with a load for each.
            with lan.cut(*both_ways(["a", "web1"], [*hosts[1:], "web2"])):
                print(f"after a partition: {await market.wait_for_answers():.1f} s")
                await trio.sleep(scaled(2, 10))
            await market.wait_for_answers()

            await market.database.stop()
            await trio.sleep(scaled(2, 20))
            await market.database.start(host=lan["db"])
            print(f"after an outage: {await market.wait_for_answers():.1f} s")
            await check_states(market)


SOLD = Auction("sue", datetime.fromtimestamp(60, UTC), is_open=False, best=Bid("1", "ann", 30))
WALLETS = {"ann": 70, "sue": 30}


@pytest.mark.parametrize(
    ("wallets", "auction", "second_bid", "error"),
    [
        ({**WALLETS, "ann": 40}, SOLD, (20, False), "ann has 40 cents"),
        ({**WALLETS, "sue": 60}, SOLD, (20, False), "sue has 60 cents"),
        (WALLETS, replace(SOLD, is_open=True), (20, False), "has not ended"),
        (WALLETS, SOLD, (40, True), "these bids have led"),
        (WALLETS, SOLD, (30, True), "equal bids"),
        (WALLETS, SOLD, (40, False), "and refused"),
    ],
)
def test_witness_finds_each_kind_of_error(wallets, auction, second_bid, error):
    bid = {"kind": "bid", "auction": "lamp", "user": "ann", "ended": 1}
    records = [
        {"kind": "deposit", "user": "ann", "cents": 100},
        {**bid, "id": "1", "cents": 30, "result": True},
        {**bid, "id": "0", "cents": second_bid[0], "result": second_bid[1]},
    ]
    [found] = find_errors(records, wallets, {"lamp": auction})
    assert error in found
