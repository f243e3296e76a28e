"""A lock or a singleton has one owner under each fault, and gets the next one in time."""

from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio

from barnacle_trio import Atom, PeerUnreachable, epmd
from barnacle_trio._owners.names.merging import SETTLE_TIME
from tests.lab.simulation import DISCOVERIES, REGISTRY, open_simulation

JOB = Atom("job")
# The promised seconds until the next owner starts.
AFTER_EXIT = 1
AFTER_SILENCE = 25


async def hold_lock(process):
    while True:
        with suppress(PeerUnreachable):
            async with process.node.lock(JOB):
                await own(process)


async def run_singleton(process):
    await process.node.run_singleton(JOB, partial(own, process))


async def own(process):
    with process.cluster.witness.owning(process.name, JOB):
        await trio.sleep_forever()


@pytest.fixture(params=[hold_lock, run_singleton], ids=["lock", "singleton"])
def contend(request):
    return request.param


@pytest.fixture
def open_cluster(contend):
    """A function that opens a settled cluster, in which every node wants the job."""

    @asynccontextmanager
    async def open_settled(hosts, *, owner="a", **options):
        async def program(process):
            if process.host != owner:
                await settled.wait()
            with suppress(trio.ClosedResourceError):  # The node has drained.
                await contend(process)

        settled = trio.Event()
        member = contend is run_singleton
        async with open_simulation(program, hosts, member=member, **options) as cluster:
            await trio.sleep(8)
            settled.set()
            await trio.sleep(2)
            assert owners(cluster) == owner
            yield cluster

    return open_settled


def owners(cluster):
    """Return the hosts that run the job."""
    return "".join(sorted(name.basename for name in cluster.witness.owners(JOB)))


async def expect_takeover(cluster, hosts, seconds):
    """Check that one of the hosts becomes the only owner in time, and never beside another."""
    await trio.sleep(seconds)
    assert owners(cluster) in set(hosts), cluster.witness
    assert not cluster.witness.overlaps(), cluster.witness


async def expect_no_change(cluster, seconds):
    before = str(cluster.witness)
    await trio.sleep(seconds)
    assert str(cluster.witness) == before


def expect_first_owner_only(cluster):
    assert [tenure.ending for tenure in cluster.witness.tenures] == [""], cluster.witness


# -- Exits ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("hosts", ["ab", "abc", "abcde"])
async def test_takeover_after_drain(autojump_clock, open_cluster, hosts):
    async with open_cluster(hosts) as cluster:
        cluster.nursery.start_soon(cluster["a"].drain)
        await expect_takeover(cluster, hosts[1:], AFTER_EXIT)


@pytest.mark.parametrize(
    ("crashed", "survivors"), [("a", "b"), ("a", "bc"), ("ab", "c"), ("abcd", "e")]
)
async def test_takeover_after_crashes(autojump_clock, open_cluster, crashed, survivors):
    async with open_cluster(crashed + survivors) as cluster:
        for host in crashed:
            cluster[host].kill()
        await expect_takeover(cluster, survivors, AFTER_EXIT)


@pytest.mark.slow
async def test_owner_survives_crash_of_all_others(autojump_clock, open_cluster):
    async with open_cluster("abcde") as cluster:
        for host in "bcde":
            cluster[host].kill()
        await trio.sleep(30)
        expect_first_owner_only(cluster)


@pytest.mark.parametrize("hosts", ["ab", "abc"])
async def test_takeover_after_host_vanishes(autojump_clock, open_cluster, hosts):
    async with open_cluster(hosts, owner="b") as cluster:
        cluster["b"].vanish()
        await expect_takeover(cluster, hosts.replace("b", ""), AFTER_SILENCE)


async def test_work_resumes_when_registry_omits_vanished_half(autojump_clock, open_cluster):
    async with open_cluster("abcd", discovery="registry") as cluster:
        cluster["a"].vanish()
        cluster["b"].vanish()
        await expect_no_change(cluster, AFTER_SILENCE)
        await expect_takeover(
            cluster, "cd", 80
        )  # The registry lists them for 30 s; then prune_after.


