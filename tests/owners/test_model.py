"""Checks the machine of ownership exhaustively, and checks that check; see `tests.lab.model`."""

import dataclasses
from pathlib import Path

import pytest

from barnacle_trio._beam.protocol.probes import Timeouts
from barnacle_trio._core.loop.joining import JOIN_DIAL_TIMEOUT
from barnacle_trio._owners.rules import limits
from barnacle_trio._owners.rules.claim import Claim
from barnacle_trio._owners.rules.claims import Claims
from barnacle_trio._owners.rules.grants import Grants
from barnacle_trio._owners.rules.inputs import Ending, Local, Peer
from barnacle_trio._owners.rules.machine import Machine
from barnacle_trio._owners.rules.quorum import Quorum
from barnacle_trio._owners.rules.start import Start
from tests.lab.model import assumptions
from tests.lab.model.machines import Driver
from tests.lab.model.scenario import play
from tests.lab.model.search import NO_OWNER, TWO_OWNERS, search
from tests.lab.model.searches import QUICK
from tests.lab.model.world import Cluster, World

SCENARIOS = Path(__file__).parent / "scenarios"


@pytest.mark.slow
@pytest.mark.parametrize("name", QUICK)
def test_search_finds_no_violation(name):
    result = search(*QUICK[name])
    assert result.violation is None, result.scenario
    assert result.states > 10, "the assumptions have excluded every fault"


def do_nothing(*_args, **_options):
    pass


def keep_no_grants(self, peer, _until, keep=Grants.keep):
    keep(self, peer, until=0.0)


def omit_lost_peers(self, listing, discovered=Machine.discovered):
    discovered(self, listing._replace(nodes=listing.nodes.difference(self.quorum.lost)))


# For each rule, the attribute to replace, its replacement, a quick search, and what that finds.
MUTATIONS = {
    "1": (Peer, "votes_for", do_nothing, "two start", TWO_OWNERS),
    "2": (Grants, "keep", keep_no_grants, "two split", TWO_OWNERS),
    "3": (Quorum, "_is_enough", lambda *_: True, "two split", TWO_OWNERS),
    "4": (Quorum, "_has_listed", lambda *_: False, "three callers", NO_OWNER),
    "5": (Machine, "discovered", omit_lost_peers, "two split", TWO_OWNERS),
    "6": (Quorum, "record_listed", do_nothing, "two cookies", TWO_OWNERS),
    "7": (Start, "update", do_nothing, "two stale", TWO_OWNERS),
    "8": (Machine, "informants", frozenset(), "three seed", TWO_OWNERS),
    "9": (Machine, "was_frozen", do_nothing, "two restart", TWO_OWNERS),
    "10": (World, "_end_code", do_nothing, "two exit", TWO_OWNERS),
    "wait after exit": (Quorum, "_update_wait_after_exit", do_nothing, "three moved", TWO_OWNERS),
}


@pytest.mark.slow
@pytest.mark.parametrize("rule", MUTATIONS)
def test_search_fails_without_a_rule(monkeypatch, rule):
    *patch, name, violation = MUTATIONS[rule]
    monkeypatch.setattr(*patch)
    result = search(*QUICK[name])
    assert result.violation == violation
    play(result.scenario)


@pytest.mark.parametrize("path", sorted(SCENARIOS.glob("*.txt")), ids=lambda path: path.stem)
def test_scenario(path):
    play(path.read_text())


def test_two_owners_remain_unless_holders_that_meet_cancel(monkeypatch):
    """No search gets this far, because this half of rule 9 only limits the damage."""
    monkeypatch.setattr(Claims, "meet_holder", do_nothing)
    with pytest.raises(AssertionError, match="got ab"):
        play((SCENARIOS / "limit_start_during_a_split.txt").read_text())


def test_fingerprint_knows_every_attribute():
    """The search would merge states that differ. Check `fingerprint`, then update the numbers."""
    machine = Driver("a", 1, Cluster("a", "a", "a")).machine
    parts = machine, machine.quorum, machine.claims, machine.grants, machine._start
    assert [len(vars(part)) for part in parts] == [16, 20, 14, 8, 7]
    assert len(dataclasses.fields(Claim)) == 17


# Any positive number is allowed.
@pytest.mark.parametrize("failure_timeout", [Timeouts().failure_timeout, 0.001, 1, 4, 5, 60, 3600])
def test_loser_of_a_split_stops_before_its_grants_expire(failure_timeout):
    timeouts = Timeouts(failure_timeout)
    quorum = Quorum(Local("b", failure_timeout))
    quorum.record_connection("a", counts=True)
    noticed_at = timeouts.probe_after + timeouts.interval  # after the other side has noticed
    quorum.record_loss("a", noticed_at, Ending.CLOSED, counts=True)

    cleanup = failure_timeout / 4
    quorum.advance(failure_timeout - cleanup)
    assert not quorum.may_keep


def test_starting_node_waits_for_its_first_dials():
    assert limits.RETURN_TIMEOUT >= JOIN_DIAL_TIMEOUT


def test_lone_node_outwaits_a_cached_list():
    assert limits.ALONE_TIMEOUT > assumptions.STALE_FOR
