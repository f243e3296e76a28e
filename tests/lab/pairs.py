"""Short scenarios that combine the library's features pairwise, in processes on this host.

Each scenario connects a server and two callers, and triggers one event, usually during a call.
Afterwards the surviving nodes must get replies and exit in time, no process may be left, no
resource may have had two owners, and no log may show a bug. The nodes run
`tests.support.pairs_program`.
"""

import json
import math
import os
import re
import signal
import tempfile
import time
from contextlib import AsyncExitStack, suppress
from importlib.util import find_spec
from itertools import combinations, pairwise, product
from pathlib import Path
from typing import NamedTuple

import trio

from tests.lab.scenarios import Trial
from tests.support.beam import open_beam
from tests.support.cli_lab import run_python
from tests.support.epmd_lab import processes_listening_at
from tests.support.erlang import require_erlangs
from tests.support.ports import free_port
from tests.support.process import WAIT_TIMEOUT, until
from tests.support.tls_lab import Lab

RUNTIMES = ["trio", "asyncio", "eager"]
if find_spec("uvloop"):
    RUNTIMES.append("uvloop")

NODES = ["visible", "member", "hidden", "tls", "dynamic"]
MESSAGES = ["message", "group", "pubsub"]
OWNED = ["lock", "name", "singleton"]
SERVED = ["call", "expose", "job", "stream"]
FUNCTIONS = ["async", "waits", "plain", "decorated", "in_process"]
FAULTS = ["raises", "exits", "leaves_generator", "no_encoding", "too_large", "never_ends", "blocks"]
EVENTS = ["nothing", *FAULTS, "third joins", "beam joins", "caller killed", "server killed"]
EVENTS += ["server frozen", "server drained", "server terminated"]

SUSPICIOUS_LOG_LINE = re.compile(
    "^(?!.*Member.generate).*(bug in barnacle|never (retrieved|awaited)|ResourceWarning"
    "|Exception (ignored|in callback)|Task was destroyed|(Node|Barnacle)Crashed|Fatal|Segmentation)"
)
ERROR = "(Remote|Encode|Value|Connect|Timeout|TooSlow)Error|PeerUnreachable|ProcessDown"
EXPECTED_RESULTS = {"blocks": "fine", "leaves_generator": f"{ERROR}|fine"}
"""Patterns for the caller's result, for faults that need not cause an error."""


def is_possible(row):
    runtime, _node, use, function, event = row
    if use not in SERVED and (function != "async" or event in ("exits", "leaves_generator")):
        return False  # In these uses, user code calls the function and the library does not.

    if event == "never_ends" and function in ("plain", "decorated"):
        return False  # A thread cannot be cancelled.
    if event == "leaves_generator":  # Only Trio has cancel scopes that can be left open.
        return runtime == "trio" and function in ("async", "waits")

    if use in OWNED:
        return event not in ("no_encoding", "too_large")
    return event != "never_ends" or use not in MESSAGES


def choose(only=()):
    """Return all possible scenarios that contain the values in ``only``."""
    rows = filter(
        is_possible, product(RUNTIMES, NODES, [*MESSAGES, *OWNED, *SERVED], FUNCTIONS, EVENTS)
    )
    return [row for row in rows if {*only} <= {*row}]


def cover(rows, ways, rng):
    """Yield a small subset of ``rows`` that covers every combination of ``ways`` values."""
    missing = {combination for row in rows for combination in combinations(row, ways)}
    while missing:
        target = set(rng.choice(sorted(missing)))
        candidates = rng.choices([row for row in rows if target <= {*row}], k=50)
        best = max(candidates, key=lambda row: len(missing.intersection(combinations(row, ways))))
        missing.difference_update(combinations(best, ways))
        yield best


class Ownership(NamedTuple):
    begin: float
    end: float
    role: str