async def test_work_resumes_when_vanished_nodes_are_replaced(autojump_clock, open_cluster):
    async with open_cluster("abc", discovery="gossip") as cluster:
        cluster["a"].vanish()
        cluster["b"].vanish()
        await expect_no_change(cluster, 90)
        await cluster.start("d", "e")
        await expect_takeover(cluster, "cde", 10)


async def test_singleton_does_not_wait_for_member_that_has_exited(autojump_clock):
    async with open_simulation(hosts="abc", member=True) as cluster:
        await trio.sleep(1)
        await cluster["c"].close()
        await trio.sleep(1)
        # A member that has just joined can still have this message on its way.
        merges = cluster["a"].node._runtime.cluster._member.merges
        merges._introduce([cluster["c"].name], introduced_by=cluster["b"].name)
        await trio.sleep(SETTLE_TIME)
        cluster["a"].start_soon(run_singleton, cluster["a"])
        await expect_takeover(cluster, "a", AFTER_EXIT)


async def test_hand_over_waits_for_blocked_node(autojump_clock, open_cluster):
    async with open_cluster("abc") as cluster:
        cluster.nursery.start_soon(cluster["c"].block, 30)
        cluster.nursery.start_soon(cluster["a"].drain)
        await trio.sleep(29)
        assert not owners(cluster)
        await expect_takeover(cluster, "bc", 5)


# -- Partitions -----------------------------------------------------------------------------------

CUTS = {
    "both ways": lambda network, small, large: network.split(small, large),
    "outgoing": lambda network, small, large: network.cut_one_way(small, large),
    "incoming": lambda network, small, large: network.cut_one_way(large, small),
}


