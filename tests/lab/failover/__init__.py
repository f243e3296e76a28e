"""One fault hits the owner of a lock and a singleton, among real processes on separate hosts.

`replica.py` is the Python program, and `replicas.py` starts it beside Elixir nodes.
"""

import signal
from collections.abc import Callable
from contextlib import contextmanager, suppress
from functools import partial
from itertools import product
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import trio

from tests.compatibility.releases import RELEASES, extract
from tests.lab.failover.replicas import RESOURCES, Setup, open_replicas
from tests.lab.scenarios import scenario
from tests.support.cluster_history import both_ways
from tests.support.process import ROOT, until

SETUPS = {
    # The owner has the second host. With the first name, it would continue alone in a split.
    "2": Setup("ba"),
    "3": Setup("abc"),
    "3-gossip": Setup("abc", discovery="gossip"),
    "5-asyncio": Setup("abcde", library="asyncio"),
    "3-tls": Setup("abc", tls=True),
    "3-elixir-asyncio": Setup("ab", "x", library="asyncio"),
    "5-elixir": Setup("abc", "xy"),
}

# The seconds until the next owner starts.
AFTER_EXIT = 1
AFTER_SILENCE = 25
# A BEAM node keeps a silent owner's lock for up to 1.25 times its `net_ticktime`.
AFTER_SILENCE_BESIDE_BEAM = 80
# The seconds for which a cluster is watched after its fault has ended.
AFTERMATH = 10


def _sides(replicas):
    """Return the largest losing side that contains the owner, and the other hosts."""
    hosts = "a" + replicas.hosts.replace("a", "")
    return hosts[: len(hosts) // 2], hosts[len(hosts) // 2 :]


def split(replicas):
    return replicas.lan.cut(*both_ways(*_sides(replicas)))


def one_way(replicas):
    return replicas.lan.cut(*product(*_sides(replicas)))


def cut_link(replicas):
    return replicas.lan.cut(*both_ways("a", "b"))


def lose_packets(replicas):
    return replicas.lan.lose(30, *replicas.hosts)


@contextmanager
def freeze(replicas):
    replicas.programs["a"].freeze()
    with replicas.witness.frozen("a"):
        yield
    replicas.programs["a"].thaw()


@contextmanager
def kill(replicas):
    replicas.kill("a")
    yield


@contextmanager
def kill_most(replicas):
    for host in sorted(replicas.setup.python)[:-1] + list(replicas.setup.elixir[1:]):
        replicas.kill(host)
    yield


@contextmanager
def signal_owner(name, replicas):
    # By name, because Windows lacks some of these signals, but imports this module.
    replicas.send_signal("a", signal.Signals[name])
    yield


class Fault(NamedTuple):
    """A fault that lasts for ``seconds``, or until the work has moved, which is due by then."""

    inject: Callable
    seconds: float
    moves_work: bool = False


FAULTS = {
    "split": Fault(split, AFTER_SILENCE, moves_work=True),
    "one-way": Fault(one_way, AFTER_SILENCE, moves_work=True),
    "freeze": Fault(freeze, AFTER_SILENCE, moves_work=True),
    "kill": Fault(kill, AFTER_EXIT, moves_work=True),
    "kill-most": Fault(kill_most, AFTER_EXIT, moves_work=True),
    "drain": Fault(partial(signal_owner, "SIGTERM"), AFTER_EXIT, moves_work=True),
    "outage": Fault(split, 5),
    "loss": Fault(lose_packets, 30),
    "link": Fault(cut_link, 30),
    "gil": Fault(partial(signal_owner, "SIGUSR1"), 6),
    "block": Fault(partial(signal_owner, "SIGUSR2"), 20),
}


async def _measure(trial, label, replicas, fault):
    witness = replicas.witness
    if fault.inject is cut_link and len(replicas.hosts) == 2:
        fault = FAULTS["split"]  # A pair has no other link.
    seconds = fault.seconds
    if seconds == AFTER_SILENCE and replicas.setup.elixir:
        seconds = AFTER_SILENCE_BESIDE_BEAM

    def takeover_seconds():
        return max(witness.takeover_seconds(resource, since) for resource in RESOURCES)

    since = witness.now
    with fault.inject(replicas):
        if fault.moves_work:
            with suppress(trio.TooSlowError):
                await until(lambda: takeover_seconds() < inf, seconds + AFTER_SILENCE)
        await trio.sleep(2 if fault.moves_work else seconds)
    await trio.sleep(AFTERMATH)

    if fault.moves_work:
        trial.record(f"{label}: takeover, s", takeover_seconds(), seconds)
    else:
        trial.record(f"{label}: cancelled owners", len(witness.cancelled()), 0)

    # A frozen owner is cancelled as it resumes, which takes a moment.
    overlap = max((overlap.seconds for overlap in witness.overlaps()), default=0)
    trial.record(f"{label}: seconds with two owners", overlap, 0.5 * (fault.inject is freeze))
    wrong = sum(len(witness.owners(resource)) != 1 for resource in RESOURCES)
    trial.record(f"{label}: without one owner at the end", wrong, 0)
    trial.history += f"\n{label}, from {since:.3f}:\n{replicas}"


@scenario
async def failover(trial, *, setups="all", faults="all", released=0):
    """Time the takeover and find overlaps; ``released=1`` measures the last release instead."""

    async def run_one(setup, fault, all_started, *, task_status):
        async with open_replicas(SETUPS[setup], package_root, folder) as replicas:
            task_status.started()
            await all_started.wait()  # Starting processes would distort the times.
            await trio.sleep(trial.rng.uniform(0, 3))
            await _measure(trial, f"{setup}, {fault}", replicas, FAULTS[fault])

    with TemporaryDirectory(prefix="lab-") as name:
        folder = Path(name)
        package_root = folder if released else ROOT
        if released:
            extract(RELEASES[-1], "barnacle_trio", folder)

        for setup in SETUPS if setups == "all" else str(setups).split(","):
            all_started = trio.Event()
            async with trio.open_nursery() as nursery:
                async with trio.open_nursery() as starting:
                    for fault in FAULTS if faults == "all" else faults.split(","):
                        starting.start_soon(nursery.start, run_one, setup, fault, all_started)
                all_started.set()

    trial.figures = dict(sorted(trial.figures.items()))
