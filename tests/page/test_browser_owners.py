"""A stop, a cordon and shards on the live page, in a real headless browser."""

import signal

import pytest

pytest.importorskip("playwright", reason="it needs playwright (pip install playwright)")

from playwright.sync_api import expect

from tests.page.cluster import CART, CONTRAST_SCRIPT, MAIL, SHOP

pytestmark = pytest.mark.slow

FEEDS = [f"feed-{number}" for number in range(40)]


def test_stopped_node_says_what_it_waits_for(cluster):
    options = {"failure_timeout": 3.0}
    page = cluster.open(SHOP, CART, MAIL, barnacle_options={"feeds": FEEDS, **options})
    others = cluster.run(CART, MAIL, **options)
    expect(page.locator("#headline")).to_have_text("All 2 other nodes are up")

    others.process.send_signal(signal.SIGSTOP)
    expect(page.locator("#headline")).to_contain_text("locks, singletons and shards are stopped")
    expect(page.locator("#findings")).to_contain_text(f"missing: {CART}, {MAIL}")
    expect(page.locator("#findings")).to_contain_text("when they return")
    expect(page.locator("#shards .icon.away")).to_be_visible()

    others.process.send_signal(signal.SIGCONT)
    expect(page.locator("#findings")).not_to_contain_text("stopped here")
    expect(page.locator("#shards")).to_contain_text("16 owned here, 40 open keys")


def test_cordon_moves_the_shards_and_back(cluster):
    page = cluster.open(SHOP, CART, control=True, barnacle_options={"feeds": FEEDS})
    cluster.run(CART, feeds=FEEDS)
    expect(page.locator("#shards dt")).to_have_text([CART, SHOP])

    page.locator("#cordon").press("Enter")
    page.locator("#confirm-cordon").press("Enter")
    expect(page.locator("#cordoned")).to_contain_text("Its work has ended or moved")
    expect(page.locator("#shards")).to_contain_text("0 owned here, 0 open keys")
    expect(page.locator("#shards dd")).to_have_text(["16"])
    expect(page).to_have_title(f"cordoned · {SHOP}")
    assert page.request.get(f"{cluster.shop.url}ready").status == 503

    expect(page.locator("#uncordon")).to_be_focused()
    page.keyboard.press("Enter")
    expect(page.locator("#cordoned")).to_be_hidden()
    expect(page.locator("#cordon")).to_be_focused()
    expect(page.locator("#shards dt")).to_have_text([CART, SHOP])


def test_failed_exits_change_the_icon_of_the_shards(cluster):
    page = cluster.open(SHOP, CART, barnacle_options={"unsaved_feeds": FEEDS})
    expect(page.locator("#shards")).to_contain_text("40 open keys")
    cluster.run(CART, unsaved_feeds=FEEDS)
    expect(page.locator("#shards")).to_contain_text("failed exits")
    expect(page.locator("#shards")).not_to_contain_text("moving")
    expect(page.locator("#shards .icon.away")).to_be_visible()


def test_key_that_keeps_crashing_stays_text(cluster):
    markup = "<i>y</i><img src=x onerror=alert(1)>" + "W" * 200
    cluster.open(SHOP, barnacle_options={"feeds": [markup, *FEEDS]})

    for width, theme in ((1280, "light"), (340, "dark")):
        page = cluster.open_tab(width=width, theme=theme)
        expect(page.locator("#headline")).to_have_text("A key keeps crashing")
        expect(page).to_have_title(f"▲ · {SHOP}")
        for place in ("#findings", "#shards"):
            expect(page.locator(place)).to_contain_text(markup[:12])  # The rest is a hash.
        expect(page.locator("i, img")).to_have_count(0)
        overflow = "document.documentElement.scrollWidth - document.documentElement.clientWidth"
        assert page.evaluate(overflow) <= 0, width
        assert page.evaluate(CONTRAST_SCRIPT)["failures"] == [], theme
