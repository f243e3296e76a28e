"""An owner that resumes from a pause does not rely on peers that may have freed its grants."""

import asyncio
import sys
import time
from contextlib import asynccontextmanager, suppress
from functools import partial

import anyio
import pytest
import trio

import barnacle_trio
from barnacle_trio import PeerUnreachable, Shards, aio, remote
from barnacle_trio._beam.connections.network import seconds_since_packet
from barnacle_trio._node.monitoring import pauses, watchdog
from tests.lab.simulation import open_simulation
from tests.support.beam import COOKIE, unique

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs TCP_INFO and epoll")


async def hold_lock(process):
    while True:
        with suppress(PeerUnreachable):
            async with process.node.lock("job"):
                with process.cluster.witness.owning(process.name, "job"):
                    await trio.sleep_forever()


@asynccontextmanager
async def open_cluster():
    """Open a cluster in which ``a`` owns a lock, and ``b`` and ``c`` want it."""
    async with open_simulation(hosts="abc") as cluster:
        for host in "abc":
            await trio.sleep(4)
            cluster[host].start_soon(hold_lock, cluster[host])
        await trio.sleep(2)
        assert owners(cluster) == "a"
        yield cluster


def owners(cluster):
    return "".join(sorted(name.basename for name in cluster.witness.owners("job")))


@pytest.mark.parametrize(("split_after", "seconds"), [(0.5, 19), (10, 35), (-9, 12)])
async def test_owner_that_was_blocked_in_a_split_cancels(autojump_clock, split_after, seconds):
    async def split():
        await trio.sleep(10 + split_after)
        cluster.network.split("a", "bc")

    async with open_cluster() as cluster:
        cluster.nursery.start_soon(split)
        await trio.sleep(10)
        await cluster["a"].block(seconds)
        await trio.sleep(0.01)
        assert "a" not in owners(cluster)


@pytest.mark.parametrize("pause", ["block", "freeze"])
@pytest.mark.parametrize("delay", [0, 3, 6])
async def test_short_pause_in_a_split_gives_no_second_owner(autojump_clock, pause, delay):
    async with open_cluster() as cluster:
        cluster.network.split("a", "bc")
        await trio.sleep(delay)
        await getattr(cluster["a"], pause)(9.9)
        await trio.sleep(max(0.01, 4.7 - delay))
        assert "a" not in owners(cluster)


@pytest.mark.parametrize("phase", [0, 1, 2])
@pytest.mark.parametrize("seconds", [6, 9.5])
async def test_split_at_the_end_of_a_short_freeze_gives_no_second_owner(
    autojump_clock, seconds, phase
):
    async with open_cluster() as cluster:
        await trio.sleep(phase)
        cluster.nursery.start_soon(cluster["a"].freeze, seconds)
        await trio.sleep(min(seconds, 7) - 0.1)
        cluster.network.split("a", "bc")
        # The peers may have last heard of it 3 s before the freeze, and free its grants 20 s later.
        await trio.sleep(15 - min(seconds, 7))
        assert "a" not in owners(cluster)


async def test_connection_that_closed_during_a_long_block_has_no_time_to_return(autojump_clock):
    async with open_cluster() as cluster:
        cluster.nursery.start_soon(cluster["a"].block, 12)
        await trio.sleep(0.5)
        cluster.network.reset("a", "bc")
        cluster.network.split("a", "bc")
        await trio.sleep(11.51)
        assert "a" not in owners(cluster)


async def reset_during_short_block(cluster):
    cluster.nursery.start_soon(cluster["a"].block, 4)
    await trio.sleep(1)
    cluster.network.reset("a", "bc")


async def peers_drain_during_block(cluster):
    cluster.nursery.start_soon(cluster["a"].block, 40)
    await cluster["b"].drain(1)
    await cluster["c"].drain(1)


async def one_link_is_cut_during_block(cluster):
    cluster.network.split("a", "b")
    await cluster["a"].block(30)


async def all_block(cluster):
    for host in "abc":
        cluster.nursery.start_soon(cluster[host].block, 50)