@pytest.mark.parametrize(
    ("small", "large"), [("a", "bc"), pytest.param("ab", "cde", marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("cut", CUTS)
async def test_small_side_stops_first(autojump_clock, open_cluster, cut, small, large):
    async with open_cluster(small + large) as cluster:
        CUTS[cut](cluster.network, small, large)
        await expect_takeover(cluster, large, AFTER_SILENCE)


@pytest.mark.slow
@pytest.mark.parametrize("discovery", DISCOVERIES)
async def test_small_side_stays_stopped(autojump_clock, open_cluster, discovery):
    async with open_cluster("abc", discovery=discovery) as cluster:
        cluster.network.split("a", ["b", "c", REGISTRY])
        await expect_takeover(cluster, "bc", AFTER_SILENCE)
        await expect_no_change(cluster, 150)

        cluster.network.heal_all()
        await expect_no_change(cluster, 30)
        cluster["b"].kill()
        cluster["c"].kill()
        await expect_takeover(cluster, "a", AFTER_EXIT)


@pytest.mark.parametrize(("small", "large"), [("a", "bc"), ("c", "ab")])
async def test_list_of_seeds_does_not_drop_the_other_nodes(autojump_clock, small, large):
    def only_seed(_cluster, _process):
        return epmd(["a@memory"])

    # Members connect to each other, although discovery lists only one of them.
    async with open_simulation(run_singleton, "abc", discovery=only_seed, member=True) as cluster:
        await trio.sleep(10)
        cluster.network.split(small, large)
        await expect_takeover(cluster, large, AFTER_SILENCE)
        await expect_no_change(cluster, 90)


@asynccontextmanager
async def open_star(spokes, **options):
    """Open a cluster whose nodes know only the hub ``a``, and in which ``b`` owns the job."""
    async with open_simulation(hosts="a", discovery=lambda *_: epmd(["a@memory"])) as cluster:
        await cluster.start("b", program=hold_lock, **options)
        await trio.sleep(5)
        await cluster.start(*spokes, program=hold_lock)
        await trio.sleep(7)
        assert owners(cluster) == "b"
        yield cluster


@pytest.mark.parametrize("hidden", [False, True])
async def test_owner_stops_when_it_loses_the_hub_of_a_star(autojump_clock, hidden):
    async with open_star("c", hidden=hidden) as cluster:
        cluster.network.split("b", "ac")
        await expect_takeover(cluster, "c", AFTER_SILENCE)
        await expect_no_change(cluster, 90)
        assert "missing: a@memory" in cluster["b"].node.status().stopped.reason


async def test_owner_in_a_star_survives_a_reset(autojump_clock):
    async with open_star("cdef") as cluster:
        cluster.network.reset("a", "b")
        await expect_no_change(cluster, 30)


async def test_listed_node_is_needed_once_a_star_has_shrunk_to_two(autojump_clock):
    async with open_star("c") as cluster:
        await cluster["c"].close()
        await trio.sleep(7)
        cluster["a"].vanish()
        await trio.sleep(AFTER_SILENCE)
        assert not owners(cluster)


async def test_listed_pair_is_no_star_while_a_script_visits_one_node(autojump_clock):
    def discovery(_cluster, process):
        return epmd(["b@memory"] if process.host == "s" else ["a@memory", "b@memory"])

    async with open_simulation(hosts="abs", discovery=discovery) as cluster:
        cluster["a"].start_soon(hold_lock, cluster["a"])
        await trio.sleep(7)
        await cluster["s"].close()
        cluster["b"].vanish()
        await trio.sleep(30)
        expect_first_owner_only(cluster)


async def test_lock_adds_no_idle_traffic_to_a_listed_pair(autojump_clock):
    async def count_idle_messages(program):
        async with open_simulation(hosts="ab") as cluster:
            cluster["a"].start_soon(program, cluster["a"])
            await trio.sleep(10)
            before = cluster["a"].node.status().node.sent_messages
            await trio.sleep(60)
            return cluster["a"].node.status().node.sent_messages - before

    assert await count_idle_messages(hold_lock) <= await count_idle_messages(own) + 1


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 4])
async def test_node_that_changes_sides_and_exits(autojump_clock, open_cluster, delay):
    async with open_cluster("abcd") as cluster:
        cluster.network.split("ab", "cd")
        await trio.sleep(30)
        cluster.network.heal_all()
        cluster.network.split("a", "bcd")
        await trio.sleep(delay)
        cluster["b"].kill()
        await expect_takeover(cluster, "cd", AFTER_SILENCE)


@pytest.mark.slow
async def test_owner_on_large_side_continues(autojump_clock, open_cluster):
    async with open_cluster("abcde", owner="e") as cluster:
        cluster.network.split("ab", "cde")
        await trio.sleep(80)
        cluster.network.heal_all()
        await trio.sleep(20)
        expect_first_owner_only(cluster)


async def test_closed_connections_are_not_exits(autojump_clock, open_cluster):
    async with open_cluster("abc") as cluster:
        cluster.network.split("a", "bc")
        cluster.network.reset("a", "bc")
        await trio.sleep(1.5)
        assert owners(cluster) == "a"
        await trio.sleep(1.5)
        assert not owners(cluster)
        await expect_no_change(cluster, 6.5)
        await expect_takeover(cluster, "bc", 3)


@pytest.mark.slow
async def test_node_that_restarts_on_small_side_takes_nothing(autojump_clock, open_cluster):
    async with open_cluster("abc") as cluster:
        cluster.network.split("a", "bc")
        await expect_takeover(cluster, "bc", AFTER_SILENCE)
        cluster["a"].kill()
        await cluster.start("a")
        await expect_no_change(cluster, 150)


@pytest.mark.parametrize(
    ("first", "second"), [("ab", "cd"), pytest.param("aef", "bcd", marks=pytest.mark.slow)]
)
async def test_half_with_first_name_takes_over(autojump_clock, open_cluster, first, second):
    async with open_cluster(first + second, owner="c") as cluster:
        cluster.network.split(first, second)
        await expect_takeover(cluster, first, AFTER_SILENCE)


async def test_half_with_first_name_continues(autojump_clock, open_cluster):
    async with open_cluster("abcd", owner="b") as cluster:
        cluster.network.split("ab", "cd")
        await trio.sleep(80)
        expect_first_owner_only(cluster)


@pytest.mark.parametrize("owner", "ab")
async def test_of_two_nodes_the_first_name_continues(autojump_clock, open_cluster, owner):
    async with open_cluster("ab", owner=owner) as cluster:
        cluster.network.split("a", "b")
        await expect_takeover(cluster, "a", AFTER_SILENCE)


async def test_two_owners_that_meet_are_both_cancelled(autojump_clock, open_cluster):
    async with open_cluster("ab", allow_minority=True) as cluster:
        cluster.network.split("a", "b")
        await trio.sleep(AFTER_SILENCE)
        assert owners(cluster) == "ab"

        cluster.network.heal_all()
        await trio.sleep(10)
        endings = [tenure.ending for tenure in cluster.witness.tenures]
        assert endings == ["cancelled", "cancelled", ""], cluster.witness


async def test_nodes_that_start_unlisted_wait(autojump_clock, contend):
    async with open_simulation(contend, discovery="registry") as cluster:
        await cluster.start("a", "b", "c", listed_after=15, member=contend is run_singleton)
        await trio.sleep(14)
        assert not owners(cluster)
        await expect_takeover(cluster, "abc", 15)


async def test_guests_keep_split_members_to_one_singleton(autojump_clock):
    async with open_simulation() as cluster:
        await cluster.start("a", "b", program=run_singleton, member=True)
        await cluster.start("c", "d")
        await trio.sleep(10)
        cluster.network.split("a", "b")
        await trio.sleep(80)
        expect_first_owner_only(cluster)


# -- Faults that must not disturb the owner --------------------------------------------------------


@pytest.mark.parametrize("link", ["ab", "bc"])
async def test_one_cut_link_cancels_nothing(autojump_clock, open_cluster, link):
    async with open_cluster("abc") as cluster:
        cluster.network.split(*link)
        await trio.sleep(80)
        cluster.network.heal_all()
        await trio.sleep(20)
        expect_first_owner_only(cluster)


async def reset(cluster):
    cluster.network.reset("a", "bc")
    await trio.lowlevel.checkpoint()


async def outage(cluster):
    cluster.network.split("a", "bc")
    await trio.sleep(5)
    cluster.network.heal_all()


async def packet_loss(cluster):
    cluster.network.loss = 0.3
    await trio.sleep(60)
    cluster.network.loss = 0


async def owner_holds_gil(cluster):
    await cluster["a"].freeze(6)


async def owner_blocks(cluster):
    await cluster["a"].block(20)


async def peers_block(cluster):
    cluster.nursery.start_soon(cluster["b"].block, 20)
    await cluster["c"].block(20)


@pytest.mark.parametrize(
    "delay", [0, pytest.param(2, marks=pytest.mark.slow)], ids="{} s later".format
)
@pytest.mark.parametrize(
    "fault", [reset, outage, packet_loss, owner_holds_gil, owner_blocks, peers_block]
)
async def test_short_fault_cancels_nothing(autojump_clock, open_cluster, fault, delay):
    async with open_cluster("abc", seed=delay) as cluster:
        await trio.sleep(delay)  # The time since the last tick decides how long the silence is.
        await fault(cluster)
        await trio.sleep(20)
        expect_first_owner_only(cluster)


# -- Freezes --------------------------------------------------------------------------------------


@pytest.mark.parametrize("hosts", ["ab", "abc"])
@pytest.mark.parametrize("is_cut_afterwards", [False, True])
async def test_frozen_owner_cancels_on_resuming(
    autojump_clock, open_cluster, hosts, is_cut_afterwards
):
    async with open_cluster(hosts, owner="b") as cluster:
        cluster.nursery.start_soon(cluster["b"].freeze, AFTER_SILENCE)
        if is_cut_afterwards:
            cluster.network.cut_one_way(hosts, "b")
        await trio.sleep(AFTER_SILENCE - 0.1)
        assert len(owners(cluster)) == 2
        await expect_takeover(cluster, hosts.replace("b", ""), 0.2)
        await expect_no_change(cluster, 30)


@pytest.mark.parametrize("seconds", [9, 11, 19])
async def test_freeze_of_any_length_leaves_one_owner(autojump_clock, open_cluster, seconds):
    async with open_cluster("abc") as cluster:
        await cluster["a"].freeze(seconds)
        await expect_takeover(cluster, "abc", 15)


@pytest.mark.parametrize("pause", ["freeze", "block"])
async def test_node_that_starts_beside_its_paused_peer_waits(autojump_clock, open_cluster, pause):
    async with open_cluster("ab", owner="b") as cluster:
        cluster["a"].kill()
        await trio.sleep(1)
        cluster.nursery.start_soon(getattr(cluster["b"], pause), 20)
        await cluster.start("a")
        await trio.sleep(15)
        assert "may still own something (missing: b@" in cluster["a"].node.status().stopped.reason
        await expect_takeover(cluster, "ab", 15)
        assert cluster["a"].node.status().stopped is None


async def test_wait_for_a_peer_that_stays_frozen_ends(autojump_clock, open_cluster):
    async with open_cluster("ab", owner="b") as cluster:
        cluster.nursery.start_soon(cluster["b"].freeze, 65)
        cluster["a"].kill()
        await cluster.start("a")
        await trio.sleep(60)
        assert owners(cluster) == "b"
        await trio.sleep(4)
        assert owners(cluster) == "ab"
        await expect_takeover(cluster, "a", 2)


async def test_two_new_nodes_wait_for_a_frozen_peer_too(autojump_clock, contend):
    async with open_simulation(hosts="a", member=contend is run_singleton) as cluster:
        cluster.nursery.start_soon(cluster["a"].freeze, 100)
        await cluster.start("b", program=contend)
        await expect_no_change(cluster, 5)
        await cluster.start("c", program=contend)
        await expect_no_change(cluster, 50)
        await expect_takeover(cluster, "bc", 15)


async def test_node_waits_for_a_paused_owner_once_the_witness_exits(autojump_clock, open_cluster):
    async with open_cluster("abc") as cluster:
        cluster.nursery.start_soon(cluster["a"].block, 20)
        cluster["b"].kill()
        await cluster.start("b")
        await trio.sleep(4)
        cluster["c"].kill()
        await expect_no_change(cluster, 15)
        await expect_takeover(cluster, "ab", 10)


async def test_first_name_that_starts_without_its_only_peer_continues(autojump_clock, open_cluster):
    async with open_cluster("ab") as cluster:
        cluster["b"].vanish()
        cluster["a"].kill()
        await cluster.start("a")
        await expect_takeover(cluster, "a", 4)


# -- Hidden nodes ---------------------------------------------------------------------------------


@pytest.mark.parametrize(("small", "large"), [("b", "cd"), ("de", "bc")])
async def test_hidden_owner_stops_with_its_side(autojump_clock, small, large):
    """Its peers do not count it, so it must not tip the balance in its own count."""
    async with open_simulation(hosts=small + large) as cluster:
        await cluster.start("a", program=hold_lock, hidden=True)
        await trio.sleep(5)
        for host in large:
            cluster[host].start_soon(hold_lock, cluster[host])
        cluster.network.split("a" + small, large)
        await expect_takeover(cluster, large, AFTER_SILENCE)


async def test_attempt_gives_way_to_a_hidden_owner_that_connects(autojump_clock):
    """Otherwise, it would refuse the hidden node, and then succeed without asking it."""

    def discovery(_cluster, process):
        return epmd([] if process.host == "a" else ["y@memory", "z@memory"])

    async with open_simulation(hosts="yz", discovery=discovery) as cluster:
        await cluster.start("a", program=hold_lock, hidden=True)
        await trio.sleep(5)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster["y"].block, 3)
            await trio.sleep(0.5)
            cluster["z"].start_soon(hold_lock, cluster["z"])
            await trio.sleep(0.5)
            await cluster["a"].node.connect("z@memory")
        await trio.sleep(5)
        expect_first_owner_only(cluster)


async def test_hidden_owner_that_connects_gets_the_grant_of_a_lost_owner(autojump_clock):
    def discovery(_cluster, process):
        return epmd([] if process.host == "a" else ["y@memory", "z@memory"])

    async with open_simulation(hosts="yz", discovery=discovery) as cluster:
        cluster["y"].start_soon(hold_lock, cluster["y"])
        await trio.sleep(5)
        cluster["z"].start_soon(hold_lock, cluster["z"])
        cluster["y"].vanish()
        await cluster.start("a", program=hold_lock, hidden=True)
        await trio.sleep(3)
        await cluster["a"].node.connect("z@memory")
        await trio.sleep(AFTER_SILENCE)
        assert owners(cluster) == "a"
        assert not cluster.witness.overlaps(), cluster.witness


async def test_hidden_owner_stops_at_the_loss_of_its_only_peer(autojump_clock):
    async with open_simulation(hosts="b") as cluster:
        await cluster.start("a", program=hold_lock, hidden=True)
        await trio.sleep(5)
        cluster["b"].vanish()
        await trio.sleep(AFTER_SILENCE)
        assert not owners(cluster)
