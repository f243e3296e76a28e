"""Ctrl-C in a program that has a node."""

import sys

import pytest

from barnacle_trio import PeerDown, open_node
from tests.lab.interrupts import PROGRAMS, interrupts
from tests.support.beam import COOKIE, unique
from tests.support.platforms import needs_posix
from tests.support.process import run_program, until

# The task that reads a connection calls ``match``, so the signal arrives in that task.
PROGRAM = """
import signal, sys, trio.testing
from barnacle_trio import open_node

async def main(name, cookie, peer, direction):
    async with open_node(name, cookie=cookie) as node, node.open_mailbox("box") as box:
        if direction == "dials":
            await node.connect(peer)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(box.receive, lambda _message: signal.raise_signal(signal.SIGINT))
            await trio.testing.wait_all_tasks_blocked()
            print("ready", flush=True)

signal.signal(signal.SIGINT, signal.default_int_handler)
trio.run(main, *sys.argv[1:])
"""


@pytest.mark.slow
@needs_posix("SIGINT")
@pytest.mark.parametrize("direction", ["dials", "accepts"])
async def test_interrupt_while_a_message_is_read_ends_with_a_goodbye(direction):
    name = unique("interrupted")
    changes = []
    async with open_node(unique("observer"), cookie=COOKIE) as node:
        node.subscribe(changes.append)
        arguments = (name, COOKIE, node.name, direction)
        async with run_program(sys.executable, "-c", PROGRAM, *arguments) as program:
            await program.line("ready")
            await node.send(("box", name), 1)
            await until(lambda: isinstance(changes[-1], PeerDown))
            result = await program.end(None)

    assert changes[-1].reason == "left"
    assert "KeyboardInterrupt" in result.err


@pytest.mark.slow
@needs_posix("SIGINT")
async def test_busy_workers_and_callers_end_cleanly():
    trial = await interrupts(count=len(PROGRAMS))
    assert not trial.missed_goals(), trial.history
