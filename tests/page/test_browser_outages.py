"""The live page during outages and behind a proxy, in a real headless browser."""

import re
import signal
import socket
import subprocess
import time
from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest
import trustme

from tests.support.pages import block_with
from tests.support.ports import free_port
from tests.support.programs import require_program

pytest.importorskip("playwright", reason="it needs playwright (pip install playwright)")

from playwright.sync_api import expect

from tests.page.cluster import CART, MAIL, SHOP, TOKEN, row
from tests.page.nginx import write_nginx_config

pytestmark = pytest.mark.slow


def restart(cluster, **options):
    """Replace the node that serves the page by a new incarnation, at the same address."""
    cluster.shop.process.kill()
    cluster.shop.process.wait()
    page = {"control": True, "token": TOKEN}
    cluster.shop = cluster.run(
        SHOP, page=page, page_port=urlsplit(cluster.shop.url).port, **options
    )


def test_function_stays_after_its_only_worker_was_killed(cluster):
    page = cluster.open(SHOP, MAIL, barnacle_options={"prune_after": 4})
    mail = cluster.run(MAIL, serves=["send_mail"])
    expect(page.locator("#function-rows")).to_contain_text("send_mail")

    mail.process.kill()
    cluster.shop.command(f"forget {MAIL}")
    expect(row(page, "mail").locator(".condition")).to_have_text("gone")
    seconds = row(page, "mail").locator(".duration").text_content()
    assert int(seconds.removesuffix(" s")) >= 3  # It counts from the loss.
    expect(page.locator("#headline")).to_have_text("No worker serves send_mail")
    expect(page.locator("#findings")).to_contain_text(f"its last worker, {MAIL}, was lost")
    expect(page.locator("#function-rows .mark")).to_have_text("no worker")
    expect(page).to_have_title(f"▲ 1 · {SHOP}")

    cart = cluster.run(CART, serves=["send_mail"], everybody=[SHOP])
    expect(page.locator("#function-rows .mark")).to_have_count(0)
    cart.command(f"drain {CART}")
    expect(page.locator("#functions")).to_be_hidden()


def test_thawed_worker_does_not_change_the_time_of_a_loss(cluster):
    options = {"failure_timeout": 60.0}
    page = cluster.open(SHOP, CART, MAIL, barnacle_options=options)
    mail = cluster.run(MAIL, serves=["send_mail"], **options)
    cart = cluster.run(CART, serves=["quote"], page={}, **options)
    cart_page = cluster.open_tab()
    cart_page.goto(cart.url)
    for tab in (page, cart_page):
        expect(tab.locator("#function-rows tr")).to_have_count(2)
        expect(tab.locator("#headline")).to_have_text("All 2 other nodes are up")

    cart.process.send_signal(signal.SIGSTOP)
    mail.process.kill()
    loss = page.locator("#findings li", has_text="its last worker")
    expect(loss).to_contain_text(re.compile(r"lost \d\d s ago"))
    cart.process.send_signal(signal.SIGCONT)
    for tab in (page, cart_page):
        expect(tab.locator("#function-rows .mark")).to_have_text(["no worker"])
        assert re.search(r"lost \d\d s ago", tab.locator("#findings").text_content())


def test_rare_calls_that_always_fail_are_marked(cluster):
    options = {"serves": ["send_mail"], "calls": [("send_mail", "a@example.org", 5, 2)]}
    page = cluster.open(SHOP, barnacle_options=options)
    expect(page.locator("#findings")).to_contain_text(re.compile(r"the last \d calls on shop@"))
    expect(page.locator("#function-rows .mark")).to_have_text("failing calls")


def test_frozen_worker_is_not_said_to_time_out(cluster):
    page = cluster.open(SHOP, CART, barnacle_options={"failure_timeout": 60.0})
    cart = cluster.run(CART, serves=["embed", "quote"])
    expect(page.locator("#function-rows tr")).to_have_count(2)
    cart.process.send_signal(signal.SIGSTOP)
    expect(page.locator("#headline")).to_contain_text("o worker of 2 functions responds")
    expect(page.locator("#function-rows .mark")).to_have_text(["no response"] * 2)


def test_missing_node_comes_first_and_every_task_is_listed(cluster):
    tasks = [f"task-{number}" for number in range(7)]
    page = cluster.open(SHOP, CART, barnacle_options={"crashing_tasks": tasks})
    expect(page.locator("#crashing li")).to_contain_text(tasks)
    expect(page.locator("#findings li").first).to_contain_text(CART)
    expect(page.locator("#findings")).not_to_contain_text("see the table below")
    expect(page).to_have_title(f"▲ 8 · {SHOP}")


def test_selection_survives_changing_findings(cluster):
    page = cluster.open(SHOP, CART, MAIL, barnacle_options={"crashing_tasks": ["tail"]})
    command = f"barnacle doctor {MAIL}"
    page.get_by_text(command).click()

    cluster.run(CART)  # Its finding is above the selected one.
    expect(page.locator("#findings")).not_to_contain_text(CART)
    task = page.locator("#findings li", has_text="the task tail")
    expect(task).not_to_have_text(task.text_content())
    assert page.evaluate("getSelection().toString()") == command


