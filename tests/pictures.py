"""Create the screenshots in `docs/pictures` from a live cluster: ``python -m tests.pictures``.

It takes five minutes.
"""

import signal
import sys
import time
from base64 import b64decode
from contextlib import ExitStack
from pathlib import Path

from tests.support.page_lab import open_browser, run_nodes
from tests.support.ports import free_port

FOLDER = Path(__file__).parents[1] / "docs" / "pictures"

SHOP = "shop@127.0.3.7"
BILLING = "billing@127.0.3.12"
MAIL = "mail@127.0.4.9"
SEARCH = "search@127.0.4.22"
WEB = "web-7@127.0.3.47"
STEADY = (
    "cart@127.0.3.8",
    "catalogue@127.0.3.14",
    "orders@127.0.3.10",
    "prices@127.0.3.30",
    "stock@127.0.3.11",
)
CLUSTER = (SHOP, BILLING, MAIL, SEARCH, WEB, *STEADY)
# More callers than the workers of `embed` can serve.
CALLS = [("embed", "text", 30)] * 50 + [("quote", "fig", 30)]


def run_cluster(stack):
    """Run a cluster through several failures, and return the node whose page is shown."""
    port = free_port()

    def run(*names, **overrides):
        settings = {"everybody": CLUSTER, "all_discover": True, "chats": True, **overrides}
        return stack.enter_context(run_nodes(*names, port=port, **settings))

    run(*STEADY[:2], serves=["embed", "tokens"])
    run(*STEADY[2:], serves=["quote"])
    billing = run(BILLING)
    mail = run(MAIL)
    rest = run(SEARCH, WEB)
    shop = run(SHOP, page={}, chats=False, calls=CALLS)
    time.sleep(60)
    mail.process.kill()
    time.sleep(12)
    mail = run(MAIL)
    time.sleep(40)
    shop.command(f"forget {WEB}")
    rest.command(f"drain {WEB}")
    time.sleep(30)
    billing.process.kill()
    run(BILLING, cookie="another-cookie-by-mistake")
    time.sleep(40)
    mail.process.send_signal(signal.SIGSTOP)
    time.sleep(50)
    shop.command(f"forget {SEARCH}")
    time.sleep(8)
    return shop


def take_screenshot(browser, url, name, width, height, scheme):
    """Save a screenshot of the top of the page, and return its path."""
    context = browser.new_context(viewport={"width": width, "height": height}, color_scheme=scheme)
    page = context.new_page()
    page.goto(url)
    page.wait_for_selector("#rows tr")
    page.wait_for_selector("#function-rows tr")
    page.wait_for_timeout(2500)  # Message rates need two samples.
    settings = {"format": "webp", "quality": 80}  # A fifth of the size of a PNG.
    picture = context.new_cdp_session(page).send("Page.captureScreenshot", settings)
    path = FOLDER / f"{name}-{scheme}.webp"
    path.write_bytes(b64decode(picture["data"]))
    context.close()
    return path


def main(write):
    """Create all screenshots."""
    FOLDER.mkdir(exist_ok=True)
    with ExitStack() as stack:
        shop = run_cluster(stack)
        browser = stack.enter_context(open_browser())
        for name, width, height in (("page", 1280, 1100), ("page-phone", 400, 800)):
            for scheme in ("light", "dark"):
                path = take_screenshot(browser, shop.url, name, width, height, scheme)
                write(f"{path.name}: {path.stat().st_size // 1024} KiB\n")


if __name__ == "__main__":
    main(sys.stdout.write)
