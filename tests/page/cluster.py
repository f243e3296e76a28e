"""A cluster whose page is open in a browser. Import this only if playwright is installed."""

import subprocess
from pathlib import Path
from types import SimpleNamespace

from playwright.sync_api import expect

from tests.support.cli_lab import command, environ
from tests.support.page_lab import COOKIE, run_nodes
from tests.support.ports import free_port

TOKEN = "a token that is long enough for a page"
TIMEOUT_MS = 30_000.0  # generous, for a busy machine
CONTRAST_SCRIPT = (Path(__file__).parents[1] / "support" / "page_contrast.js").read_text()
SHOP, CART, MAIL = "shop@127.0.3.7", "cart@127.0.3.8", "mail@127.0.3.9"
BOLD, ITALIC = "<b>x</b>@127.0.3.66", "<i>y</i>@127.0.3.67"

expect.set_options(timeout=TIMEOUT_MS)


class Cluster:
    """Nodes that share one port. The first node serves the page."""

    def __init__(self, browser, stack):
        self._browser = browser
        self._stack = stack
        self.port = free_port()
        self._names = []
        self._token = None  # with which new tabs are logged in
        self.shop = None

    def open(self, *names, barnacle_options=None, **page):
        """Start the first node and open its page. The other nodes are only listed by discovery."""
        self._names = names
        if page.get("control"):
            page["token"] = self._token = TOKEN
        self.shop = self.run(names[0], page=page, **(barnacle_options or {}))
        return self.open_tab()

    def run(self, *names, **options):
        options = {"everybody": self._names, "poll_interval": 1.0, **options}
        return self._stack.enter_context(run_nodes(*names, port=self.port, **options))

    def barnacle(self, *arguments):
        """Run the command, and return its exit code and its output."""
        with self._start_command(*arguments) as process:
            output, _ = process.communicate()
        return process.returncode, output

    def start_barnacle(self, *arguments):
        """Start the command in the background. It is killed when the test ends."""
        process = self._stack.enter_context(self._start_command(*arguments))
        self._stack.callback(process.kill)
        return process

    def open_page_command(self, name):
        """Serve a node's page with ``barnacle page --control``, and open it."""
        process = self.start_barnacle("page", name, "--control", "--port", "0")
        self._token = TOKEN
        self.shop.url = f"{process.stdout.readline().strip()}/"
        return self.open_tab()

    def open_worker(self, *arguments):
        """Run ``barnacle serve --page``, and open that page."""
        address = f"127.0.0.1:{free_port()}"
        process = self.start_barnacle("serve", *arguments, "--page", address)
        assert any("the page is at" in line for line in process.stdout)
        self._token = TOKEN
        self.shop = SimpleNamespace(url=f"http://{address}/")
        return self.open_tab()

    def _start_command(self, *arguments):
        env = environ(BARNACLE_COOKIE=COOKIE, BARNACLE_PAGE_TOKEN=TOKEN)
        line = command(*arguments, "--fixed-port", str(self.port))
        return subprocess.Popen(line, env=env, stdout=subprocess.PIPE, text=True)

    def open_tab(
        self, *, width=1600, height=1000, theme="light", before_load=lambda page: None, **options
    ):
        """Open the page in a new tab. ``before_load`` is called with the tab first."""
        size = {"width": width, "height": height}
        context = self._browser.new_context(viewport=size, color_scheme=theme, **options)
        self._stack.callback(context.close)
        if self._token is not None:
            context.request.post(
                f"{self.shop.url}login", form={"token": TOKEN}, headers={"origin": self.shop.url}
            )
        page = context.new_page()
        page.set_default_timeout(TIMEOUT_MS)
        before_load(page)
        page.goto(self.shop.url)
        return page


def row(page, name):
    return page.locator("#rows tr", has_text=name)