def test_long_names_do_not_cut_off_the_last_column(cluster):
    long_name = "checkout-service-worker-7d9f8b6c54-x2x9q-of-the-shop@127.0.3.108"
    cluster.open(SHOP, CART, long_name)
    cluster.run(long_name)
    page = cluster.open_tab(width=1280)
    expect(row(page, "checkout").locator(".condition")).to_have_text("up")
    assert page.evaluate("nodes.scrollWidth - nodes.clientWidth") <= 0


def test_result_of_an_action_ends_with_its_state(cluster):
    other = cluster.open(SHOP, control=True)
    page = cluster.open_tab(timezone_id="Asia/Kolkata")
    result = page.locator("#action-result")

    page.click("#pause")
    page.get_by_text("5 minutes", exact=True).click()
    expect(page.locator("#paused")).to_be_visible()
    expect(result).to_be_hidden()  # The banner shows the result.
    end = re.search(r"resumes at (\S+)\.", page.locator("#paused").text_content())[1]
    expect(page.locator("#events")).to_contain_text(f"paused until {end},")

    other.get_by_role("button", name="Resume and refresh").click()
    expect(other.locator("#action-result")).to_contain_text("The pause has ended.")
    expect(page.locator("#paused")).to_be_hidden()
    page.click("#pause")
    page.get_by_text("5 minutes", exact=True).click()
    expect(other.locator("#action-result")).to_be_hidden()

    page.locator("#refresh").press("Enter")
    expect(result).to_contain_text("Refreshed")
    expect(page.locator("#refresh")).to_be_focused()
    restart(cluster)
    expect(result).to_be_hidden()


def prepare_drain(page):
    page.click("#drain")
    page.fill("#typed-name", "shop")
    return page.locator("#confirm-drain")


def test_dialog_does_not_outlive_the_incarnation(cluster):
    page = cluster.open(SHOP, control=True)
    prepare_drain(page)
    restart(cluster)
    expect(page.locator("#drain-dialog")).to_be_hidden()
    expect(page.locator("#drain")).to_be_enabled()
    expect(page.locator("#headline")).to_have_text("No other nodes found yet")


def test_note_on_a_closed_dialog_ends_with_the_outage(cluster):
    page = cluster.open(SHOP, control=True)
    prepare_drain(page)
    cluster.shop.process.send_signal(signal.SIGSTOP)
    expect(page.locator("#action-result")).to_contain_text("The node does not respond")
    cluster.shop.process.send_signal(signal.SIGCONT)
    expect(page.locator("#stale-banner")).to_be_hidden()
    expect(page.locator("#action-result")).to_be_hidden()


def test_drain_that_waited_for_a_frozen_node_is_refused(cluster):
    page = cluster.open(SHOP, control=True)
    button = prepare_drain(page)
    cluster.shop.process.send_signal(signal.SIGSTOP)
    with page.expect_response("**/actions") as response:
        button.click()
        page.wait_for_timeout(9000)
        cluster.shop.process.send_signal(signal.SIGCONT)

    assert response.value.status == 409
    expect(page.locator("#stale-banner")).to_be_hidden()
    expect(page.locator("#action-result")).to_contain_text("nothing was done")
    expect(page.locator("#drain")).to_be_enabled()


@contextmanager
def run_tls_proxy(folder, port, page_port):
    """Run the manual's nginx recipe with TLS, and without its password."""
    certificate = folder / "server.pem"
    trustme.CA().issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(certificate)
    recipe = re.sub(r"auth_basic.*", "", block_with("nginx", "proxy_pass").text)
    tls = f'ssl_certificate "{certificate}"; ssl_certificate_key "{certificate}";'
    config = write_nginx_config(folder, f"{port} ssl", page_port, tls + recipe)

    with subprocess.Popen([require_program("nginx"), "-e", "stderr", "-c", config]) as nginx:
        try:
            while nginx.poll() is None:
                with socket.socket() as client:
                    if client.connect_ex(("127.0.0.1", port)) == 0:
                        break
                time.sleep(0.05)
            yield
        finally:
            nginx.kill()


def test_login_buttons_and_outage_behind_a_tls_proxy(cluster, tmp_path):
    port = free_port()
    cluster.open(SHOP, control=True, hosts=[f"localhost:{port}"])
    page = cluster.open_tab(ignore_https_errors=True)

    with run_tls_proxy(tmp_path, port, urlsplit(cluster.shop.url).port):
        page.goto(f"https://localhost:{port}/cluster/")
        page.fill("#token", TOKEN)
        page.keyboard.press("Enter")
        page.click("#refresh")
        expect(page.locator("#action-result")).to_contain_text("Refreshed")
        [cookie] = page.context.cookies(page.url)
        assert (cookie["secure"], cookie["httpOnly"], cookie["path"]) == (True, True, "/cluster")

        cluster.shop.process.kill()
        cluster.shop.process.wait()
        page.click("#refresh")
        expect(page.locator("#action-result")).to_contain_text(f"No response from {SHOP}")
        banner = page.locator("#stale-banner")
        expect(banner).to_contain_text(re.compile(rf"^No response from {SHOP} for \d+ s\. This"))
        expect(page.locator("body")).not_to_contain_text("nginx")
