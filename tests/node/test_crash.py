"""What peers report when an exception ends the block of `open_node`."""

import asyncio
from contextlib import suppress

import pytest
import trio

from barnacle_trio import aio, epmd, open_barnacle
from barnacle_trio.testing import MemoryNetwork
from tests.node.test_peer_events import record, summarize
from tests.support.beam import unique
from tests.support.cli_lab import environ, output, run_python
from tests.support.process import until

A, B = "a@host", "b@host"

PROGRAM = """
import asyncio, sys, trio, barnacle_trio
from barnacle_trio import aio

async def main(library, in_thread):
    async with library.open_node(sys.argv[2]) as node:
        await node.connect(sys.argv[3])
        print("connected", flush=True)
        raise KeyError(await in_thread(input))

if sys.argv[1] == "trio":
    trio.run(main, barnacle_trio, trio.to_thread.run_sync)
else:
    asyncio.run(main(aio, asyncio.to_thread))
"""


async def down_reason(network, error, *, wanted=True, before_error=None, **options):
    """Return the reason that a peer reports, and check that it has received the last messages."""
    async with (
        network.open_node(A) as a,
        open_barnacle(epmd([B] if wanted else []), a),
        a.open_mailbox("box") as mailbox,
    ):
        changes = record(a)
        with suppress(type(error)):
            async with network.open_node(B, **options) as b:
                await b.connect(A)
                await trio.sleep(1)
                for number in range(100):
                    b.send_nowait(("box", A), number)
                if before_error is not None:
                    await before_error(b)
                raise error

        await trio.sleep(1)
        assert len(mailbox) == 100
        _up, reason = summarize(changes)
        return reason


@pytest.mark.parametrize("error", [KeyError(), ExceptionGroup("", [KeyError()])], ids=repr)
@pytest.mark.parametrize("options", [{}, {"hidden": True}, {"member": True}], ids=str)
async def test_exception_is_a_loss(autojump_clock, network, error, options):
    assert await down_reason(network, error, **options) == "lost"


@pytest.mark.parametrize("error", [SystemExit(1), KeyboardInterrupt()], ids=repr)
async def test_exit_is_not_a_loss(autojump_clock, network, error):
    assert await down_reason(network, error) == "left"


async def test_exception_during_a_drain_is_not_a_loss(autojump_clock, network, nursery):
    async def hold_lock(node, task_status):
        with suppress(trio.ClosedResourceError):
            async with node.lock("slow"):
                task_status.started()
                with trio.CancelScope(shield=True):
                    await trio.sleep(60)

    async def start_drain(node):
        await nursery.start(hold_lock, node)
        nursery.start_soon(node.drain, 60)
        await trio.sleep(1)

    assert await down_reason(network, KeyError(), before_error=start_drain) == "left"


async def test_failed_script_is_not_a_loss(autojump_clock, network):
    assert await down_reason(network, KeyError(), wanted=False) == "left"


@pytest.mark.parametrize(
    ("error", "reason"), [(KeyError, "lost"), (asyncio.CancelledError, "left")]
)
def test_asyncio_cancellation_differs_from_a_crash(error, reason):
    async def main():
        network = MemoryNetwork()
        async with network.open_node(A) as a, aio.open_barnacle(epmd([B]), a) as barnacle:
            with suppress(error):
                async with network.open_node(B) as b:
                    await b.connect(A)
                    await barnacle.refresh()
                    raise error
            await a.nodes.wait_value(frozenset())
            return a.status().peers[B].reason

    assert asyncio.run(main()) == reason


@pytest.mark.slow
@pytest.mark.parametrize("loop", ["trio", "asyncio"])
@pytest.mark.parametrize("cause", ["exception", "kill"])
async def test_crash_loop_shows_in_the_status(node, loop, cause):
    name = unique("crashing")
    changes = record(node)
    async with open_barnacle(epmd([name]), node):
        for _ in range(4):
            async with run_python("-c", PROGRAM, loop, name, node.name, env=environ()) as program:
                await program.line("connected")
                await until(lambda: name in node.nodes.value)
                await (program.kill() if cause == "kill" else program.write("a bug\n"))
                await program.end(None)
            await until(lambda: name not in node.nodes.value)

        assert summarize(changes) == ["up", "lost"] * 4
        assert "It keeps restarting" in await output("status", node.name, code=3)
