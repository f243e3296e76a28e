"""The store and its planned calls, in a real headless browser and in the commands."""

import json
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import trio

pytest.importorskip("playwright", reason="it needs playwright (pip install playwright)")

from playwright.sync_api import expect

from barnacle_trio import FixedPort, blocking, epmd
from tests.calls.stored.stores import create_store
from tests.page import ledger
from tests.page.cluster import SHOP
from tests.support.page_lab import COOKIE

pytestmark = pytest.mark.slow


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "keys.db"
    with ThreadPoolExecutor(1) as threads:  # Playwright has an event loop in this thread.
        threads.submit(trio.run, create_store, f"sqlite:{path}").result()
    return path


def test_failing_planned_call_and_then_an_outage(path, cluster):
    page = cluster.open_worker(ledger.__name__, "--name", SHOP, "--store", f"sqlite:{path}")
    expect(page.locator("#store")).to_contain_text("<i>ledgers</i>: 0 conflicts")
    expect(page.locator("#store .icon.up")).to_be_visible()

    with blocking.Client(epmd([SHOP]), cookie=COOKIE, epmd=FixedPort(cluster.port)) as client:
        client.run(ledger.post, "acme")
    expect(page.locator("#headline")).to_contain_text("lanned calls are failing")
    expect(page.locator("#store")).to_contain_text("1 failing planned call")
    expect(page.locator("#store .icon.away")).to_be_visible()

    with closing(sqlite3.connect(path, autocommit=True, timeout=60)) as connection:
        connection.execute("DROP TABLE barnacle_planned")
    expect(page.locator("#findings")).to_contain_text("has been unavailable for")
    expect(page.locator("#function-rows")).to_contain_text("store unavailable")
    code, output = cluster.barnacle("status", SHOP, "--json")
    assert code == 3
    assert json.loads(output)["store"]["outage_s"] >= 2