async def all_freeze_briefly(cluster):
    for host in "abc":
        cluster.nursery.start_soon(cluster[host].freeze, 9.4)


@pytest.mark.parametrize(
    "fault",
    [
        reset_during_short_block,
        peers_drain_during_block,
        one_link_is_cut_during_block,
        all_block,
        all_freeze_briefly,
    ],
)
async def test_harmless_pause_cancels_nothing(autojump_clock, fault):
    async with open_cluster() as cluster:
        await fault(cluster)
        await trio.sleep(60)
        assert [tenure.ending for tenure in cluster.witness.tenures] == [""], cluster.witness


async def test_suspension_of_all_nodes_disconnects_none(autojump_clock):
    async with open_cluster() as cluster:
        sockets = list(cluster.network.sockets)
        for host in "abc":
            cluster.nursery.start_soon(cluster[host].freeze, 100)
        await trio.sleep(130)
        assert cluster.network.sockets == sockets
        assert len(owners(cluster)) == 1


@needs_linux
async def test_kernel_dates_data_that_has_not_been_read():
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with (
        listener,
        await trio.testing.open_stream_to_socket_listener(listener) as near,
        await listener.accept() as far,
    ):
        await far.send_all(b"x")
        await trio.sleep(0.1)
        assert 0.05 < seconds_since_packet(near) < 60
        await far.send_eof()
        while await near.receive_some():
            pass
        assert seconds_since_packet(near) is None


# -- The order of a cancellation and the owner's code, in a real event loop ------------------------

KEYS = Shards("thawed", str)


async def under_lock(node, _tasks, work):
    with suppress(PeerUnreachable):
        async with node.lock("job"):
            await work()


async def as_singleton(node, tasks, work):
    is_on_trio = trio.lowlevel.in_trio_task()
    tasks.start_soon(node.run_singleton, "job", work if is_on_trio else aio.in_asyncio(work))


async def under_shard(node, tasks, work):
    @remote(shards=KEYS, name="work")
    async def by_key(key: str) -> None:
        await work()

    tasks.start_soon(node.serve, by_key)
    with suppress(barnacle_trio.BarnacleError):
        await node.run(by_key, "key")


@pytest.mark.slow
@pytest.mark.parametrize("own", [under_lock, as_singleton, under_shard])
@pytest.mark.parametrize("library", ["trio", pytest.param("asyncio", marks=needs_linux)])
@pytest.mark.parametrize("is_frozen", [True, False], ids=["frozen", "blocked"])
def test_sleep_ends_normally_only_if_the_process_has_ticked(library, own, is_frozen, monkeypatch):
    monkeypatch.setattr(pauses, "PAUSE_THRESHOLD", 0.1)
    monkeypatch.setattr(watchdog, "BLOCKED_THRESHOLD", 100 if is_frozen else 0.1)
    monkeypatch.setattr(watchdog, "CHECK_INTERVAL", 0.05)
    api = aio if library == "asyncio" else barnacle_trio
    open_node = partial(api.open_node, cookie=COOKIE, member=True, failure_timeout=1.2)
    outcomes = []

    async def main():
        async def work():
            has_started.set()
            try:
                await anyio.sleep(1)
                outcomes.append("continued")
            except trio.Cancelled, asyncio.CancelledError:
                outcomes.append("cancelled")
                raise
            finally:
                has_ended.set()

        has_started, has_ended = anyio.Event(), anyio.Event()
        async with (
            open_node(unique("owner")) as node,
            open_node(unique("peer")) as peer,
            anyio.create_task_group() as tasks,
        ):
            await node.connect(peer.name)
            tasks.start_soon(own, node, tasks, work)
            await has_started.wait()
            time.sleep(2)  # noqa: ASYNC251 - without ticks, this is a freeze
            await has_ended.wait()
            tasks.cancel_scope.cancel()

    anyio.run(main, backend=library)
    assert outcomes[0] == ("cancelled" if is_frozen else "continued")
