"""Ctrl-C at random moments, for busy workers and callers in real processes."""

import re
import signal
import sys
from collections import Counter
from contextlib import suppress
from itertools import cycle, islice

import trio

from barnacle_trio import BarnacleError, open_node
from tests.lab.scenarios import Trial
from tests.support import busy_program
from tests.support.beam import COOKIE, unique
from tests.support.process import WAIT_TIMEOUT, run_program

PROGRAMS = (
    "worker,trio",
    "worker,asyncio",
    "caller,trio",
    "caller,asyncio",
    "caller,blocking",
)
MAX_BUSY_SECONDS = 0.3
RARE_OUTPUT = "rare output"
RETURNING_OUTPUT = "rare output that returned"
PROBLEMS = ("hangs", "internal errors of Trio", RETURNING_OUTPUT, "other errors or output")

TRACEBACK = r"Traceback \(most recent call last\):\n(?:  .*\n)+"
# The interrupt arrived between the creation of a coroutine and its `await`.
NEVER_AWAITED = re.compile(
    r"^.*: RuntimeWarning: coroutine '.*' was never awaited\n"
    r"(?:  .*\n)?"
    r"RuntimeWarning: Enable tracemalloc .*\n",
    re.MULTILINE,
)
# The interrupt arrived in Trio's `firstiter` hook, so Trio did not close that generator in time.
ABANDONED_GENERATOR = re.compile(
    r"^Exception ignored .*<async_generator object .*\n"
    rf"{TRACEBACK}"
    r"trio\.RunFinishedError: .*\n",
    re.MULTILINE,
)
# The worker of a nested call stopped before the function that was waiting for the call.
FAILED_NESTED_CALL = re.compile(
    r"^\[remote:nests\] a call failed\n"
    rf"{TRACEBACK}"
    r"barnacle_trio\.ProcessDown: the worker at \S+ is down: shutdown\n",
    re.MULTILINE,
)


async def interrupts(seed=0, *, count=300, only=""):
    """Send SIGINT to busy workers and callers; ``only=worker,trio`` selects one kind."""
    trial = Trial("interrupts", seed)
    problems = Counter()
    for program in islice(cycle([only] if only else PROGRAMS), count):
        delay = trial.rng.uniform(0, MAX_BUSY_SECONDS)
        role, loop = program.split(",")
        problem, output = await interrupt(role, loop, delay)
        if problem == RARE_OUTPUT:
            # A bug, such as a forgotten `await`, can print the same, but it does so every time.
            trial.history += f"--- {program} after {delay:.3f} s: {problem}\n{output}\n"
            problem, output = await interrupt(role, loop, delay)
            if problem == RARE_OUTPUT:
                problem = RETURNING_OUTPUT

        if problem is not None:
            problems[problem] += 1
            trial.history += f"--- {program} after {delay:.3f} s: {problem}\n{output}\n"

    for problem in PROBLEMS:
        trial.record(problem, problems[problem], 0)
    return trial


async def interrupt(role, loop, delay):
    """Run one program beside a node in the other role. Return its problem, if any, and output."""
    async with open_node(unique("peer"), cookie=COOKIE) as peer, trio.open_nursery() as nursery:
        if role == "caller":
            await nursery.start(peer.serve, *busy_program.SERVED)

        arguments = ("-m", busy_program.__name__, role, loop, unique(role), peer.name)
        command = (sys.executable, "-X", "faulthandler", *arguments)
        async with run_program(*command, BARNACLE_COOKIE=COOKIE) as program:
            await program.line("ready")
            if role == "worker":
                for function in busy_program.USED:  # The first calls have to find the worker.
                    await busy_program.use(peer, function)
                for function in busy_program.USED:
                    nursery.start_soon(use_until_lost, peer, function)
            await trio.sleep(delay)
            outcome = await end(program, loop)
        nursery.cancel_scope.cancel()
    return outcome


async def use_until_lost(node, function):
    with suppress(BarnacleError):
        await busy_program.keep_using(node, function)


async def end(program, loop):
    try:
        result = await program.end(signal.SIGINT, WAIT_TIMEOUT)
    except trio.TooSlowError:
        return "hangs", (await program.end(signal.SIGABRT)).err  # It prints its stacks.

    if "TrioInternalError" in result.err:
        return "internal errors of Trio", result.err

    if without_rare_output(result.err, loop) or result.out.split() != ["ready", "interrupted"]:
        return "other errors or output", result.out + result.err
    if result.err:
        return RARE_OUTPUT, result.err
    return None, ""


def without_rare_output(errors, loop):
    """Remove the output that a correct program prints after an interrupt at an unlucky moment."""
    if loop == "trio":
        # Only Trio raises the interrupt at any instruction of a task, and it does so once.
        errors = NEVER_AWAITED.sub("", errors, count=1)
        errors = ABANDONED_GENERATOR.sub("", errors, count=1)
    return FAILED_NESTED_CALL.sub("", errors)
