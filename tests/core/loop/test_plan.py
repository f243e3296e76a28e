"""Tests of the plan's decisions about dials and pruning, without a clock."""

import random
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from barnacle_trio import DiscoveryError, HandshakeRefused, NodeName, PeerUnreachable
from barnacle_trio._core.loop.peers import (
    MAX_RESTART_BACKOFF,
    MAX_RETRIES_PER_SECOND,
    MAX_SILENT_BACKOFF,
)
from barnacle_trio._core.loop.plan import (
    BURST_THRESHOLD,
    DORMANT_AFTER,
    MAX_DIAL_DELAY,
    MAX_DORMANT_PEERS,
    Plan,
)
from barnacle_trio._core.loop.pruning import PlanOptions
from barnacle_trio._core.strategy import Discovery

LOCAL = NodeName("local@h")
A, B, C, D = (NodeName(f"{item}@h") for item in "abcd")


def make_names(number, name="dead"):
    return [NodeName(f"{name}{n}@h") for n in range(number)]


def complete(*names):
    return Discovery(kind="complete", nodes=frozenset(names))


def partial(*names):
    error = DiscoveryError("half of it", partial=names)
    return Discovery(kind="partial", nodes=frozenset(names), error=error)


def make_plan(*, rng=lambda: 1.0, knows_all=False, **options):
    """Create a plan for a name server, or with ``knows_all`` for a source that lists all nodes."""
    options = PlanOptions(**{"max_prune": 1.0} | options)
    return Plan(LOCAL, options, rng, knows_all=knows_all, may_sample=not knows_all)


def connect_all(plan, *names, now=0.0):
    plan.apply_discovery(complete(*names), now)
    for name in plan.take_dials(now):
        plan.up(name, now)
        plan.dial_ended(name, now)
    return plan


def fail(plan, name, now, *, silent=False):
    """Fail a peer's dial, and return when the next dial is due."""
    plan.dial_ended(name, now)
    plan.dial_failed(name, PeerUnreachable("no"), now, silent=silent)
    return plan._queue.next_attempt(name)  # status() is slow with many peers.


def refuse(plan, name, now, location=4711):
    """Let a peer refuse its dial, and return the duration of its quarantine."""
    plan.dial_ended(name, now)
    plan.dial_failed(name, HandshakeRefused("wrong cookie", location=location), now)
    return plan._queue.next_attempt(name) - now


@pytest.mark.parametrize("jitter", [1.0, 0.25])
def test_backoff_doubles_to_poll_interval(jitter):
    plan = make_plan(rng=lambda: jitter, poll_interval=5.0)
    now = 0.0
    delays = []
    plan.apply_discovery(complete(A), now)
    for _ in range(9):
        assert plan.take_dials(now) == [A]
        due = fail(plan, A, now)
        delays.append((due - now) / jitter)
        assert plan.next_dial() == due
        assert plan.take_dials(due - 0.001) == []
        now = due
    assert delays == pytest.approx([0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0, 5.0])


@pytest.mark.parametrize(
    ("silent", "cap"), [(False, MAX_RESTART_BACKOFF), (True, MAX_SILENT_BACKOFF)]
)
def test_recent_loss_has_short_backoff(silent, cap):
    plan = connect_all(make_plan(poll_interval=30.0), A)
    now = 100.0
    delays = []
    assert plan.down(A, "lost", now).is_first
    while now < 158.0:
        now = max(now, plan.next_dial())
        assert plan.take_dials(now) == [A]
        delays.append(fail(plan, A, now, silent=silent) - now)
    assert max(delays) == pytest.approx(cap)
    plan.take_dials(200.0)
    assert fail(plan, A, 200.0, silent=silent) - 200.0 > cap, "fast retries end after a minute"


def test_stable_connection_resets_backoff():
    plan = make_plan(poll_interval=100.0)
    plan.apply_discovery(complete(A), 0.0)
    for _ in range(6):
        plan.take_dials(1000.0)
        fail(plan, A, 0.0)
    plan.take_dials(1000.0)
    plan.up(A, 1000.0)
    plan.dial_ended(A, 1000.0)
    assert plan.status()[A].failures == 0, "it is up"
    plan.down(A, "lost", 1029.0)
    assert plan.status()[A].failures == 7, "a short-lived connection counts as a failure"
    plan.up(A, 1029.0)
    plan.down(A, "lost", 1059.0)
    assert plan.status()[A].failures == 0
    assert plan.status()[A].next_attempt == pytest.approx(1059.1)


