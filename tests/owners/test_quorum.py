"""Tests of the rule that decides whether a node may own anything."""

import pytest

from barnacle_trio._core.loop.listings import Listing
from barnacle_trio._owners.rules import limits
from barnacle_trio._owners.rules.inputs import Ending, Local
from barnacle_trio._owners.rules.limits import FORGET_AFTER, RETURN_TIMEOUT
from barnacle_trio._owners.rules.quorum import Quorum


def make_quorum(local, connected="", silent="", closed="", **options):
    quorum = Quorum(Local(local, failure_timeout=10.0, **options))
    for name in connected + silent + closed:
        quorum.record_connection(name, counts=True)
    for name in silent + closed:
        quorum.record_loss(
            name, 0.0, Ending.CLOSED if name in closed else Ending.SILENT, counts=True
        )
    quorum.advance(0.0)
    return quorum


def advance(quorum, start, end):
    for now in range(int(start), int(end) + 1):
        quorum.advance(now)


@pytest.mark.parametrize(
    ("local", "connected", "silent", "continues"),
    [
        ("a", "", "", True),
        ("a", "", "b", True),
        ("b", "", "a", False),
        ("a", "", "bc", False),
        ("b", "c", "a", True),
        ("b", "a", "cd", True),
        ("a", "d", "bc", True),
        ("b", "c", "ad", False),
        ("a", "b", "cde", False),
        ("c", "de", "ab", True),
    ],
)
def test_larger_side_continues(local, connected, silent, continues):
    quorum = make_quorum(local, connected, silent)
    assert quorum.may_keep is quorum.may_take is continues
    assert make_quorum(local, connected, silent, allow_minority=True).may_take


@pytest.mark.parametrize(("connected", "silent", "closed"), [("", "", "ac"), ("", "cd", "a")])
def test_closed_connection_helps_to_keep_but_not_to_take(connected, silent, closed):
    quorum = make_quorum("b", connected, silent, closed)
    assert (quorum.may_keep, quorum.may_take) == (True, False)
    assert quorum.next_deadline == RETURN_TIMEOUT
    quorum.advance(RETURN_TIMEOUT)
    assert not quorum.may_keep


@pytest.mark.parametrize(
    ("connected", "silent", "continues"),
    [("", "b", False), ("b", "cd", False), ("de", "bc", False), ("bc", "de", True)],
)
def test_hidden_node_stops_with_the_visible_nodes_on_its_side(connected, silent, continues):
    assert make_quorum("a", connected, silent, is_hidden=True).may_keep is continues


def test_peer_that_has_exited_is_not_missed():
    quorum = make_quorum("a", silent="bc")
    quorum.record_exit("b")
    assert quorum.may_take
    assert list(quorum.lost) == ["c"]


def test_missing_peer_is_forgotten_after_a_minute_without_a_stop():
    quorum = make_quorum("a", silent="bc")
    advance(quorum, 0, 600)
    assert list(quorum.missing) == ["b", "c"]

    quorum.record_connection("b", counts=True)
    advance(quorum, 600, 599 + FORGET_AFTER)
    assert list(quorum.missing) == ["c"]
    quorum.advance(600 + FORGET_AFTER)
    assert not quorum.missing
    assert "c" in quorum.lost, "nothing shows that it has exited"


def test_omission_must_last_for_prune_after():
    quorum = make_quorum("a", silent="bc")

    def record(names, now):
        listing = Listing(frozenset(names), is_conclusive=True, prune_after=60)
        return quorum.record_listing(listing, now)

    assert not record("bc", 0)
    assert not record("", 10)
    assert not record("c", 11)
    assert not record("", 69)
    assert record("", 70)
    assert list(quorum.missing) == ["c"]


def test_starting_node_waits_for_each_first_dial():
    quorum = make_quorum("a", connected="b")
    quorum.record_listed("abc", 0.0)
    assert list(quorum.missing) == ["c"]
    assert not quorum.may_take
    quorum.record_failed_dial("c", 0.0)
    assert quorum.may_take


def test_listed_node_that_turns_out_to_be_hidden_is_not_counted():
    quorum = make_quorum("a")
    quorum.record_listed("bc", 0.0)
    for name in "bc":
        quorum.record_connection(name, counts=False)
    assert quorum.may_take
    assert quorum.connected == {"a"}


def test_lost_peers_are_bounded(monkeypatch):
    monkeypatch.setattr(limits, "MAX_LOST_PEERS", 3)
    quorum = make_quorum("a", closed="bcdef")
    assert list(quorum.lost) == list(quorum.missing) == ["d", "e", "f"]
    quorum.record_listed(map(str, range(1000)), 0.0)
    assert len(quorum.lost) == len(quorum.missing) == len(quorum.awaited) == 3
