"""Workers that are out of service, on the live page in a real browser and in the commands."""

import pytest

pytest.importorskip("playwright", reason="it needs playwright (pip install playwright)")

from playwright.sync_api import expect

from tests.page.cluster import CART, CONTRAST_SCRIPT, MAIL, SHOP, row

pytestmark = pytest.mark.slow


def exit_codes(cluster):
    return [cluster.barnacle(command, SHOP)[0] for command in ("status", "functions")]


def test_cordon_of_the_only_worker_is_an_outage(cluster):
    page = cluster.open(SHOP, control=True, barnacle_options={"serves": ["quote"]})
    expect(page.locator("#function-rows")).to_contain_text("quote")
    page.click("#cordon")
    expect(page.locator("#cordon-dialog")).to_contain_text("last worker in service of quote")
    page.click("#confirm-cordon")

    headline = page.locator("#headline")
    expect(headline).to_have_text("No worker of quote is in service; this node is cordoned")
    expect(page.locator("#function-rows .mark")).to_have_text("out of service")
    expect(page.locator("#findings li")).to_contain_text([f"{SHOP} is cordoned or draining"])
    expect(page.locator("#findings li")).to_have_count(1)
    expect(page).to_have_title(f"▲ 1 · {SHOP}")
    assert page.evaluate(CONTRAST_SCRIPT)["failures"] == []
    assert exit_codes(cluster) == [3, 3]

    page.click("#uncordon")
    expect(headline).to_have_text("This worker is serving, and sees no other workers")
    assert exit_codes(cluster) == [0, 0]


def test_function_stays_after_its_cordoned_worker_was_killed(cluster):
    page = cluster.open(SHOP, MAIL, barnacle_options={"prune_after": 1})
    mail = cluster.run(MAIL, serves=["quote"])
    mail.command(f"cordon {MAIL}")
    expect(page.locator("#function-rows .mark")).to_have_text("out of service")

    mail.process.kill()
    cluster.shop.command(f"forget {MAIL}")
    expect(row(page, "mail").locator(".condition")).to_have_text("gone")
    expect(page.locator("#headline")).to_have_text("No worker serves quote")
    expect(page.locator("#function-rows .mark")).to_have_text("no worker")
    assert exit_codes(cluster) == [3, 3]


def test_cordon_of_one_of_two_workers_is_shown_but_is_no_outage(cluster):
    page = cluster.open(SHOP, CART, control=True, barnacle_options={"serves": ["quote"]})
    cart = cluster.run(CART, serves=["quote"])
    expect(page.locator("#function-rows td.num").first).to_have_text("2")
    page.click("#drain")
    warning = page.locator("#drain-dialog .last-worker")
    expect(warning).to_be_hidden()

    cart.command(f"cordon {CART}")
    expect(warning).to_contain_text("last worker in service of quote")
    expect(row(page, "cart").locator(".reason")).to_have_text("cordoned: it takes no new work")
    expect(page.locator("#headline")).to_have_text("The other node is up; 1 other node is cordoned")
    expect(page.locator("#level .icon.up")).to_be_visible()
    expect(page).to_have_title(SHOP)
    assert exit_codes(cluster) == [0, 0]


def test_cordoned_peer_is_not_hidden_in_a_group(cluster):
    many = [f"web-{number}@127.0.4.{number}" for number in range(1, 15)]
    cluster.open(SHOP, *many)
    cluster.run(*many).command(f"cordon {many[8]}")
    page = cluster.open_tab(width=400)
    expect(page.locator("#rows .group")).to_contain_text(["13 more nodes"])
    expect(row(page, "web-9")).to_contain_text("cordoned")


@pytest.mark.parametrize("is_command", [False, True], ids=["serve_page", "barnacle page"])
def test_banner_says_when_maintenance_can_start(cluster, is_command):
    options = {"serves": ["export"], "calls": [("export", "orders", 600, 600)]}
    page = cluster.open(SHOP, control=True, barnacle_options={"allow_cordon": True, **options})
    if is_command:
        page = cluster.open_page_command(SHOP)
    expect(page.locator("#function-rows")).to_contain_text("1/100")

    page.click("#cordon")
    page.click("#confirm-cordon")
    expect(page.locator("#uncordon")).to_be_enabled(timeout=8000)  # The grace period lasts 10 s.
    expect(page.locator("#cordoned")).to_contain_text("Work is still running")

    cluster.shop.command("release")
    expect(page.locator("#cordoned")).to_contain_text("maintenance can start")
    expect(page.locator("#action-result")).to_be_hidden()


def test_headline_keeps_the_cordon_beside_the_problem_of_a_function(cluster):
    page = cluster.open(SHOP, CART)
    cluster.run(CART, serves=["send_mail"], calls=[("send_mail", "a@example.org", 5)])
    cluster.shop.command(f"cordon {SHOP}")
    text = "Calls of send_mail are failing; this node is cordoned"
    expect(page.locator("#headline")).to_have_text(text)


def test_cordon_is_not_offered_for_a_node_that_would_refuse_it(cluster):
    cluster.open(SHOP)
    page = cluster.open_page_command(SHOP)
    expect(page.locator("#actions")).to_contain_text("allow_cordon=True")
    expect(page.locator("#cordon")).to_be_hidden()


def test_idle_worker_with_shards_has_no_calls_in_flight(cluster):
    page = cluster.open(SHOP, barnacle_options={"feeds": ["a", "b"]})
    expect(page.locator("#shards")).to_contain_text("16 owned here")
    calls = page.locator("#process dt:text('Calls in flight') + dd")
    expect(calls).to_have_text("0")
    cluster.shop.command(f"drain {SHOP}")
    expect(page.locator("#headline")).to_have_text("This node has left the cluster")
    expect(calls).to_have_text("0")