def test_deliberate_disconnect_is_neither_a_loss_nor_a_failure():
    plan = connect_all(make_plan(), A)
    assert not plan.down(A, "closed_by_us", 1.0).is_first
    assert plan.status()[A].failures == 0


def test_stable_connection_ends_fast_retries():
    plan = connect_all(make_plan(), A)
    plan.down(A, "lost", 1.0)
    plan.up(A, 1.0)
    plan.down(A, "closed_by_us", 31.0)
    for now in (40.0, 42.0, 44.0, 46.0):
        assert plan.take_dials(now) == [A]
        delay = fail(plan, A, now) - now
    assert delay > MAX_RESTART_BACKOFF


@pytest.mark.parametrize(
    ("uptime", "reason", "delay", "is_first"),
    [(0.1, "lost", 30.0, False), (12.0, "silent", MAX_SILENT_BACKOFF, True)],
    ids=["crash_loop", "works_for_a_while"],
)
def test_uptime_determines_backoff(uptime, reason, delay, is_first):
    plan = make_plan(poll_interval=30.0)
    now = 0.0
    ups = []
    first_flags = []
    plan.apply_discovery(complete(A), now)
    while now < 240.0:
        assert plan.take_dials(now) == [A]
        plan.up(A, now)
        plan.dial_ended(A, now)
        ups.append(now)
        first_flags.append(plan.down(A, reason, now + uptime).is_first)
        now = plan.next_dial()
    assert max(b - a for a, b in pairwise(ups)) == pytest.approx(uptime + delay)
    assert first_flags == [True] + [is_first] * (len(ups) - 1)


def fail_all_dials(plan, *, until):
    """Fail every dial immediately, and return the times of the dials."""
    dials = []
    now = 0.0
    while now < until:
        while taken := plan.take_dials(now):
            for name in taken:
                dials.append(now)
                fail(plan, name, now)
        now = plan.next_dial()
    return dials


def test_retry_rate_is_limited():
    plan = make_plan(rng=random.Random(7).random)
    plan.apply_discovery(complete(*make_names(1000)), 0.0)
    dials = fail_all_dials(plan, until=60.0)
    assert 1000 <= len([at for at in dials if at < 0.01]) < 1010
    assert len([at for at in dials if 0.01 <= at < 20]) / 20 < MAX_RETRIES_PER_SECOND * 1.5
    late = len([at for at in dials if 30 <= at < 60]) / 30
    assert MAX_RETRIES_PER_SECOND / 2 < late < MAX_RETRIES_PER_SECOND * 1.5


def test_backoffs_shrink_when_peers_return():
    def longest():
        return max(item.next_attempt or 0.0 for item in plan.status().values())

    plan = make_plan()
    names = make_names(3000)
    plan.apply_discovery(complete(*names), 0.0)
    now = fail_all_dials(plan, until=1.0)[-1]
    assert longest() > now + 50
    for name in names[20:]:
        plan.up(name, now)
    assert longest() <= now + 5.0


def test_returning_peers_do_not_lengthen_a_short_backoff():
    plan = connect_all(make_plan(), A)
    names = make_names(1000)
    plan.apply_discovery(complete(A, *names), 0.0)
    fail_all_dials(plan, until=1.0)
    plan.down(A, "lost", 1.0)
    for name in names:
        plan.up(name, 1.0)
    assert plan.status()[A].next_attempt <= 1.0 + MAX_RESTART_BACKOFF


@pytest.mark.parametrize(("reason", "due"), [("lost", [A]), ("closed_by_us", [])])
def test_loss_during_dial(reason, due):
    plan = make_plan(rng=lambda: 0.5)
    plan.apply_discovery(complete(A), 0.0)
    plan.take_dials(0.0)
    plan.up(A, 1.0)
    plan.down(A, reason, 2.0)
    assert plan.take_dials(3.0) == [], "its dial has not ended yet"
    assert plan.status()[A].next_attempt is None
    plan.dial_ended(A, 4.0)
    assert plan.take_dials(4.0) == due


@pytest.mark.parametrize("max_dials", [2, 64])
def test_dial_priority(max_dials):
    plan = connect_all(make_plan(max_dials=max_dials, rng=lambda: 0.0), A)
    plan.apply_discovery(complete(A, B), 1.0)
    plan.take_dials(1.0)
    fail(plan, B, 1.0)
    plan.apply_discovery(complete(A, B, C), 2.0)
    plan.down(A, "lost", 2.0)
    assert [plan.take_dials(2.0, limit=1) for _ in range(2)] == [[A], [C]]


