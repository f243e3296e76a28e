"""The compiled codec manages references by hand, so check that it leaks none and drops none.

This file also runs as a script without pytest: ``.ci/release`` runs it on every Python version.
"""

import gc
import math
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import trio
from trio.testing import MockClock

from barnacle_trio import Atom, ConversionError, from_term, to_term
from barnacle_trio._node.monitoring import watchdog
from barnacle_trio.etf import ImproperList, decode, encode
from barnacle_trio.testing import open_memory_nodes

ROUNDS = 100
# These singletons are immortal.
IMMORTAL = (None, True, False, 0, 7, -1, 255, (), b"", b"x", "", "x")
MORTAL = (Atom("counted"), 2**40 + 1, 2.5, b"some bytes", "some text", ("in", [b"a list"]))
# These are encoded as parts of their own.
LARGE = (bytes(5000), bytes(70_000), "x" * 70_000, "é" * 70_000)


def counts():
    """Return the reference count of each value, followed by the number of allocated blocks."""
    gc.collect()
    return [*map(sys.getrefcount, IMMORTAL + MORTAL + LARGE), sys.getallocatedblocks()]


async def main():
    values = [*IMMORTAL, *MORTAL]
    terms = [
        *values, values, tuple(values), {b"%d" % i: value for i, value in enumerate(values)},
        dict.fromkeys((None, 7, (), b"x"), True), ImproperList((None, 7), Atom("tail")),
        LARGE, (LARGE, 2**64),
    ]  # fmt: skip
    async with (
        open_memory_nodes("a@memory", "b@memory") as (a, b),
        a.open_mailbox() as here,
        b.open_mailbox("echo") as there,
    ):

        async def send_all():
            for term in terms:
                await a.send(("echo", b.name), term)
            for _ in terms:
                await b.send(here.pid, await there.receive())
            for _ in terms:
                decode(encode(await here.receive()))

        for _ in range(20):  # Warm up the caches.
            await send_all()
        before = counts()
        for _ in range(ROUNDS):
            await send_all()
        changes = [now - then for now, then in zip(counts(), before, strict=True)]
    assert max(map(abs, changes)) < ROUNDS / 2, changes


@dataclass
class Entry:
    number: int
    text: str | None
    anything: Any
    by_name: dict[str, tuple[bytes, ...]]


def convert_all():
    """Run the loops over records, lists and dicts: to their end, to an error, and to decline."""
    good = Entry(MORTAL[1], MORTAL[4], MORTAL[0], {MORTAL[4]: (MORTAL[3],)})
    term = to_term([good], list[Entry])[0]
    from_term([term, dict(reversed(term.items()))], list[Entry])
    for key in term:
        for odd in (MORTAL[2], {MORTAL[3]: [MORTAL[2]]}, {MORTAL[4]: MORTAL[2], 7: MORTAL[2]}):
            with suppress(ConversionError):
                to_term([replace(good, **{key.name: odd})], list[Entry])
            with suppress(ConversionError):
                from_term([term | {key: odd}], list[Entry])
        with suppress(ConversionError):
            from_term({other: term[other] for other in term if other is not key}, Entry)


def check_conversions():
    for _ in range(20):
        convert_all()
    before = counts()
    for _ in range(ROUNDS):
        convert_all()
    changes = [now - then for now, then in zip(counts(), before, strict=True)]
    assert max(map(abs, changes)) < ROUNDS / 2, changes


def test_round_trips_keep_reference_counts():
    """Run in a subprocess, because garbage from other tests could be freed at any time."""
    result = subprocess.run([sys.executable, __file__], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


if __name__ == "__main__":
    # The clock stands still, because the nodes' periodic tasks would allocate memory too.
    watchdog.BLOCKED_THRESHOLD = math.inf  # So would its warning, on a slow machine.
    trio.run(main, clock=MockClock())
    check_conversions()
