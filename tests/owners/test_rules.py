"""The rules of ownership on whole nodes: ordinary days with one owner, and what each wait says."""

from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import product

import pytest
import trio

from barnacle_trio import PeerUnreachable, epmd, open_barnacle, peers_of
from barnacle_trio._owners.rules.limits import ALONE_TIMEOUT
from tests.lab.simulation import open_simulation

A, B, C, D, E = (f"app@{host}" for host in "abcde")


class Cluster:
    """Nodes on separate hosts that compete for one lock."""

    def __init__(self, network, nursery):
        self.network = network
        self.nodes = {}
        self.owners = set()
        self._nursery = nursery
        self._scopes = {}

    async def start(self, name, strategy=None, *, competes=True, **options):
        async def run(task_status):
            with trio.CancelScope() as self._scopes[name]:
                async with AsyncExitStack() as stack:
                    node = await stack.enter_async_context(self.network.open_node(name, **options))
                    if strategy is not None:
                        await stack.enter_async_context(open_barnacle(strategy, node))
                    self.nodes[name] = node
                    task_status.started(node)
                    if competes:
                        await self._compete(node)
                    await trio.sleep_forever()

        return await self._nursery.start(run)

    async def _compete(self, node):
        while True:
            with suppress(PeerUnreachable):
                async with node.lock("job"):
                    assert not self.owners, f"{node.name} is a second owner"
                    self.owners.add(node.name)
                    try:
                        await trio.sleep_forever()
                    finally:
                        self.owners.remove(node.name)

    def stop(self, name):
        self._scopes[name].cancel()

    def split(self, side, rest):
        for one, other in product(side, rest):
            self.network.cut(one, other)

    def reason(self, name):
        return self.nodes[name].status().stopped.reason


@pytest.fixture
def open_cluster(network):
    @asynccontextmanager
    async def open_cluster():
        async with trio.open_nursery() as nursery:
            yield Cluster(network, nursery)
            nursery.cancel_scope.cancel()

    return open_cluster


def registry(names):
    """Return a strategy that lists what ``names`` holds at that moment."""

    async def find_nodes(_local):
        return list(names)

    return find_nodes


async def test_cold_start_under_a_cached_empty_list_has_one_owner(
    autojump_clock, open_cluster, caplog
):
    listed = []
    async with open_cluster() as cluster:
        for name in A, B, C:
            await cluster.start(name, registry(listed))
        await trio.sleep(30)
        assert not cluster.owners
        assert cluster.reason(A).endswith("when one connects, or else after 36 s")
        assert "this node has just started" in caplog.text

        listed += A, B, C
        await trio.sleep(7)
        assert len(cluster.owners) == 1


async def test_first_node_of_several_hosts_owns_after_its_wait(autojump_clock, open_cluster):
    async with open_cluster() as cluster:
        await cluster.start(A, epmd([A, B, C]))
        await trio.sleep(ALONE_TIMEOUT - 1)
        assert not cluster.owners
        await trio.sleep(2)
        assert cluster.owners == {A}


@pytest.mark.parametrize(
    ("name", "listed"), [(A, [A, "other@a"]), ("app@127.0.0.1", []), ("app@localhost", [B])]
)
async def test_single_host_owns_immediately(autojump_clock, open_cluster, name, listed):
    async with open_cluster() as cluster:
        await cluster.start(name, registry(listed))
        await trio.sleep(0.1)
        assert cluster.owners == {name}


@pytest.mark.slow
async def test_node_with_a_new_cookie_waits_for_the_old_one(autojump_clock, open_cluster):
    async with open_cluster() as cluster:
        await cluster.start(B, epmd([B]), cookie="old")
        await cluster.start(A, epmd([A, B]), cookie="new")
        await trio.sleep(600)
        assert cluster.owners == {B}
        assert "another cookie" in cluster.reason(A)

        cluster.stop(B)
        await trio.sleep(5)
        assert cluster.owners == {A}


@pytest.mark.slow
async def test_callers_that_vanish_stop_no_worker(autojump_clock, open_cluster):
    async with open_cluster() as cluster:
        for name in D, E:
            await cluster.start(name, epmd([D, E]))
        for name in A, B, C:
            await cluster.start(name, epmd([D, E]), competes=False)
        await trio.sleep(10)
        [owner] = cluster.owners

        cluster.split([A, B, C], [D, E])
        await trio.sleep(600)
        assert cluster.owners == {owner}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "remedy"),
    [
        (epmd, "when you remove them from the list or set allow_minority"),
        (registry, "when discovery has omitted them for 60 s"),
        (peers_of, "when this node restarts"),
    ],
)
async def test_second_of_two_stops_with_the_remedy_of_its_strategy(
    autojump_clock, open_cluster, strategy, remedy
):
    async with open_cluster() as cluster:
        for name in A, B:
            await cluster.start(name, strategy([A, B]))
        await trio.sleep(10)

        cluster.split([A], [B])
        await trio.sleep(600)
        assert cluster.owners == {A}
        assert cluster.reason(B).endswith(f"that ends when they return, or {remedy}")


async def test_allow_minority_lets_the_second_of_two_take_over(autojump_clock, open_cluster):
    async with open_cluster() as cluster:
        await cluster.start(A, epmd([A, B]), competes=False)
        await cluster.start(B, epmd([A, B]), allow_minority=True)
        await trio.sleep(10)

        cluster.split([A], [B])
        await trio.sleep(600)
        assert cluster.owners == {B}


@pytest.mark.slow
async def test_wait_after_an_exit_shows_in_the_log_and_the_status(
    autojump_clock, open_cluster, caplog
):
    async with open_cluster() as cluster:
        for name in (A, B, C, D, E):
            await cluster.start(name, epmd([A, B, C, D, E]), competes=name == A)
        await trio.sleep(5)
        cluster.split([A, B], [C, D, E])
        await trio.sleep(15)
        assert "only 2 of 5" in cluster.reason(A)

        cluster.stop(C)
        for name in (A, B):  # A dial now shows the exit, so two of four are enough.
            cluster.network.heal(name, C)
        await trio.sleep(10)
        assert "a peer has exited during a stop" in cluster.reason(A)
        assert not cluster.owners
        assert "can run here again" not in caplog.text

        await trio.sleep(20)
        assert cluster.nodes[A].status().stopped is None
        assert cluster.owners == {A}


async def test_slow_member_does_not_cancel_a_singleton_whose_name_only_it_stores(autojump_clock):
    runs = []

    async def job():
        runs.append(trio.current_time())
        await trio.sleep_forever()

    async with open_simulation(None, "") as cluster:
        cluster.hosts += "abc"
        for host in "abc":
            await cluster.start(host, member=host != "c")
        await trio.sleep(5)
        cluster.network.split("a", "b")
        await trio.sleep(15)
        cluster["c"].start_soon(cluster["c"].node.run_singleton, "reports", job)
        await trio.sleep(5)
        [store] = [host for host in "ab" if await cluster[host].node.whereis_name("reports")]

        await cluster[store].freeze(6)
        await trio.sleep(20)
        assert len(runs) == 1
