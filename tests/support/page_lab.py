"""Runs clusters that serve a live page, and an installed Chromium that opens it.

The helpers are synchronous, to match Playwright's synchronous API. The nodes run in subprocesses,
which execute this module as their program.
"""

import json
import logging
import random
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Literal

import trio

from barnacle_trio import (
    Atom,
    BarnacleError,
    ChildSpec,
    DiscoveryError,
    FixedPort,
    Shards,
    merge,
    open_barnacle,
    open_node,
    remote,
    supervise,
)
from barnacle_trio._calls.shards import failures as _failures
from barnacle_trio._core.supervision import crashes as _crashes
from barnacle_trio.page import serve_page
from tests.support.few_shards import few_shards
from tests.support.programs import require_program

COOKIE = "a-cookie-for-the-page"


class NodeProcess:
    """A process with one or more nodes, created by `run_nodes`. ``url`` is its live page."""

    def __init__(self, process):
        self.process = process
        self.url = f"http://127.0.0.1:{int(self._read_line())}/"

    def command(self, line):
        """Send a command to `run_commands`, and wait until it has finished."""
        self.process.stdin.write(f"{line}\n")
        self.process.stdin.flush()
        self._read_line()

    def _read_line(self):
        line = self.process.stdout.readline()
        assert line, "the program has ended"
        return line


@contextmanager
def run_nodes(*nodes, **options):
    spec = json.dumps({"names": nodes, **options})
    program = [sys.executable, "-m", "tests.support.page_lab", spec]
    with subprocess.Popen(program, stdin=-1, stdout=-1, text=True) as process:
        try:
            yield NodeProcess(process)
        finally:
            process.kill()


@contextmanager
def open_browser():
    """Start this machine's Chromium in headless mode."""
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=require_program("chromium"))
        try:
            yield browser
        finally:
            browser.close()


MAX_MESSAGE_RATE = 300  # messages a second


class Registry:
    def __init__(self, names, error=None):
        self.names = names
        self.error = error

    async def __call__(self, _local):
        await trio.lowlevel.checkpoint()
        if self.error == "timeout":
            raise DiscoveryError("") from TimeoutError()
        if self.error == "bug":
            raise KeyError("nodes")
        return self.names

    def __repr__(self):
        return "registry()"