def test_new_peer_comes_before_a_silent_one():
    plan = connect_all(make_plan(rng=lambda: 0.0), A)
    plan.down(A, "silent", 1.0)
    plan.apply_discovery(complete(A, B), 2.0)
    assert plan.take_dials(2.0) == [B, A]


def test_cancelled_dial_keeps_its_place_in_the_queue():
    plan = make_plan()
    plan.apply_discovery(complete(A), 1.0)
    assert plan.take_dials(1.0) == [A]
    plan.apply_discovery(complete(A, B), 2.0)
    plan.apply_discovery(complete(A, B), 3.0)
    plan.force_dials(4.0)
    plan.dial_ended(A, 5.0)
    plan.force_dials(6.0)
    assert [plan.status()[name].next_attempt for name in (A, B)] == [1.0, 2.0]
    assert plan.take_dials(6.0) == [A, B]


def test_only_first_dials_are_hurried():
    plan = connect_all(make_plan(), A)
    plan.down(A, "left", 1.0)
    plan.apply_discovery(complete(A, B), 1.0)
    plan.take_dials(1.0)
    fail(plan, B, 1.0)
    delayed = make_names(BURST_THRESHOLD, "z")
    plan.apply_discovery(complete(A, B, *delayed), 1.0)
    assert plan.take_dials(1.0) == []

    plan.hurry_first_dials(1.0)
    assert set(plan.take_dials(1.0)) == set(delayed)


