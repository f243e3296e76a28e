"""The remedies in docs/guides/global.md give one owner."""

import asyncio
import re
import threading
from contextlib import AsyncExitStack, suppress
from functools import partial

import pytest
import trio

from barnacle_trio import Atom, DiscoveryError, GlobalName, ProcessDown, aio, open_barnacle
from barnacle_trio.testing import MemoryNetwork, ScriptedStrategy
from tests.support.pages import PAGES, block_with, blocks

pytestmark = pytest.mark.real_time

OLD, NEW = "old@host", "new@host"


def expression(start, **names):
    """Return the value of the guide's `await ...` expression that begins with ``start``."""
    [code] = re.findall(rf"`await ({re.escape(start)}.*?)`", PAGES["docs/guides/global.md"])
    return eval(code, {"aio": aio, "trio": trio, **names})  # noqa: S307 - our own manual


async def own(node, kind, job, **options):
    if kind == "singleton":
        await node.run_singleton("reports", job, **options)
    else:
        with suppress(trio.ClosedResourceError):
            async with node.lock("reports"):
                await job()


@pytest.mark.parametrize("kind", ["lock", "singleton"])
@pytest.mark.parametrize("first_round", [[OLD], [], DiscoveryError("down")], ids=repr)
async def test_single_replica_is_replaced(autojump_clock, network, nursery, kind, first_round):
    async def job(name):
        events.append(f"{name} starts")
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(2)
            events.append(f"{name} ends")

    events = []
    async with (
        network.open_node(OLD, member=True) as old,
        network.open_node(NEW, member=True) as new,
    ):
        nursery.start_soon(own, old, kind, partial(job, "old"))
        await trio.sleep(1)
        async with open_barnacle(ScriptedStrategy(first_round, [OLD]), new):
            nursery.start_soon(own, new, kind, partial(job, "new"))
            await old.drain()
            await trio.sleep(15)
            assert events == ["old starts", "old ends", "new starts"]


async def test_example_keeps_its_name_after_a_bad_request(autojump_clock, network, nursery):
    [block] = [block for block in blocks("python") if 'Atom("shouter")' in block.text]
    example = {}
    exec(block.code(), example)  # noqa: S102 - our own manual
    example.update(open_node=network.open_node, local_epmd=lambda: ScriptedStrategy([NEW]))
    shouter = GlobalName(Atom("shouter"))

    async with network.open_node(NEW, cookie="my_cookie", member=True) as caller:
        nursery.start_soon(example["main"])
        await trio.sleep(5)
        with pytest.raises(ProcessDown, match="AttributeError"):
            await caller.call(shouter, 1)
        await trio.sleep(5)
        assert await caller.call(shouter, "hello") == b"HELLO"


@pytest.mark.slow
async def test_example_singleton_outlasts_an_outage(autojump_clock, network, caplog):
    async def send_reports():
        if trio.current_time() < outage_end:
            raise OSError("the database is down")
        sent.set()

    outage_end = trio.current_time() + 60
    sent = trio.Event()
    example = {}
    exec(block_with("python", "most jobs run forever").code(), example)  # noqa: S102 - our manual
    example.update(open_node=network.open_node, send_reports=send_reports)

    await example["main"]()
    assert sent.is_set()
    assert "the database is down" in caplog.text


async def test_at_least_covers_a_failed_first_round(autojump_clock, network, nursery):
    async def job():
        jobs.append(trio.current_time())
        await trio.sleep_forever()

    jobs = []
    async with AsyncExitStack() as stack:
        for name in OLD, NEW:
            node = await stack.enter_async_context(network.open_node(name, member=True))
            strategy = ScriptedStrategy(DiscoveryError("down"), [OLD, NEW])
            await stack.enter_async_context(open_barnacle(strategy, node))
            nursery.start_soon(partial(own, node, "singleton", job, at_least=2))
        await trio.sleep(30)
        assert len(jobs) == 1


@pytest.mark.parametrize("kind", ["lock", "singleton"])
def test_next_owner_waits_for_the_thread(kind):
    events = []
    has_started = threading.Event()
    is_replaced = threading.Event()

    def work():
        has_started.set()
        is_replaced.wait(1)
        events.append("old ends")

    async def old_job():
        while True:
            await expression("aio.run", work=work)

    async def new_job():
        events.append("new starts")
        is_replaced.set()

    async def main():
        network = MemoryNetwork()
        wrap = aio.in_asyncio if kind == "singleton" else lambda job: job
        async with (
            network.open_node(OLD, member=True) as old,
            network.open_node(NEW, member=True) as new,
            asyncio.TaskGroup() as tasks,
        ):
            await new.connect(OLD)
            tasks.create_task(own(old, kind, wrap(old_job)))
            await asyncio.to_thread(has_started.wait)
            tasks.create_task(own(new, kind, wrap(new_job)))
            await old.drain()

    asyncio.run(main())
    assert events[-2:] == ["old ends", "new starts"]
