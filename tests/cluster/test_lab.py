"""Short versions of the lab's scenarios, and tests of the lab itself.

Counts must be exact. Times may exceed their goals, because the machine may be busy.
"""

from functools import partial

import pytest
import trio

from tests.lab import failover, owners, scenarios
from tests.lab.network import open_lan
from tests.lab.scenarios import SCENARIOS, Trial
from tests.support.cluster_history import Fault, History, choose_cut
from tests.support.platforms import needs_retransmission_cap
from tests.support.process import WAIT_TIMEOUT
from tests.support.programs import require_program, skip_missing

pytestmark = pytest.mark.real_time

BATCHES = {
    "partitions": [
        partial(scenarios.partition, heals=1),
        partial(scenarios.long_partition, nodes=4, seconds=0),
        scenarios.one_way,
    ],
    "bad networks": [
        partial(scenarios.lossy, seconds=20),
        scenarios.mtu_hole,
        scenarios.slow_link,
        partial(scenarios.wall_clock, seconds=2),
        partial(scenarios.name_service, seconds=3),
    ],
    "restarts": [
        scenarios.vanished,
        partial(scenarios.leaving, seconds=6),
        partial(scenarios.rolling_restart, rounds=1),
    ],
    "random faults": [partial(scenarios.at_random, seconds=25)],
    "one owner at a time": [partial(owners.owners, seconds=20), partial(owners.takeover, rounds=1)],
    "failover": [partial(failover.failover, setups="3", faults="split,freeze,kill-most")],
}
NEWER_KERNELS = {
    "packet loss": [
        partial(scenarios.heavy_loss, seconds=25, nodes=4),
        # These times leave a busy machine more slack than the defaults. Without a cap, TCP would
        # retransmit 13 s and 25 s after the first loss, which is too early and too late.
        partial(scenarios.outage, seconds=16.5, timeout=26, rounds=1, nodes=3),
    ]
}
QUICK = {"crashes": [partial(scenarios.rolling_restart, rounds=1, mixed=False)]}
ALL_BATCHES = QUICK | BATCHES | NEWER_KERNELS


@pytest.fixture(autouse=True)
def require_lab_programs(request):
    if "needs_hosts" not in request.keywords:
        return
    for program in ("knotd", "epmd"):
        require_program(program)
    if scenarios.find_clock() is None:
        skip_missing("libfaketime")


@pytest.mark.needs_hosts
@pytest.mark.parametrize(
    "batch",
    [
        *QUICK,
        *(pytest.param(batch, marks=pytest.mark.slow) for batch in BATCHES),
        pytest.param(*NEWER_KERNELS, marks=[pytest.mark.slow, needs_retransmission_cap]),
    ],
)
async def test_clusters_under_faults(batch):
    """Run the scenarios of a batch concurrently, each on its own network."""
    failures = []

    async def run_one(scenario):
        trial = await scenario()
        assert trial.figures, "a scenario without figures"

        if missed := trial.missed_goals():
            failures.extend(f"{trial.scenario}: {line}" for line in missed)
            print(trial.history)  # pytest shows this if the test fails.

    async with trio.open_nursery() as nursery:
        for scenario in ALL_BATCHES[batch]:
            nursery.start_soon(run_one, scenario)

    assert not failures


def test_every_scenario_is_in_a_batch():
    runs = [run for batch in ALL_BATCHES.values() for run in batch]
    assert {getattr(run, "func", run).__name__ for run in runs} == set(SCENARIOS)


# -- The lab itself -------------------------------------------------------------------------------


def make_history(*lines):
    """Build a history from lines like ``"1 a down b lost"``: time, node, event, peer, reason."""
    history = History(clock=lambda: 0)
    for line in lines:
        at, node, what, *rest = line.split()
        history.record(what, node, *rest, at=float(at))
    return history


A_AND_B = {frozenset("ab")}