class Scenario:
    """One scenario. ``problems`` collects a line for every failed check."""

    def __init__(self, row, lab):
        self.row = row
        self.lab = lab
        self.problems = []
        self.members = {}
        self.drain_started_at = math.inf
        _, self.node, self.use, function, self.event = row
        self.is_served = self.event not in ("server killed", "server drained", "server terminated")
        self.timeout = 60 if function == "in_process" else 15  # Worker processes start slowly.
        self.port = free_port()
        self.env = {**os.environ, "ERL_EPMD_PORT": str(self.port)}

    async def run(self):
        async with AsyncExitStack() as self.stack:
            for role in ("server", "other", "caller"):
                await self.start(role)
            await self.expect("caller", "well", "fine", self.timeout)
            await self.trigger(*self.event.split())

            for role in self.members.keys() - {"server", self.event.removesuffix(" killed")}:
                if self.is_served or self.use in OWNED:
                    await self.expect(role, "well", "fine", self.timeout)
                else:
                    await self.expect(role, "well", ERROR, 2)

            failed = "failed" if self.is_served else "failed contend"
            for role, member in self.members.items():
                self.add_problems(role, (line for line in member.lines if line.startswith(failed)))

            for member in self.members.values():
                with suppress(trio.BrokenResourceError):  # It has already exited.
                    await member.write("end\n")

            for role, member in self.members.items():
                result = await member.end(None)
                if result.code not in (0, -signal.SIGKILL):
                    self.problems.append(f"{role} ended with {result.code}: {result.err[-300:]!r}")

                self.add_problems(role, (line for line in member.lines if line.startswith("late")))
                self.add_problems(role, filter(SUSPICIOUS_LOG_LINE.search, result.err.splitlines()))

        await until(lambda: not processes_listening_at(self.port))

    async def start(self, role):
        tls = [str(path) for path in (self.lab.tls.cert, self.lab.tls.key, self.lab.tls.ca)]
        runtime, *others, _event = self.row
        spec = json.dumps([role, "trio" if role == "other" else runtime, *others, tls])
        program = run_python("-m", "tests.support.pairs_program", spec, env=self.env)
        self.members[role] = await self.stack.enter_async_context(program)
        await self.members[role].line("ready")

    async def expect(self, role, what, pattern, seconds):
        """Have a node run a request with a timeout, and match its result against a pattern."""
        number = time.monotonic_ns()
        member = self.members[role]
        await member.write(f"{number} {what} {seconds}\n")
        line = await member.line(f"did {number} ", seconds + WAIT_TIMEOUT)
        if not re.search(pattern, actual := line.split(" ", 2)[2]):
            self.problems.append(f"{role} did {what!r} and got {actual}")

    def add_problems(self, role, lines):
        self.problems += [f"{role}: {line}" for line in dict.fromkeys(lines)]

    async def trigger(self, what, how=None):
        if what == "third":
            await self.start(what)
        elif what == "beam":
            await self.add_beam()
        elif what == "caller":
            await self.members["caller"].write("0 slow 5\n")
            await trio.sleep(0.2)
            await self.members["caller"].kill()
        elif what == "server":
            # A draining server finishes the calls that the library manages.
            pattern = f"{ERROR}|fine" if how == "killed" or self.use in MESSAGES else "fine"
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.expect, "caller", "slow", pattern, self.timeout)
                if self.use in SERVED:
                    await self.members["server"].line("began slow")
                else:
                    await trio.sleep(0.2)
                if how in ("drained", "terminated"):
                    self.drain_started_at = time.monotonic()
                await disrupt(self.members["server"], how)
        elif what != "nothing":
            seconds = {"never_ends": 1, "blocks": self.timeout}.get(what, 6)
            await self.expect("caller", what, EXPECTED_RESULTS.get(what, ERROR), seconds)

    async def add_beam(self):
        flags = self.lab.flags(self.lab.tls) if self.node == "tls" else ()
        erlang = require_erlangs("ssl")[-1]
        name = "beam@127.0.0.1"
        opened = open_beam(erlang, name, flags=flags, env=self.env)
        beam = await self.stack.enter_async_context(opened)
        for role in ("server", "other"):
            if (reply := await beam.eval(f"net_adm:ping('{role}@127.0.0.1')")) != "pong":
                self.problems.append(f"the BEAM node and {role}: {reply}")

    def check_ownership(self):
        owned = sorted(
            Ownership(float(words[1]), float(words[2]), role)
            for role, member in self.members.items()
            for words in map(str.split, member.lines)
            if words[0] == "owned"
        )
        for first, second in pairwise(owned):
            # A drain frees a mailbox's global name, but does not stop the task that uses the
            # mailbox. It does stop the owner of a lock or a singleton first.
            is_draining = first.role == "server" and second.begin >= self.drain_started_at
            if self.use == "name" and is_draining:
                continue
            if (overlap := first.end - second.begin) > 0:
                self.problems.append(f"the resource had two owners for {overlap:.3f} s")


async def disrupt(server, how):
    match how:
        case "killed":
            await server.kill()
        case "frozen":
            server.freeze()
            await trio.sleep(3)
            server.thaw()
        case "drained":
            await server.end(signal.SIGTERM)
        case "terminated":  # Signal the whole process group, as systemd does.
            os.killpg(server.process.pid, signal.SIGTERM)
            await server.end(None)


async def pairs(seed=0, *, rounds=1, jobs=2, ways=2, only=""):
    """Run short scenarios that cover every pair of features. Root is not needed.

    ``only=trio,lock`` selects scenarios with these values. Each is printed in the same format.
    """
    trial = Trial("pairs", seed)
    rows = choose(only.split(",") if only else ())
    pending = (row for _ in range(rounds) for row in cover(rows, ways, trial.rng))
    done = 0
    failures = []

    async def run_some(lab):
        nonlocal done
        for row in pending:
            started_at = time.monotonic()
            scenario = Scenario(row, lab)

            try:
                await scenario.run()
                scenario.check_ownership()
            except* AssertionError as group:
                scenario.problems += map(repr, group.exceptions)
            except* trio.TooSlowError:
                scenario.problems.append("a node, subprocess or port mapper did not exit")

            done += 1
            if scenario.problems:
                failures.append(row)

            took = f"{time.monotonic() - started_at:5.1f} s  only='{','.join(row)}'"
            print(took, *scenario.problems, sep="\n    ", flush=True)

    with tempfile.TemporaryDirectory() as folder:
        lab = Lab(Path(folder))
        lab.tls = lab.for_erlang()

        async with trio.open_nursery() as nursery:
            for _ in range(jobs):
                nursery.start_soon(run_some, lab)

    trial.record("scenarios", done, float("inf"))
    trial.record("failed scenarios", len(failures), 0)
    return trial
