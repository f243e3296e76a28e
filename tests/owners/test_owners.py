"""Checks mutual exclusion under random faults, and tests the judge that evaluates it."""

import pytest

from tests.lab.schedules import schedules
from tests.support.cluster_history import Fault, History
from tests.support.owners import Judge
from tests.support.scale import scaled


@pytest.mark.parametrize("count", [2, pytest.param(scaled(30, 10_000), marks=pytest.mark.slow)])
async def test_one_owner_at_a_time(count):
    trial = await schedules(count=count)
    assert not trial.missed_goals(), trial.history


A_AND_B = {frozenset("ab")}


@pytest.mark.parametrize(
    ("lines", "fault", "expected"),
    [
        ("1 a begins, 2 b wants, 3 a ends, 3 b begins", None, ""),
        ("1 a begins, 2 b begins", None, "two owners"),
        ("1 a begins, 2 b begins", Fault(A_AND_B, begin=1.5), ""),
        ("1 a begins, 2 b begins", Fault(A_AND_B, begin=2.5), "two owners"),
        ("1 a begins, 2 c begins", Fault(A_AND_B), "two owners"),
        ("1 a wants, 9 a begins", None, "no owner"),
        ("1 a wants, 9 a begins", Fault(A_AND_B), ""),
        ("1 a begins, 2 a fault, 2 b begins, 3 a start", None, ""),
        ("1 a fault, 2 a begins, 3 b begins, 4 a end", None, ""),
        ("1 a fault, 2 a end, 3 a begins, 4 b begins", None, "two owners"),
    ],
)
def test_judge_reports_violations(lines, fault, expected):
    history = History(clock=lambda: 0)
    for line in lines.split(", "):
        at, node, what = line.split()
        history.record(what, node, reason="SIGKILL" if what == "fault" else "lock", at=float(at))
    judge = Judge(history, "lock", [fault] if fault else [])
    assert "".join(judge.wrong)[: len(expected)] == expected
    assert bool(judge.wrong) == bool(expected)
