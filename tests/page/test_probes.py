"""`/ready` and `/live`."""

import asyncio
import threading
from functools import partial

import anyio
import pytest
import trio

from barnacle_trio import ConfigurationError, aio, remote
from barnacle_trio._base.phase import Phase
from barnacle_trio._node.node import runtime_of
from barnacle_trio.page import serve_page
from barnacle_trio.page._probes import Probes
from barnacle_trio.testing import open_memory_nodes
from tests.aio.loops import in_loop
from tests.support.page_client import ask, open_page

TOKEN = "a token that is long enough for a page"
NAME = "shop@memory"


async def probe(port):
    """Return the statuses of /ready and /live, as a client without the token gets them."""
    headers = {"host": "pod.example.org"}
    return [(await ask(port, path, headers=headers)).status for path in ("/ready", "/live")]


async def test_probes_follow_the_life_of_the_node():
    async with trio.open_nursery() as nursery:
        async with open_memory_nodes(NAME) as (node,):
            port = await nursery.start(partial(serve_page, node, port=0, token=TOKEN))
            assert await probe(port) == [200, 200]
            runtime_of(node).phase.cordon(0)
            assert await probe(port) == [503, 200]
            runtime_of(node).phase.uncordon()
            assert await probe(port) == [200, 200]

            started = trio.Event()
            probed = trio.Event()

            @remote(name="slow")
            async def slow() -> None:
                started.set()
                await probed.wait()

            await nursery.start(node.serve, slow)
            async with trio.open_nursery() as draining:
                draining.start_soon(node.run, slow)
                await started.wait()
                draining.start_soon(node.drain, 60)
                assert await probe(port) == [503, 200]
                probed.set()
        assert await probe(port) == [503, 503]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("kind", ["plain", "async", "lambda"])
async def test_ready_of_the_program(kind):
    is_ready = False
    threads = set()

    def check():
        threads.add(threading.current_thread())
        return is_ready

    async def check_async():
        return check()

    ready = {"plain": check, "async": check_async, "lambda": lambda: check_async()}[kind]
    async with open_memory_nodes(NAME) as (node,), open_page(node, ready=ready) as port:
        assert await probe(port) == [503, 200]
        is_ready = True
        assert await probe(port) == [200, 200]
        runtime_of(node).phase.cordon(0)
        assert await probe(port) == [503, 200]
    assert (threading.current_thread() in threads) == (kind != "plain")


async def fail():
    raise OSError("the database is down")


async def return_nothing():
    pass


@pytest.mark.parametrize(
    ("ready", "logged"),
    [(fail, "database is down"), (return_nothing, "return True"), (trio.sleep_forever, "over 5 s")],
)
async def test_broken_check_is_logged_once(ready, logged, caplog, autojump_clock):
    probes = Probes(Phase(), ready)
    assert not await probes.is_ready()
    assert not await probes.is_ready()
    assert logged in caplog.text
    assert [record.levelname for record in caplog.records].count("WARNING") == 1


async def test_concurrent_probes_share_one_check(autojump_clock):
    starts = []

    async def ready():
        starts.append(trio.current_time())
        await trio.sleep(1)
        return True

    async def expect_ready():
        assert await probes.is_ready()

    probes = Probes(Phase(), ready)
    async with trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(expect_ready)
    assert len(starts) == 1


async def test_ready_must_be_a_function():
    async with open_memory_nodes(NAME) as (node,):
        with pytest.raises(ConfigurationError, match=r"ready must be a function.* got True"):
            await serve_page(node, port=0, ready=True)


@in_loop
async def test_ready_on_asyncio():
    async def ready():
        await asyncio.sleep(0)
        return True

    async with open_memory_nodes(NAME) as (node,), anyio.create_task_group() as tasks:
        serve = partial(aio.run, serve_page, node, port=0, ready=aio.in_asyncio(ready))
        port = await tasks.start(serve)
        assert await aio.run(probe, port) == [200, 200]
        tasks.cancel_scope.cancel()