@pytest.mark.parametrize(
    ("lines", "fault", "problem"),
    [
        (["0 a start", "1 a up b"], None, None),
        (["1 a up b", "2 a up b"], None, "duplicate up"),
        (["1 a down b"], Fault(A_AND_B, end=9), "down without up"),
        (["1 a up a"], None, "duplicate up"),
        (["1 a up b", "2 a down b silent"], None, "unexplained down"),
        (["1 a up b", "2 a down b silent"], Fault(A_AND_B, begin=1, end=3), None),
        (["1 a up b", "2 b up a", "5 a down b", "7 b down a"], Fault(A_AND_B, end=3), None),
        (["1 a up b", "2 a down b"], Fault(A_AND_B, begin=3), "unexplained down"),
        (["1 a up b", "30 a down b"], Fault(A_AND_B, end=4), "unexplained down"),
        (["1 a up c", "2 a down c"], Fault(A_AND_B), "unexplained down"),
        (["1 a up c", "2 a down c"], Fault(whole={"c"}), None),
        (["1 a up b", "2 a end", "3 a start", "4 a up b"], None, None),
    ],
)
def test_history_check(lines, fault, problem):
    history = make_history(*lines)
    if fault:
        history.faults.append(fault)

    if problem is None:
        history.check()
    else:
        with pytest.raises(AssertionError) as caught:
            history.check()
        first, second, *_ = str(caught.value).splitlines()
        assert (first.split(":")[0], second) == (problem, "")


async def test_history_timeout_shows_events():
    with pytest.raises(
        AssertionError, match=r"timed out after 0.01 s waiting for a miracle\n.*a up b"
    ):
        await make_history("1 a up b").until(lambda: False, 0.01, "a miracle")


def test_missed_goals():
    trial = Trial("any", 0)
    trial.record("good, s", 4.9, 1)
    trial.record("bad, s", 5.1, 1)
    trial.record("slow, s", 29, 10)
    trial.record("a count", 1, 0)
    trial.record("an amount", 2.9, 1)
    assert [line.split(":")[0] for line in trial.missed_goals()] == ["bad, s", "a count"]
    assert len(trial.missed_goals(1, 0)) == 5


@pytest.mark.parametrize(
    ("how", "number"), [("partition", 6), ("pair", 2), ("alone", 6), ("one_way", 3), ("ring", 4)]
)
def test_choose_cut(how, number):
    cut = choose_cut(how, "abcd", Trial("any", 3).rng)
    assert len(set(cut)) == len(cut) == number
    assert all(source != target for source, target in cut)
    assert (how == "one_way") == (len({target for _, target in cut}) == 1)


async def reaches(one, other, timeout=WAIT_TIMEOUT):
    """Return whether one host can connect to another within ``timeout`` seconds."""
    with other.socket() as listening, trio.socket.from_stdlib_socket(one.socket()) as sock:
        listening.bind((other.address, 9000))
        listening.listen()
        with trio.move_on_after(timeout):
            await sock.connect((other.address, 9000))
            return True
        return False


@pytest.mark.needs_hosts
async def test_lan_cuts_overlap():
    with open_lan("abc") as lan:
        a, b, c = lan.hosts.values()
        assert await reaches(a, b)

        with lan.cut(("a", "c"), ("c", "a")):
            with lan.cut(("a", "b")):
                assert not await reaches(a, b, timeout=1)
                assert not await reaches(b, a, timeout=1)  # The replies are dropped.
                assert not await reaches(a, c, timeout=1)
                assert await reaches(b, c)

            assert await reaches(a, b)
            assert not await reaches(a, c, timeout=1)

        assert await reaches(a, c)


@pytest.mark.needs_hosts
async def test_userspace_switch():
    with open_lan("ab", wire={"delay": 1, "jitter": 1}) as lan:
        assert await reaches(*lan.hosts.values())
    with open_lan("ab", wire={"loss": 100}) as lan:
        assert not await reaches(*lan.hosts.values(), timeout=1)