def test_burst_delays_greater_names():
    lesser = set(make_names(BURST_THRESHOLD // 2, "a"))
    greater = set(make_names(BURST_THRESHOLD // 2, "z"))
    assert max(lesser) < LOCAL < min(greater)
    plan = make_plan()
    plan.apply_discovery(complete(*lesser, *greater), 0.0)
    assert set(plan.take_dials(0.0)) == lesser
    assert set(plan.take_dials(MAX_DIAL_DELAY)) == greater, "they are dialled after the delay"
    few = make_names(BURST_THRESHOLD - 1, "z")
    plan = make_plan()
    plan.apply_discovery(complete(*few), 0.0)
    assert set(plan.take_dials(0.0)) == set(few)


def test_unlisted_lost_peer_is_dialled():
    plan = connect_all(make_plan(prune_after=60.0), A, B)
    plan.apply_discovery(complete(A, B, C), 0.0)
    plan.take_dials(0.0)
    fail(plan, C, 0.0)
    plan.down(A, "lost", 10.0)
    assert plan.apply_discovery(complete(B), 10.0).dropped == {C}
    assert C not in plan.status()
    for now in (11.0, 69.0):
        assert plan.take_dials(now) == [A]
        fail(plan, A, now)
    assert plan.take_dials(71.0) == []
    assert plan.errors(71.0) == {}
    assert plan.apply_discovery(complete(B), 72.0).dropped == {A}


def test_lost_peer_is_dialled_again_when_it_is_relisted():
    plan = connect_all(make_plan(prune_after=60.0), A, B)
    plan.apply_discovery(complete(B), 10.0)
    plan.down(A, "lost", 69.95)
    assert plan.take_dials(71.0) == []
    plan.apply_discovery(complete(A, B), 72.0)
    assert plan.take_dials(72.0) == [A]


def test_earlier_omission_does_not_shorten_the_dialling_of_a_lost_peer():
    plan = connect_all(make_plan(prune_after=60.0), A, B)
    plan.apply_discovery(complete(B), 10.0)
    plan.apply_discovery(complete(A, B), 20.0)
    plan.down(A, "lost", 100.0)
    plan.apply_discovery(complete(B), 100.0)
    assert plan.take_dials(159.0) == [A]


def test_dormant_peers_are_bounded():
    plan = make_plan(max_dials=1000)
    plan.apply_discovery(complete(*make_names(MAX_DORMANT_PEERS + 5)), 0.0)
    for now in (1.0, 1.0 + DORMANT_AFTER, 2.0 + DORMANT_AFTER):
        plan.apply_discovery(partial(), now)
    assert len(plan.take_dials(now)) == MAX_DORMANT_PEERS


def test_dormant_peer_is_not_looked_up():
    plan = make_plan()
    plan.apply_discovery(complete(A), 0.0)
    plan.take_dials(0.0)
    refuse(plan, A, 0.0)
    for now in (1.0, 1.0 + DORMANT_AFTER):
        plan.apply_discovery(partial(), now)
    assert plan.awaiting_restart() == frozenset()


def test_renamed_peer_is_no_longer_dormant():
    plan = make_plan()
    plan.apply_discovery(complete(A), 0.0)
    for now in (1.0, 1.0 + DORMANT_AFTER):
        plan.apply_discovery(partial(), now)
    assert plan.dormant.keys() == {A}
    plan.rename(A, B, now)
    assert not plan.dormant


def test_former_peers_are_bounded(monkeypatch):
    monkeypatch.setattr("barnacle_trio._core.loop.plan.MAX_FORMER_PEERS", 100)
    plan = make_plan(prune_after=0.0)
    for generation in range(5):
        names = make_names(50, f"generation{generation}_")
        plan.apply_discovery(complete(*names), float(generation))
        for name in names:
            plan.up(name, float(generation))
            plan.down(name, "lost", float(generation))
    plan.apply_discovery(complete(A), 100.0)
    assert len(plan._peers) == 1
    assert len(plan._former_peers) == 100


def run_rounds(plan, *listed, times):
    """Apply the same result at each time and prune. Return the time and name of each prune."""
    pruned = []
    for now in times:
        plan.apply_discovery(complete(*listed), now)
        for name in plan.pruner.take(now):
            assert plan.down(name, "closed_by_us", now).reason == "pruned"
            assert plan.pruner.finish(name, now)
            pruned.append((now, name))
    return pruned


@pytest.mark.parametrize(
    ("options", "times", "pruned"),
    [
        ({"prune_after": 60.0}, range(5, 100, 5), [(65, B)]),
        ({"prune_after": 0.0}, [100.0, 101.0, 102.0], [(101.0, B)]),
        ({"prune_after": 1.0, "max_prune": 0.1}, range(1, 9), [(2, B)]),
        ({"prune_after": 1.0, "max_prune": 0.0}, range(1, 9), []),
    ],
    ids=["delay", "two_results_needed", "at_least_one", "max_prune_zero"],
)
def test_prune_after(options, times, pruned):
    assert run_rounds(connect_all(make_plan(**options), A, B), A, times=times) == pruned


def test_empty_result_and_relisting():
    plan = connect_all(make_plan(prune_after=10.0), A, B)
    assert run_rounds(plan, times=range(1, 100)) == []
    assert run_rounds(plan, A, times=[100.0, 106.0]) == []
    plan.apply_discovery(partial(B), 107.0)
    assert run_rounds(plan, A, times=[108.0, 117.0]) == []
    assert run_rounds(plan, A, times=[118.0]) == [(118.0, B)]
    plan = connect_all(make_plan(prune_after=0.0), A, B)
    for now in (1.0, 3.0):
        assert run_rounds(plan, A, times=[now]) == [], "two answers in a row are needed"
        plan.apply_discovery(complete(A, B), now + 1)


@pytest.mark.parametrize("prune", ["discovered", "all"])
def test_pruned_peer_may_reconnect(prune):
    plan = connect_all(make_plan(prune=prune, prune_after=10.0), A, B)
    assert run_rounds(plan, A, times=range(1, 20)) == [(11, B)]
    assert not plan.up(B, 20.0), "the peer is no longer managed"
    assert run_rounds(plan, A, times=range(21, 100)) == []
    assert plan.apply_discovery(complete(A, B), 100.0).adopted == {B}, (
        "listing makes it managed again"
    )
    assert run_rounds(plan, A, times=range(101, 120)) == [(111, B)]


def plan_with_pruned_peer(**options):
    """Create a plan that pruned `B` at 70 s. That run of `B` has the creation 1."""
    plan = connect_all(make_plan(**options), A, C)
    plan.apply_discovery(complete(A, B, C), 1.0)
    plan.up(B, 1.0, creation=1)
    assert run_rounds(plan, A, C, times=[10, 70]) == [(70, B)]
    return plan


@pytest.mark.parametrize(("creation", "pruned"), [(1, []), (2, [(140, B)])])
def test_pruned_peer_is_pruned_again_only_after_a_restart(creation, pruned):
    plan = plan_with_pruned_peer(prune="all")
    plan.up(B, 75.0, creation=creation)
    assert run_rounds(plan, A, C, times=[80, 140]) == pruned


def test_pruned_peer_that_dials_in_proves_sampling_once_it_is_listed():
    plan = plan_with_pruned_peer()
    plan.up(B, 75.0, creation=1)
    assert plan.pruner.sampling_warning(75.0) is None
    run_rounds(plan, A, B, C, times=[80])
    assert B in plan.pruner.sampling_warning(80.0)


@pytest.mark.parametrize("dials_in", [False, True])
def test_pruned_peer_that_displaces_another_shows_rotation(dials_in):
    plan = plan_with_pruned_peer()
    if dials_in:
        plan.up(B, 75.0, creation=1)
    run_rounds(plan, A, B, times=[80])
    plan.up(B, 81.0, creation=1)
    assert plan.intent(C, 200.0).listed


@pytest.mark.parametrize(
    ("before", "after"), [([LOCAL, A], [A, B]), ([A, B], [LOCAL, A])], ids=["omitted", "listed"]
)
def test_local_node_takes_part_in_rotation(before, after):
    plan = connect_all(make_plan(), LOCAL, A, B, C)
    run_rounds(plan, *before, times=[5])
    run_rounds(plan, A, C, *before, times=[10])  # `C` returns, which proves sampling.
    run_rounds(plan, *before, times=[15])
    run_rounds(plan, *after, times=[20])
    assert plan.intent(C, 200.0).listed


def test_max_prune():
    plan = connect_all(make_plan(prune_after=60.0, max_prune=0.3), A, *make_names(10))
    times = [at for at, _name in run_rounds(plan, A, times=range(1, 400))]
    waves = sorted(set(times))
    assert [times.count(at) for at in waves][:3] == [3, 2, 1], "30 % of 11, 8 and 6 peers"
    assert {b - a for a, b in pairwise(waves)} == {60}
    assert plan.pruner.held_back > 0


def test_max_prune_budget_holds_across_rounds():
    plan = connect_all(make_plan(prune_after=60.0, max_prune=0.5), A, B, C, D)
    run_rounds(plan, A, C, D, times=[1])
    assert run_rounds(plan, A, times=range(10, 120)) == [(61, B), (70, C)], "half of four peers"


@pytest.mark.parametrize(("first", "second"), [(B, C), (C, B)])
def test_peer_that_was_omitted_first_is_pruned_first(first, second):
    plan = connect_all(make_plan(max_prune=0.3), A, B, C)
    run_rounds(plan, A, second, times=[1])
    assert run_rounds(plan, A, times=[2, 100]) == [(100, first)]


def test_max_prune_counts_only_connected_peers():
    dead = make_names(10)
    plan = connect_all(make_plan(max_prune=0.5), A, B, C)
    run_rounds(plan, A, B, C, *dead, times=[1])
    assert run_rounds(plan, A, *dead, times=[2, 100]) == [(100, B)]


@pytest.mark.parametrize(("prune", "at"), [("discovered", 65), ("never", None)])
def test_time_of_pruning_is_reported(prune, at):
    plan = connect_all(make_plan(prune=prune), A, B)
    run_rounds(plan, A, times=[5])
    assert (plan.prune_at(A), plan.prune_at(B)) == (None, at)
    plan.down(B, "lost", 6.0)
    assert plan.prune_at(B) is None


def test_empty_result_postpones_nothing_for_draining_peer():
    plan = connect_all(Plan(LOCAL, PlanOptions(), is_draining=lambda _name: True), A)
    run_rounds(plan, times=[5])
    assert plan.pruner.postponement(100, empty_answer=True) is None


@pytest.mark.parametrize(("peers", "named"), [([A], f"{A}:"), ([A, B, C], f"{A} and 2 more:")])
def test_postponement_counts_its_peers(peers, named):
    plan = connect_all(make_plan(), *peers)
    run_rounds(plan, times=[5])
    assert named in plan.pruner.postponement(100, empty_answer=True).text


def test_barnacle_that_has_not_seen_a_peer_does_not_keep_it():
    plan = connect_all(Plan(LOCAL, PlanOptions(), neighbours=[make_plan()]), A, B)
    assert run_rounds(plan, A, times=[5, 65]) == [(65, B)]


def test_never_listed_peer_has_no_intent():
    plan = make_plan()
    plan.up(A, 0.0)
    assert plan.intent(A, 0.0) is None


def test_status_can_be_limited_to_some_peers():
    assert connect_all(make_plan(), A, B).status([A, C]).keys() == {A}


def test_repeated_report_of_a_connection_is_ignored():
    plan = connect_all(make_plan(), A)
    assert not plan.up(A, 1.0)
    assert plan.absent_count == 0


def test_renaming_does_not_list_an_unlisted_peer():
    plan = connect_all(make_plan(), A, B)
    plan.down(B, "lost", 1.0)
    run_rounds(plan, A, times=[2])
    plan.rename(B, C, 3.0)
    assert plan.listed_count == 1


@pytest.mark.parametrize("kept", [5, 60, 300])
@pytest.mark.parametrize("share", [0.01, 0.2, 0.4, 0.9])
@pytest.mark.parametrize("sizes", [(5, 20), pytest.param((200,), marks=pytest.mark.slow)], ids=str)
def test_sampling_prunes_no_healthy_peer(sizes, share, kept):
    rng = random.Random(kept)
    for number in sizes:
        names = [LOCAL, *make_names(number - 1)]
        plan = make_plan()
        chosen = []
        for now in range(0, 3600, 5):
            if now % kept == 0:
                chosen = rng.sample(names, max(1, round(share * number)))
            assert run_rounds(plan, *chosen, times=[now]) == [], number
            connect_all(plan, *chosen, now=now)
        if share > 0.1:
            assert 'pass prune="never"' in plan.pruner.sampling_warning(3600)


@pytest.mark.parametrize(("knows_all", "at"), [(True, 65), (False, 5 + 30 * 60)])
def test_replacement_suggests_sampling(knows_all, at):
    plan = connect_all(make_plan(knows_all=knows_all), A, B)
    assert run_rounds(plan, A, C, times=range(5, 2000, 5)) == [(at, B)]
    assert plan.pruner.sampling_warning(10.0) is None, "a replacement is only a hint"


def test_replacement_after_an_empty_result_suggests_sampling():
    plan = connect_all(make_plan(), A, B)
    run_rounds(plan, times=[1])
    assert run_rounds(plan, A, C, times=[5, 65]) == []


def test_proof_of_sampling_expires():
    plan = connect_all(make_plan(), A, B)
    run_rounds(plan, A, times=[5])
    run_rounds(plan, A, B, times=[10])
    assert plan.pruner.sampling_warning(9 + 30 * 60) is not None
    assert plan.pruner.sampling_warning(10 + 30 * 60) is None

    run_rounds(plan, A, C, times=[2000])
    assert plan.pruner.sampling_warning(2000) is None, "a replacement does not renew the proof"


def test_formerly_listed_peer_that_dials_in_during_sampling_counts_as_listed():
    plan = connect_all(make_plan(), A, B)
    for now, listed in enumerate([(A, B, C), (A,), (A, B)], start=1):
        run_rounds(plan, *listed, times=[now])
    plan.up(C, 5.0)
    assert plan.intent(C, 5.0).listed


def test_sampling_is_no_problem_without_pruning():
    plan = connect_all(make_plan(prune="never"), A, B)
    run_rounds(plan, A, times=[5])
    run_rounds(plan, A, B, times=[10])
    assert plan.pruner.sampling_warning(10) is None


@pytest.mark.parametrize(
    "steps", ["lose, reconnect", "lose, omit, reconnect, list", "omit, lose, list"]
)
def test_outage_of_a_peer_does_not_prove_sampling(steps):
    plan = make_plan()
    plan.apply_discovery(complete(A, B), 0.0)
    plan.up(B, 0.0, creation=1)
    for now, step in enumerate(steps.split(", "), start=1):
        match step:
            case "lose":
                plan.down(B, "lost", now)
            case "reconnect":
                plan.up(B, now, creation=1)
            case "omit":
                plan.apply_discovery(complete(A), now)
            case "list":
                plan.apply_discovery(complete(A, B), now)
    assert plan.pruner.sampling_warning(now) is None


def test_rolling_maintenance_is_pruned():
    """A complete source may list a pruned node again, which is not a sign of sampling."""
    plan = make_plan(knows_all=True)
    for answer, times, out in (([A, B], (0,), []), ([A], (5, 65), [(65, B)]), ([A, B], (100,), [])):
        assert run_rounds(plan, C, *answer, times=times) == out
        for name in plan.take_dials(times[-1]):
            plan.up(name, times[-1], creation=7)
            plan.dial_ended(name, times[-1])
    assert run_rounds(plan, A, B, times=(200, 260)) == [(260, C)]


def test_intermittent_peer_is_pruned_once():
    plan = make_plan()
    times = []
    for now in range(0, 1800, 5):
        away = now % 200 >= 100
        times += [at for at, _name in run_rounds(plan, *([A] if away else [A, B]), times=[now])]
        for name in plan.take_dials(now):
            plan.up(name, now, creation=7)
            plan.dial_ended(name, now)
    assert times == [160]


@pytest.mark.parametrize("knows_all", [True, False])
@pytest.mark.parametrize("reason", ["left", "lost"])
@pytest.mark.parametrize("unlisted_at", [[], [15], [15, 80]], ids=["stale", "recent", "forgotten"])
def test_reused_name_does_not_postpone_pruning(knows_all, reason, unlisted_at):
    plan = connect_all(make_plan(knows_all=knows_all), A, C)
    plan.apply_discovery(complete(A, B, C), 1.0)
    plan.up(B, 1.0, creation=1)
    plan.down(B, reason, 10.0)
    run_rounds(plan, A, C, times=unlisted_at)

    plan.up(B, 81.0, creation=2)
    assert run_rounds(plan, A, C, times=[85, 90]) == []
    run_rounds(plan, A, B, C, times=[95])

    assert plan.pruner.sampling_warning(95.0) is None
    assert run_rounds(plan, A, B, times=[100, 160]) == [(160, C)]


def test_returning_incarnation_postpones():
    plan = connect_all(make_plan(), A, B)
    plan.down(B, "lost", 10.0)
    run_rounds(plan, A, times=[15])
    plan.up(B, 16.0, creation=2)
    run_rounds(plan, A, B, times=[20])

    run_rounds(plan, A, times=[25])
    run_rounds(plan, A, B, times=[30])

    assert B in plan.pruner.sampling_warning(30.0)


@pytest.mark.parametrize(
    ("first_creation", "creation", "pruned_at"),
    [(1, 1, 65), (1, 2, 120), (0, 2, 120)],
    ids=["same", "new", "first unknown"],
)
def test_new_incarnation_gets_the_full_prune_after(first_creation, creation, pruned_at):
    plan = make_plan()
    plan.apply_discovery(complete(A, B), 0.0)
    plan.up(B, 0.0, creation=first_creation)
    run_rounds(plan, A, times=[5, 10])
    plan.down(B, "lost", 55.0)
    plan.up(B, 56.0, creation=creation)

    assert run_rounds(plan, A, times=range(60, 200, 5)) == [(pruned_at, B)]


def test_quarantine_doubles_to_a_minute():
    plan = make_plan()
    now = 0.0
    delays = []
    plan.apply_discovery(complete(A), now)
    for _ in range(12):
        assert plan.take_dials(now) == [A]
        assert plan.awaiting_restart() == frozenset(), "a dial makes a lookup unnecessary"
        delays.append(refuse(plan, A, now))
        now += delays[-1]
    assert delays[:4] == [5.0, 10.0, 20.0, 40.0]
    assert delays[-2:] == [60.0, 60.0]
    assert plan.up(A, now)
    plan.down(A, "lost", now + 1.0)
    assert plan.status()[A].state == "backing_off"
    plan.take_dials(now + 2.0)
    assert refuse(plan, A, now + 2.0) == 60.0, "a short connection keeps the refusal count"
    plan.up(A, now + 3.0)
    plan.down(A, "lost", now + 33.0)
    plan.take_dials(now + 34.0)
    assert refuse(plan, A, now + 34.0) == 5.0, "a stable connection resets the count"


def test_new_location_ends_quarantine():
    plan = make_plan()
    plan.apply_discovery(complete(A, B), 0.0)
    plan.take_dials(0.0)
    refuse(plan, A, 0.0, location=4711)
    refuse(plan, B, 0.0, location=None)
    assert plan.awaiting_restart() == {A}, "the location of B is unknown"
    for name, location in ((A, None), (A, 4711), (B, 4712)):
        assert not plan.record_location(name, location, 1.0)
    assert plan.take_dials(1.0) == []
    assert plan.record_location(A, 4712, 1.0)
    assert plan.status()[A].state == "backing_off"
    assert plan.take_dials(1.0) == [A]
    assert refuse(plan, A, 1.0) == 5.0, "a restart resets the refusal count"


def test_quarantine_is_not_shortened():
    plan = make_plan(max_dials=2000)
    many = make_names(1200)
    now = 0.0
    plan.apply_discovery(complete(A, B, *many), now)
    for _ in range(13):  # The last quarantine lasts a minute.
        plan.take_dials(now)
        now += refuse(plan, A, now)
    for name in many:
        fail(plan, name, now - 60)
    for name in many:
        plan.up(name, now - 59)
    plan.apply_discovery(complete(A, B, *many), now - 58)
    assert plan.status()[A].next_attempt == now


def plan_with_departed_peer(**options):
    """Create a plan whose only peer left the cluster at 100 s."""
    plan = connect_all(make_plan(**options), A, now=99.0)
    plan.down(A, "left", 100.0)
    return plan


@pytest.mark.parametrize("poll_interval", [0.1, 60.0])
def test_departed_peer_is_dialled_like_a_lost_one(poll_interval):
    plan = plan_with_departed_peer(poll_interval=poll_interval)
    plan.apply_discovery(complete(A), 100.0)
    assert plan.take_dials(100.3) == [A]
    plan.up(A, 111.0)
    plan.dial_ended(A, 111.0)
    plan.down(A, "lost", 112.0)
    assert not plan.apply_discovery(complete(B), 112.0).dropped, (
        "a peer that returned is wanted again"
    )


def test_departed_peer_needs_relisting():
    plan = plan_with_departed_peer()
    plan.apply_discovery(complete(B), 101.0)
    assert plan.take_dials(150.0) == [B]
    assert plan.apply_discovery(complete(B), 150.0).dropped == {A}
    plan.apply_discovery(complete(A, B), 151.0)
    assert plan.take_dials(151.0) == [A]


def test_rescheduling_leaks_no_entries():
    plan = make_plan(max_dials=1)
    plan.apply_discovery(complete(A, B, C), 0.0)
    for _ in range(1000):
        for name in plan.take_dials(0.0):
            refuse(plan, name, 0.0)
        plan.force_dials(0.0)
    assert len(plan._queue._scheduled) < 100
    assert plan.force_dials(0.0) == {A, B, C}


class PlanModel:
    """Drives a plan with arbitrary steps, and checks its invariants."""

    def __init__(self):
        self.plan = make_plan(prune_after=20.0, max_prune=0.5, max_dials=3, rng=lambda: 0.5)
        self.now = 0.0
        self.listed = set()
        self.dialling = []

    def step(self, action, name, others):
        plan = self.plan
        now = self.now
        if action == "complete":
            plan.apply_discovery(complete(*others), now)
            self.listed |= others
            if others:
                self.prune(others)
        elif action == "partial":
            plan.apply_discovery(partial(*others), now)
            self.listed |= others
        elif action == "up":
            plan.up(name, now)
        elif action == "down":
            plan.down(name, "lost", now)
        elif action == "dial":
            taken = plan.take_dials(now)
            assert not set(taken) & set(self.dialling), "no peer has two dials in flight"
            self.dialling += taken
            is_full = len(self.dialling) == 3
            assert is_full or all(peer.next_attempt > now for peer in self.waiting())
        elif self.dialling:
            dialled = self.dialling.pop(0)
            plan.dial_ended(dialled, now)
            if action == "fail":
                plan.dial_failed(dialled, PeerUnreachable(""), now, silent=False)
            elif action == "refuse":
                plan.dial_failed(dialled, HandshakeRefused(""), now)

    def prune(self, others):
        before = len(self.plan.connected() & self.plan.status().keys())
        prunes = self.plan.pruner.take(self.now)
        assert len(prunes) <= max(1, before // 2)
        assert set(prunes) <= self.listed - others
        for name in prunes:
            self.plan.down(name, "closed_by_us", self.now)
            assert self.plan.pruner.finish(name, self.now)
            self.listed.discard(name)

    def check(self):
        plan = self.plan
        assert plan.connected() & plan.status().keys() == plan.connected() & self.listed
        assert len(self.dialling) <= 3
        assert all(peer.next_attempt is not None for peer in self.waiting())

    def waiting(self):
        """Yield the peers that must eventually be dialled."""
        for name, peer in self.plan.status().items():
            busy = self.plan.is_connected(name) or name in self.dialling
            if not busy and self.plan.intent(name, self.now).wanted:
                yield peer


NAMES = st.sampled_from([A, B, C, D])
STEPS = st.sampled_from(["complete", "partial", "up", "down", "dial", "fail", "refuse", "abort"])


@settings(max_examples=100)
@given(st.lists(st.tuples(STEPS, NAMES, st.frozensets(NAMES), st.floats(0, 15)), max_size=60))
def test_invariants_under_random_steps(steps):
    model = PlanModel()
    for action, name, others, elapsed in steps:
        model.now += elapsed
        model.step(action, name, others)
        model.check()


def test_own_name_is_recognized_in_any_case_of_the_host():
    plan = make_plan()
    plan.apply_discovery(complete(NodeName("local@H"), NodeName("LOCAL@h")), 0.0)
    assert plan.take_dials(0.0) == ["LOCAL@h"]


def test_connected_peer_is_not_mistaken_for_the_local_node():
    other = NodeName("local@H")
    plan = make_plan()
    plan.up(other, 0.0)
    assert plan.apply_discovery(complete(other), 1.0).adopted == {other}
