"""Tests of `Node.drain_on_signal` with real programs and real signals."""

import signal

import pytest
import trio

from barnacle_trio import PeerUnreachable
from barnacle_trio._base.stop_signals import REPEATED_SIGNAL_SECONDS
from tests.support.cli_lab import run_python
from tests.support.platforms import needs_posix
from tests.support.process import WAIT_TIMEOUT, until

pytestmark = [pytest.mark.real_time, needs_posix("they send SIGTERM, or fork")]

PROGRAM = """
import asyncio, multiprocessing, time, trio, warnings
from barnacle_trio.testing import open_memory_nodes

warnings.filterwarnings("ignore", "This process .* is multi-threaded")

async def main():
    async with open_memory_nodes("a@127.0.0.1") as (node,), node.drain_on_signal():
        {block}

{run}
"""
RUN = {"trio": "trio.run(main)", "asyncio": "asyncio.run(main())"}


def run_block(loop, *statements):
    return run_python("-c", PROGRAM.format(block="; ".join(statements), run=RUN[loop]))


@pytest.mark.parametrize("loop", RUN)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=lambda number: number.name)
async def test_further_signals_stop_a_blocked_event_loop(loop, number):
    async with run_block(loop, "print('blocked', flush=True)", "time.sleep(600)") as program:
        await program.line("blocked")
        with trio.fail_after(WAIT_TIMEOUT):
            while program.process.poll() is None:
                program.process.send_signal(number)
                await trio.sleep(1.2 * REPEATED_SIGNAL_SECONDS)

        assert (await program.end(None)).code != 0


@pytest.mark.parametrize("loop", RUN)
async def test_forked_child_can_be_terminated(loop):
    async with run_block(
        loop,
        "child = multiprocessing.get_context('fork').Process(target=time.sleep, args=[20])",
        "child.start()",
        "child.terminate()",
        "child.join()",
        "print(child.exitcode)",
    ) as program:
        result = await program.end(None)

    assert (result.code, result.out) == (0, f"{-signal.SIGTERM}\n"), result


async def test_cleanup_cannot_send_to_a_busy_beam_node_after_the_goodbye(node, beam):
    await node.connect(beam.name)
    connection = node._runtime.peers.get(beam.name)
    beam.freeze()
    try:
        async with node.drain_on_signal():
            try:
                signal.raise_signal(signal.SIGTERM)
                await trio.sleep_forever()
            finally:
                with trio.CancelScope(shield=True):
                    await until(lambda: connection.sent_goodbye)
                    with pytest.raises(PeerUnreachable, match="cannot be delivered"):
                        await node.send(("box", beam.name), "last result")
    finally:
        beam.thaw()
