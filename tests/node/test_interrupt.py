"""Ctrl-C in a program that has a node."""

import sys
from contextlib import _AsyncGeneratorContextManager

import pytest
import trio

from barnacle_trio import PeerDown, open_node
from barnacle_trio.testing import open_memory_nodes
from tests.lab.interrupts import PROGRAMS, interrupts
from tests.support import busy_program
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


@pytest.mark.parametrize(
    ("owner", "method"),
    [(trio.Event, "wait"), (_AsyncGeneratorContextManager, "__aexit__")],
    ids=["the wait for an event", "the exit of a block"],
)
async def test_calls_protect_the_steps_that_an_interrupt_would_corrupt(owner, method, monkeypatch):
    """Trio's state is corrupt if these end halfway, and they do not protect themselves."""
    original = getattr(owner, method)
    unprotected = set()

    def record(*arguments):
        if not trio.lowlevel.currently_ki_protected():
            unprotected.add(sys._getframe(1).f_code.co_qualname)
        return original(*arguments)

    async with (
        open_memory_nodes("caller@memory", "worker@memory") as (caller, worker),
        trio.open_nursery() as nursery,
    ):
        await caller.connect(worker.name)
        await nursery.start(worker.serve, *busy_program.SERVED)
        with monkeypatch.context() as patch:
            patch.setattr(owner, method, record)
            for function in busy_program.USED:
                await busy_program.use(caller, function)
        nursery.cancel_scope.cancel()
    assert not unprotected