async def send_traffic(node):
    """Send messages to all connected peers, at a rate that is derived from each peer's name."""
    while True:
        await trio.sleep(0.5)
        for peer in node.nodes.value:
            for _ in range(random.Random(peer).randrange(MAX_MESSAGE_RATE) // 2):
                try:
                    await node.send((Atom("nobody"), peer), b"hello")
                except BarnacleError:
                    break


@remote(max_concurrent=2)
async def embed(text: str) -> list[float]:
    await trio.sleep(random.uniform(0.3, 0.6))
    return [0.0]


@remote
async def quote(item: str, *, count: int = 1) -> float:
    await trio.sleep(random.expovariate(200))
    return count / random.randrange(200)


@remote
async def tokens(prompt: str) -> AsyncIterator[str]:
    yield prompt


@remote(name="<b>x</b>")
async def markup(text: Literal["<i>y</i>"]) -> None:
    with trio.CancelScope(shield=True):
        await trio.sleep(3600)


@remote(name="<b>x</b>")
async def other_markup(text: str, count: int) -> None:
    pass


@remote
async def send_mail(address: str) -> None:
    raise OSError("the mail server is down")


released = trio.Event()


@remote
async def export(name: str) -> None:
    await released.wait()


FUNCTIONS = {f.__name__: f for f in (embed, quote, tokens, markup, other_markup, send_mail, export)}
FEEDS = Shards("feeds", str)


async def poll_feed(key):
    if key.startswith("<"):
        raise ConnectionRefusedError
    await trio.sleep_forever()


@asynccontextmanager
async def fail_to_save(_key):
    yield
    raise OSError("the disk is full")


async def keep_calling(node, function, argument, timeout, interval=0.02):
    while True:
        with suppress(BarnacleError, TimeoutError):
            await node.run(FUNCTIONS[function].options(timeout=timeout), argument)
        await trio.sleep(interval)


async def crash(*, task_status):
    task_status.started()
    await trio.lowlevel.checkpoint()
    raise ConnectionRefusedError


async def run_commands(nodes, everybody):
    """Run the commands that arrive on standard input.

    - ``drain NAME``: drain a node of this process.
    - ``cordon NAME``, ``uncordon NAME``: take such a node out of service, or put it back.
    - ``release``: let the calls of `export` end.
    - ``forget NAME``: remove a name from discovery.
    - ``disconnect NAME PEER``: wait until a node is connected to a peer, then disconnect it.
    """
    read = partial(trio.to_thread.run_sync, sys.stdin.readline, abandon_on_cancel=True)
    while words := (await read()).split():
        match words:
            case ["drain", name]:
                await nodes[name].drain(0)
            case ["cordon", name]:
                await nodes[name].cordon(grace=1)
            case ["uncordon", name]:
                await nodes[name].uncordon()
            case ["release"]:
                released.set()
            case ["forget", name]:
                everybody.remove(name)
            case ["disconnect", name, peer]:
                await nodes[name].nodes.wait_value(lambda connected, peer=peer: peer in connected)
                await nodes[name].disconnect(peer)
        print("done", flush=True)


async def main(
    names,
    port,
    everybody=(),
    cookie=COOKIE,
    page=None,
    all_discover=False,
    failure_timeout=10.0,
    chats=False,
    serves=(),
    calls=(),
    member=False,
    singletons=(),
    merge_error=None,
    crashing_tasks=(),
    feeds=None,
    unsaved_feeds=None,
    allow_cordon=False,
    page_port=0,
    **options,
):
    """Print the port of the page (0 if there is none), and run nodes until standard input ends.

    All nodes listen on the same port, each at its own address. Discovery returns ``everybody``.
    ``page`` holds the arguments for the first node's page, and ``options`` those for the barnacles.
    Each node ``serves`` some `FUNCTIONS`, and has a task for each item of ``calls``, which holds
    the arguments of `keep_calling`. ``merge_error`` adds a source that fails: "timeout" or "bug".
    Each node also runs ``singletons``, which are pairs of a name and ``at_least``.
    ``crashing_tasks`` are the names of supervised children that always crash. ``feeds`` are the
    keys of sharded tasks, of which those that start with ``<`` crash. ``unsaved_feeds`` are keys
    whose exits fail.
    """
    strategy = Registry(everybody)
    if merge_error is not None:
        strategy = merge(strategy, Registry((), merge_error))

    settings = {"cookie": cookie, "epmd": FixedPort(port), "failure_timeout": failure_timeout}
    settings |= {"member": member, "allow_cordon": allow_cordon}
    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        nodes = {}
        for name in names:
            node = await stack.enter_async_context(open_node(name, **settings))
            nodes[name] = node
            if len(nodes) == 1 or all_discover:
                await stack.enter_async_context(open_barnacle(strategy, node, **options))
            if chats:
                nursery.start_soon(send_traffic, node)
            if serves:
                await nursery.start(node.serve, *(FUNCTIONS[function] for function in serves))
            for arguments in calls:
                nursery.start_soon(keep_calling, node, *arguments)
            for singleton, at_least in singletons:
                run = partial(node.run_singleton, singleton, trio.sleep_forever, at_least=at_least)
                nursery.start_soon(run)
            if feeds is not None:
                await nursery.start(node.run_sharded, FEEDS, poll_feed, feeds)
            if unsaved_feeds is not None:
                await nursery.start(node.serve, FEEDS.implement(fail_to_save, keys=unsaved_feeds))
        for task in crashing_tasks:
            await nursery.start(supervise, ChildSpec(task, crash))
        if page is not None:
            serve = partial(serve_page, nodes[names[0]], port=page_port, **page)
            page_port = await nursery.start(serve)
        print(page_port, flush=True)
        await run_commands(nodes, everybody)
        nursery.cancel_scope.cancel("the standard input ended")


if __name__ == "__main__":
    # The tests cause failures on purpose, so do not log them.
    logging.getLogger("barnacle_trio").setLevel(logging.CRITICAL)
    _crashes.MIN_ALARM_SECONDS = 0
    _failures.MIN_ALARM_SECONDS = 0
    with few_shards():
        trio.run(partial(main, **json.loads(sys.argv[1])))
