"""Tests of the live page in a real headless browser."""

import re
import signal
import subprocess

import pytest

from tests.support.programs import require_program

pytest.importorskip("playwright", reason="it needs playwright (pip install playwright)")

from playwright.sync_api import expect

from tests.page.cluster import (
    BOLD,
    CART,
    CONTRAST_SCRIPT,
    ITALIC,
    MAIL,
    SHOP,
    TIMEOUT_MS,
    TOKEN,
    row,
)
from tests.support.page_lab import COOKIE

pytestmark = pytest.mark.slow


def test_layout_and_contrast(cluster):
    cluster.open(SHOP, CART, MAIL, BOLD, ITALIC, control=True)
    cluster.run(CART)
    mail = cluster.run(MAIL)
    cluster.run(BOLD, cookie="another-cookie-altogether")
    errors = []
    requests = []

    def listen(page):
        page.on("console", lambda message: errors.append(message.text))
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("request", lambda request: requests.append(request.url))

    for width, height in ((1600, 1000), (400, 800)):
        for theme in ("light", "dark"):
            page = cluster.open_tab(width=width, height=height, theme=theme, before_load=listen)
            expect(row(page, BOLD)).to_contain_text("refused")
            expect(page.locator("#findings")).to_contain_text(ITALIC)
            # Names from peers are never parsed as HTML.
            inserted = page.locator("b, i").all_text_contents()
            assert not {"x", "y"} & set(inserted)
            expect(row(page, "cart")).to_contain_text("up")
            if mail.process.poll() is None:
                expect(row(page, "mail")).to_contain_text("up")
                mail.process.kill()
            expect(row(page, "mail")).to_contain_text("away")
            for narrower in {width, width * 4 // 5}:
                page.set_viewport_size({"width": narrower, "height": height})
                for element in ("document.documentElement", "nodes"):
                    overflow = f"{element}.scrollWidth - {element}.clientWidth"
                    assert page.evaluate(overflow) <= 0, (element, narrower)
            contrast = page.evaluate(CONTRAST_SCRIPT)
            assert contrast["checked"] > 50
            assert contrast["failures"] == [], (width, theme)
    assert errors == []
    assert [url for url in requests if not url.startswith(cluster.shop.url)] == []


def test_functions_and_their_problems(cluster):
    first = cluster.open(SHOP, CART, MAIL)
    expect(first.locator("#nodes")).to_be_visible()
    expect(first.locator("#functions")).to_be_hidden()

    calls = [("embed", "text", 60)] * 40 + [("markup", "<i>y</i>", 1)]
    cluster.run(CART, serves=["embed", "tokens", "markup"], calls=calls)
    expect(first.locator("#headline")).to_contain_text("cancelled calls of <b>x</b> are stuck")
    cluster.run(MAIL, serves=["other_markup"])
    expect(first.locator("#headline")).to_contain_text("the signatures of <b>x</b> differ")
    expect(first.locator("#headline")).to_contain_text("alls of embed are waiting too long")
    expect(first).to_have_title(f"▲ 2 · {SHOP}")

    errors = []
    for width, theme in ((1280, "light"), (970, "dark"), (720, "light"), (340, "dark")):
        page = cluster.open_tab(
            width=width, theme=theme, before_load=lambda page: page.on("pageerror", errors.append)
        )
        rows = page.locator("#function-rows tr")
        expect(rows).to_contain_text(["<i>y</i>", "long wait", "tokens"])
        expect(rows.nth(1).locator("td").nth(2)).to_have_text("2/2")
        expect(page.locator("#findings")).to_contain_text("<i>y</i>")
        assert not {"x", "y"} & set(page.locator("b, i").all_text_contents())
        for element in ("document.documentElement", "functions"):
            assert page.evaluate(f"{element}.scrollWidth - {element}.clientWidth") <= 0, width
        assert page.evaluate(CONTRAST_SCRIPT)["failures"] == [], theme
    assert errors == []


def test_task_that_keeps_crashing(cluster):
    page = cluster.open(SHOP, barnacle_options={"crashing_tasks": ["<i>y</i>"]})
    expect(page.locator("#headline")).to_contain_text("A task keeps crashing")
    expect(page.locator("#findings")).to_contain_text("the task <i>y</i> has failed")
    expect(page.locator("#findings")).to_contain_text("raised ConnectionRefusedError")
    expect(page.locator("#findings i")).to_have_count(0)


def test_singletons(cluster):
    markup = "<i>y</i><img src=x onerror=alert(1)>" + "W" * 500
    options = {"member": True, "singletons": [(markup, 3), ("reports", 1), ("reports", 1)]}
    first = cluster.open(SHOP, barnacle_options=options)

    errors = []
    for width, theme in ((1600, "light"), (340, "dark")):
        page = cluster.open_tab(
            width=width, theme=theme, before_load=lambda page: page.on("pageerror", errors.append)
        )
        expect(page.locator("#singletons li")).to_contain_text(
            [
                f"{markup[:100]}...waiting: it needs 3 members",
                "reportsrunning here",
                f"reportsstanding by; the owner is {SHOP}",
            ]
        )
        expect(page.locator("#singletons i, #singletons img")).to_have_count(0)
        overflow = "document.documentElement.scrollWidth - document.documentElement.clientWidth"
        assert page.evaluate(overflow) <= 0, width
        assert page.evaluate(CONTRAST_SCRIPT)["failures"] == [], theme
    assert errors == []

    cluster.shop.command(f"drain {SHOP}")
    expect(first.locator("#singletons")).to_be_hidden()


def test_peer_that_was_never_connected_is_not_lost(cluster):
    page = cluster.open(SHOP, CART, barnacle_options={"prune_after": 0.1})
    expect(row(page, "cart")).to_contain_text("absent")
    cluster.shop.command(f"forget {CART}")
    expect(row(page, "cart")).to_contain_text("never connected, and no longer listed")
    label = f"{CART} in this period: lost 0 times, now gone"
    expect(row(page, "cart").locator(".timeline")).to_have_attribute("aria-label", label)


def test_worker_without_peers_and_its_outage(cluster):
    page = cluster.open(SHOP, barnacle_options={"serves": ["embed"]})
    expect(page.locator("#headline")).to_have_text(
        "This worker is serving, and sees no other workers"
    )
    expect(page.locator("#functions h2")).to_contain_text("on this node and its peers")
    expect(page.locator("#findings")).to_contain_text("Clients are not listed here")

    cluster.run(CART, calls=[("embed", "text", 0.1)])
    expect(page.locator("#headline")).to_have_text("Calls of embed are timing out")
    expect(page.locator("#findings")).to_contain_text("page_lab.py")
    expect(page.locator("#function-rows .mark")).to_have_text("timeouts")
    expect(page.locator("#function-rows td.bad")).to_have_attribute("data-title", "Gave up")


def test_lost_node_shows_in_timeline(cluster):
    page = cluster.open(SHOP, CART, MAIL)
    cluster.run(CART)
    mail = cluster.run(MAIL)
    expect(page.locator("#headline")).to_have_text("All 2 other nodes are up")
    page.evaluate(
        """() => {
            window.headlines = [];
            new MutationObserver(() => headlines.push(headline.textContent))
                .observe(headline, {childList: true, characterData: true, subtree: true});
        }"""
    )
    mail.process.kill()
    lost = row(page, "mail")
    expect(lost.locator(".condition .icon.away")).to_be_visible()
    expect(lost.locator(".condition")).to_have_text("away")
    expect(lost.locator(".timeline .hollow.away")).to_have_count(1)
    expect(page).to_have_title(re.compile("^▲ 1 · shop@"))
    page.wait_for_timeout(1500)
    assert page.evaluate("headlines") == ["1 of 3 nodes is missing"]
    page.reload()
    expect(lost.locator(".timeline .hollow.away")).to_have_count(1)


def test_beam_peer(cluster):
    name = "erlang@127.0.3.20"
    page = cluster.open(SHOP, name, barnacle_options={"serves": ["embed"]})
    command = [require_program("erl"), "-noinput", "-name", name, "-setcookie", COOKIE]
    command += ["-start_epmd", "false", "-erl_epmd_port", str(cluster.port)]
    command += ["-kernel", "inet_dist_use_interface", "{127,0,3,20}"]

    with subprocess.Popen(command) as erlang:
        try:
            expect(page.locator("#headline")).to_have_text("The other node is up")
            expect(row(page, "erlang").locator(".metric").first).to_have_text(re.compile(r"\d"))
            expect(page.locator("#function-rows tr")).to_contain_text(["embed"])
            expect(page.locator("#function-notes")).to_be_hidden()  # It owes no report.
        finally:
            erlang.kill()
    expect(page.locator("#findings")).to_contain_text(f"{name} lost its connection")


def test_stale_status_is_marked(cluster):
    page = cluster.open(SHOP, CART, control=True)
    cluster.run(CART)
    expect(row(page, "cart")).to_contain_text("up")
    page.evaluate("window.same = true")
    cluster.shop.process.send_signal(signal.SIGSTOP)
    banner = page.locator("#stale-banner")
    expect(banner).to_contain_text(f"No response from {SHOP} for")
    expect(banner).to_contain_text(f"barnacle status {CART}")
    expect(page.locator("#headline")).to_have_text(re.compile(r"^At .*, the other node was up$"))
    expect(page.locator("#refresh")).to_be_disabled()
    duration = row(page, "cart").locator(".duration").text_content()
    page.wait_for_timeout(2500)
    assert row(page, "cart").locator(".duration").text_content() == duration
    cluster.shop.process.send_signal(signal.SIGCONT)
    expect(banner).to_be_hidden()
    expect(page.locator("#headline")).to_have_text("The other node is up")
    expect(page.locator("#refresh")).to_be_enabled()
    assert page.evaluate("same")


def test_page_reloads_after_upgrade(cluster):
    page = cluster.open(SHOP)
    expect(page.locator("#node")).to_have_text(SHOP)

    def upgrade(route):
        response = route.fetch()
        route.fulfill(response=response, json={**response.json(), "edition": 1})

    with page.expect_event("load"):
        page.route("**/picture.json", upgrade)
    page.evaluate("window.same = true")
    page.wait_for_timeout(2500)
    expect(page.locator("#node")).to_have_text(SHOP)
    assert page.evaluate("same")
    page.unroute_all(behavior="ignoreErrors")  # `upgrade` fails if the tab closes while it runs.


def test_hidden_page_updates_only_title(cluster):
    page = cluster.open(SHOP, CART)
    cart = cluster.run(CART)
    expect(row(page, "cart")).to_contain_text("up")
    hide = """(hidden) => {
        Object.defineProperty(document, "hidden", {value: hidden, configurable: true});
        document.dispatchEvent(new Event("visibilitychange"));
    }"""
    page.evaluate(hide, True)
    cart.process.kill()
    expect(page).to_have_title(re.compile("^▲ 1 · shop@"), timeout=2 * TIMEOUT_MS)
    expect(row(page, "cart")).to_contain_text("up")  # A hidden page is not redrawn.
    page.evaluate(hide, False)
    expect(row(page, "cart")).to_contain_text("away")


def test_keyboard_navigation_and_drain(cluster):
    page = cluster.open(SHOP, CART, control=True)
    cart = cluster.run(CART, everybody=[SHOP])
    expect(row(page, "cart")).to_contain_text("up")

    def press(*keys):
        """Press keys, and return the element that has the focus afterwards."""
        for key in keys:
            page.keyboard.press(key)
        return page.evaluate("document.activeElement.id || document.activeElement.textContent")

    assert [press("Tab") for _ in range(7)] == [
        "refresh",
        "pause",
        "cordon",
        "drain",
        "filter",
        "text",
        "JSON",
    ]
    page.locator("#pause").focus()
    press("Enter")
    expect(page.locator("#pause-dialog")).to_be_visible()
    assert press("Escape") == "pause"
    expect(page.locator("#pause-dialog")).to_be_hidden()
    assert press("Tab", "Tab", "Enter") == "typed-name"
    draining = page.locator("#drain-dialog")
    expect(draining).to_be_visible()
    page.keyboard.type("sho")
    press("Enter")  # The name is incomplete, so nothing happens.
    expect(page.locator("#confirm-drain")).to_be_disabled()
    expect(draining).to_be_visible()
    assert press("Escape") == "drain"
    expect(draining).to_be_hidden()
    press("Enter")
    page.keyboard.type("shop")
    assert press("Tab") == "confirm-drain"
    press("Enter")
    expect(page.locator("#headline")).to_have_text("This node has left the cluster")
    expect(page.locator("#actions button:visible")).to_have_count(0)
    assert cart.process.poll() is None


def test_pause_shows_in_all_tabs(cluster):
    one = cluster.open(SHOP, CART, control=True)
    other = cluster.open_tab()
    cluster.run(CART)
    expect(row(one, "cart")).to_contain_text("up")
    one.click("#pause")
    one.get_by_text("15 minutes").click()
    for page in (one, other):
        expect(page.locator("#paused")).to_contain_text("by the page from 127.0.0.1")
    other.click("#resume")
    expect(one.locator("#paused")).to_be_hidden()
    one.click("#refresh")
    expect(one.locator("#action-result")).to_contain_text("Refreshed: no new nodes")


def test_peer_that_is_lost_in_a_pause_is_not_reconnecting(cluster):
    page = cluster.open(SHOP, CART, control=True)
    cart = cluster.run(CART)
    expect(row(page, "cart").locator(".condition")).to_have_text("up")
    page.click("#pause")
    page.get_by_text("15 minutes").click()
    expect(page.locator("#paused")).to_be_visible()

    cart.process.kill()
    expect(page.locator("#findings")).to_contain_text("it is not dialled until the pause ends")
    reason = row(page, "cart").locator(".reason")
    expect(reason).to_have_text("connection lost")
    expect(page.locator("body")).not_to_contain_text(re.compile("reconnecting|retrying|network"))

    page.click("#resume")
    expect(reason).to_contain_text(re.compile("reconnecting|retrying"))
    expect(page.locator("#findings")).not_to_contain_text("pause")


@pytest.mark.parametrize(
    ("names", "merge_error", "cause"),
    [
        ([CART], "timeout", "Partial result: registry(): TimeoutError."),
        ([CART], "bug", ": KeyError."),
        (["<b>127.0.3.8</b>"], None, "Ignored '<b>127.0.3.8</b>', which is not a name"),
    ],
    ids=["timeout", "bug", "address"],
)
def test_discovery_problem_names_its_cause(cluster, names, merge_error, cause):
    page = cluster.open(SHOP, *names, barnacle_options={"merge_error": merge_error})
    problem = page.locator("#discovery .problem")
    expect(problem).to_be_visible()
    expect(problem).to_contain_text(cause)


def test_grouping_and_filtering(cluster):
    many = [f"web-{number}@127.0.4.{number}" for number in range(1, 46)]
    page = cluster.open(SHOP, CART, *many)
    cluster.run(*many)
    # There are several group rows while the nodes connect, and one at the end.
    expect(page.locator("#rows .group")).to_have_text([re.compile("45 nodes")])
    expect(page.locator("#rows tr")).to_have_count(3)  # the total, the missing peer, the group
    page.fill("#filter", "WEB-4")
    expect(page.locator("#rows tr")).to_have_count(7)
    page.fill("#filter", "shop")
    expect(page.locator("#rows tr")).to_contain_text([SHOP])
    page.fill("#filter", "nobody")
    expect(page.locator("#no-match")).to_be_visible()
    page.fill("#filter", "")
    page.get_by_role("button", name="Expand").click()
    expect(page.locator("#rows tr")).to_have_count(48)


def test_login_persists(cluster):
    page = cluster.open(SHOP, CART, token=TOKEN)
    page.fill("#token", "guessed")
    page.keyboard.press("Enter")
    expect(page.locator("#wrong")).to_be_visible()
    expect(page.locator("#token")).to_be_focused()
    page.goto(f"{cluster.shop.url}page.html")
    page.fill("#token", TOKEN)
    page.keyboard.press("Enter")
    expect(page.locator("#node")).to_have_text(SHOP)
    page.reload()
    expect(page.locator("#node")).to_have_text(SHOP)


def test_flapping_peer_is_explained(cluster):
    page = cluster.open(SHOP, CART)
    cart = cluster.run(CART)
    expect(page.locator("#headline")).to_have_text("The other node is up")

    for _ in range(3):
        cart.command(f"disconnect {CART} {SHOP}")

    expect(page.locator("#headline")).to_have_text("1 node keeps losing its connection")
    expect(row(page, "cart").locator(".condition")).to_have_text("up")
    expect(row(page, "cart").locator(".reason")).to_have_text(
        "lost its connection 3 times in a row"
    )

    finding = page.locator("#findings li")
    expect(finding).to_contain_text("hidden=True")
    expect(finding.locator("code")).to_have_text(f"barnacle doctor {CART}")
    # The peer is connected, but it must not get the healthy icon.
    expect(finding.locator(".icon.away")).to_be_visible()
    expect(page.locator("#level .icon.away")).to_be_visible()


def test_postponed_pruning_is_explained(cluster):
    page = cluster.open(SHOP, CART, barnacle_options={"prune_after": 0, "max_prune": 0})
    cluster.run(CART)
    expect(page.locator("#discovery")).to_contain_text("1 peer")
    expect(row(page, "cart").locator(".condition")).to_have_text("up")
    problem = page.locator("#discovery .problem")
    expect(problem).to_be_hidden()

    cluster.shop.command(f"forget {CART}")

    expect(problem).to_be_visible()
    expect(problem).to_have_text(
        "Pruning is postponed for 1 of the unlisted nodes: "
        "max_prune=0 limits how many are disconnected at a time."
    )
    expect(row(page, "cart").locator(".reason")).to_contain_text("no longer listed by discovery")
