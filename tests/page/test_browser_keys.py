"""Calls that wait for a key or for a hand-over, in a real headless browser and in the commands."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

pytest.importorskip("playwright", reason="it needs playwright (pip install playwright)")

from playwright.sync_api import expect

from barnacle_trio import FixedPort, blocking, epmd
from tests.calls.shards.keyed_cluster import key_of
from tests.page import keyed
from tests.page.cluster import CART, SHOP
from tests.support.page_lab import COOKIE

pytestmark = pytest.mark.slow


def open_worker(cluster, name):
    options = ("--name", name, "--strategy", f"epmd:{SHOP},{CART}")
    return cluster.open_worker(
        keyed.__name__, "--lifespan", f"{keyed.__name__}:impatient", *options
    )


def test_waits_name_the_busy_key_and_then_the_hand_over(cluster):
    shop, cart = open_worker(cluster, SHOP), open_worker(cluster, CART)
    for page in (shop, cart):
        expect(page.locator("#shards dt")).to_have_text([CART, SHOP])
        expect(page.locator("#shards")).not_to_contain_text("moving")
    expect(cart.locator("#shards")).to_contain_text("each worker should own")

    key = key_of(SimpleNamespace(name=SHOP), SimpleNamespace(name=CART), shards=keyed.TENANTS)
    client = blocking.Client(epmd([SHOP, CART]), cookie=COOKIE, epmd=FixedPort(cluster.port))
    with ThreadPoolExecutor(6) as threads, client:
        for _ in range(6):
            threads.submit(client.run, keyed.export, key)

        cause = f"calls wait for the key {key!r}, which is busy with a call of export()"
        expect(cart.locator("#findings")).to_contain_text("5 calls are waiting")
        expect(cart.locator("#findings")).to_contain_text(cause)
        expect(shop.locator("#shards")).to_contain_text(f"{key!r} is busy")
        code, output = cluster.barnacle("functions", CART)
        assert (code, cause in output, "add workers" in output) == (3, True, False)

        cluster.start_barnacle("cordon", SHOP, "--grace", "1000")
        expect(shop.locator("#shards")).to_contain_text(f"{key!r} has held up a hand-over")
        expect(cart.locator("#headline")).to_contain_text("Shards have no owner")
        expect(cart.locator("#findings")).to_contain_text(f"{SHOP} has been unable to take or hand")
        expect(cart.locator("#shards .icon.away")).to_be_visible()
        expect(cart.locator("#findings")).to_contain_text("5 calls are waiting")
        expect(cart.locator("#findings")).not_to_contain_text("add workers")
