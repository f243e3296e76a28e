"""The faults of the simulated cluster look to real nodes as the real faults do."""

import pytest
import trio

from barnacle_trio import PeerDown, PeerUnreachable
from tests.lab.simulation import DISCOVERIES, open_simulation
from tests.support.witness import Tenure, Witness


def watch_losses(process):
    """Return a list that receives the reason and the delay of each lost connection."""
    since = trio.current_time()
    losses = []

    def record(change):
        if isinstance(change, PeerDown):
            losses.append((change.reason, trio.current_time() - since))

    process.node.subscribe(record)
    return losses


@pytest.mark.parametrize("discovery", DISCOVERIES)
async def test_nodes_connect(autojump_clock, discovery):
    async with open_simulation(hosts="abc", discovery=discovery) as cluster:
        await trio.sleep(10)
        assert [len(process.node.nodes.value) for process in cluster.living] == [2, 2, 2]


@pytest.mark.parametrize(
    ("fault", "reason", "min_delay", "max_delay"),
    [
        (lambda cluster: cluster["a"].kill(), "lost", 0, 0.1),
        (lambda cluster: cluster.network.reset("a", "b"), "lost", 0, 0.1),
        (lambda cluster: cluster["a"].vanish(), "silent", 6, 11),
        (lambda cluster: cluster.network.split("a", "b"), "silent", 6, 11),
        (lambda cluster: cluster.network.cut_one_way("a", "b"), "silent", 6, 11),
        (lambda cluster: cluster.network.cut_one_way("b", "a"), "silent", 6, 14),
        (lambda cluster: cluster.nursery.start_soon(cluster["a"].freeze, 20), "silent", 6, 11),
        (lambda cluster: cluster.nursery.start_soon(cluster["a"].block, 90), "silent", 60, 71),
    ],
    ids=["kill", "reset", "vanish", "split", "one way out", "one way in", "freeze", "block"],
)
async def test_peer_notices_fault(autojump_clock, fault, reason, min_delay, max_delay):
    async with open_simulation(hosts="ab") as cluster:
        await trio.sleep(5)
        losses = watch_losses(cluster["b"])
        fault(cluster)
        await trio.sleep(max_delay)
        [(found_reason, delay)] = losses
        assert found_reason == reason
        assert delay >= min_delay


async def test_data_is_retransmitted_after_outage(autojump_clock):
    async with open_simulation(hosts="ab") as cluster:
        await trio.sleep(5)
        async with cluster["b"].node.open_mailbox() as mailbox:
            cluster.network.split("a", "b")
            await cluster["a"].node.send(mailbox.pid, 1)
            await trio.sleep(2)
            cluster.network.heal_all()
            assert await mailbox.receive() == 1
        assert trio.current_time() == pytest.approx(5 + 0.2 + 0.4 + 0.8 + 1.6, abs=0.1)


async def test_killed_process_runs_no_code_and_can_be_restarted(autojump_clock):
    endings = []

    async def program(process):
        try:
            await trio.sleep(10)
        finally:
            endings.append(process)

    async with open_simulation(program, "ab") as cluster:
        await trio.sleep(5)
        cluster["a"].kill()
        await trio.sleep(10)
        assert endings == [cluster["b"]]
        with trio.fail_after(0.1), pytest.raises(PeerUnreachable):
            await cluster["b"].node.connect("a@memory")

        await cluster.start("a")
        await cluster["b"].node.wait_for_node("a@memory")
        await cluster["a"].drain()
        assert cluster.living == [cluster["b"]]


def test_witness_finds_overlaps_of_running_owners():
    times = iter([3, 5, 20, 20])
    witness = Witness(lambda: next(times))
    witness.tenures += [
        Tenure("a", "lock", 0, 6),
        Tenure("b", "lock", 2, 8),
        Tenure("c", "lock", 8),
        Tenure("a", "another lock", 1),
    ]
    with witness.frozen("a"):
        pass
    assert [(overlap.begin, overlap.end) for overlap in witness.overlaps()] == [(2, 3), (5, 6)]
