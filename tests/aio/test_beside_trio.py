"""What an asyncio program notices of the Trio run behind `aio`."""

import asyncio
import sys

import pytest
import trio

from barnacle_trio import (
    Atom,
    Barnacle,
    ConfigurationError,
    Mailbox,
    Node,
    aio,
    barnacle_child,
    epmd,
    run_once,
    serve_barnacle,
    supervise,
)
from barnacle_trio.epmd import lookup, names, serve_epmd
from barnacle_trio.page import serve_page
from barnacle_trio.testing import check_strategy, check_transport, open_memory_nodes
from tests.aio.loops import in_loop
from tests.support.cli_lab import environ
from tests.support.memory_pairs import A, B
from tests.support.process import run_program

TRIO_CALLS = {
    "serve_barnacle": lambda node: serve_barnacle(epmd([]), node),
    "run_once": lambda node: run_once(epmd([]), node),
    "supervise": lambda node: supervise(barnacle_child(epmd([]), node)),
    "serve_page": lambda node: serve_page(node, port=0),
    "names": lambda _node: names("127.0.0.1"),
    "lookup": lambda _node: lookup("a", "127.0.0.1"),
    "serve_epmd": lambda _node: serve_epmd(port=0),
    "check_strategy": lambda _node: check_strategy(epmd([]), A),
    "check_transport": lambda node: check_transport(node, reachable=B, unreachable="c@h"),
}


@pytest.mark.parametrize("name", TRIO_CALLS)
@in_loop
async def test_trio_function_names_aio_run(name):
    async with open_memory_nodes(A) as (node,):
        with pytest.raises(RuntimeError, match=r"await aio\.run\("):
            await TRIO_CALLS[name](node)


@pytest.mark.parametrize("run", [trio.run, lambda main: asyncio.run(main())], ids=["trio", "aio"])
def test_truth_of_a_mailbox_raises(run):
    async def main():
        async with open_memory_nodes(A) as (node,), node.open_mailbox() as box:
            for length in 0, 1:
                assert len(box) == length
                with pytest.raises(TypeError, match=r"len\(mailbox\) > 0"):
                    bool(box)
                await node.send(box.pid, 1)
            assert node

    run(main)


@in_loop
async def test_proxies_pass_run_time_checks():
    async with (
        open_memory_nodes(A) as (node,),
        node.open_mailbox() as box,
        aio.open_barnacle(epmd([]), node) as barnacle,
    ):
        assert isinstance(node, Node)
        assert isinstance(box, Mailbox)
        assert isinstance(barnacle, Barnacle)
        assert not isinstance(box, Node)


@in_loop
async def test_proxy_is_not_taken_for_its_object():
    async with open_memory_nodes(A, member=True) as (node,):

        async def get_proxy():
            return node

        assert await node.run_singleton(Atom("job"), aio.in_asyncio(get_proxy)) is node
        with pytest.raises(ConfigurationError, match="must be a Node"):
            await aio.run(lambda: serve_page(node, port=0))


# Each function raises the error of the Trio run that the library starts, or returns.
STARTS = """
import asyncio, time, trio
from barnacle_trio import aio, blocking, epmd, remote

@remote
def missing() -> None: ...

def use_aio():
    async def main():
        async with aio.open_client_node(epmd([]), cookie="my_cookie") as node:
            await node.run(missing.options(timeout=0.05))
    asyncio.run(main())

def use_blocking():
    with blocking.Client(epmd([]), cookie="my_cookie") as client:
        client.run(missing.options(timeout=0.05))
"""


async def error_output(program):
    async with run_program(sys.executable, "-c", STARTS + program, env=environ()) as process:
        return (await process.end(None)).err


@pytest.mark.slow
@pytest.mark.real_time
@pytest.mark.parametrize("client", ["aio", "blocking"])
async def test_crash_of_trio_at_its_start_is_raised(client):
    # Datadog's profiler wraps this class too, which fails an assertion in Trio.
    errors = await error_output(f"""
import threading

class ProfiledLock:
    def __init__(self, create=threading.RLock): self.lock = create()
    def __getattr__(self, name): return getattr(self.lock, name)
    def __enter__(self): return self.lock.__enter__()
    def __exit__(self, *error): return self.lock.__exit__(*error)

threading.RLock = ProfiledLock
try:
    use_{client}()
except TimeoutError:
    raise SystemExit("no crash")
""")
    if errors.endswith("no crash\n"):
        pytest.skip("this version of Trio accepts a wrapped lock")
    assert "TrioInternalError" in errors.splitlines()[-1]


@pytest.mark.slow
@pytest.mark.real_time
@pytest.mark.parametrize("client", ["aio", "blocking"])
async def test_timeout_expires_while_time_is_frozen(client):
    errors = await error_output(f"""
time.perf_counter = lambda: 1000.0  # as freezegun does
try:
    use_{client}()
except TimeoutError:
    raise SystemExit("timed out")
""")
    assert errors.endswith("timed out\n")
