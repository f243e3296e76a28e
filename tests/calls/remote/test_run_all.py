"""`Node.run_all` in a simulated cluster: its result is whole, or it raises."""

import pickle  # noqa: TID251 - the test's own data
from collections import Counter
from contextlib import asynccontextmanager

import pytest
import trio

from barnacle_trio import (
    Atom,
    ConfigurationError,
    ConversionError,
    DiscoveryError,
    IncompleteError,
    JobTimeoutError,
    Overloaded,
    PeerUnreachable,
    ProcessDown,
    RemoteError,
    current_node,
    epmd,
    remote,
)
from barnacle_trio._calls.remote import census
from barnacle_trio.testing import open_memory_nodes
from tests.lab.simulation import DISCOVERIES, REGISTRY, open_simulation

runs = Counter()


@pytest.fixture(autouse=True)
def _reset():
    runs.clear()


@remote(raises=KeyError, max_concurrent=1)
async def host_of(seconds: float = 0, *, failing: str = "") -> str:
    host = current_node().name.basename
    runs[host] += 1
    await trio.sleep(seconds)
    if host in failing:
        raise KeyError(host)
    return host


@remote
async def relay(failing: str = "") -> int:
    return len(await current_node().run_all(host_of, failing=failing))


@remote(raises=IncompleteError)
async def listing_relay(failing: str) -> int:
    return await relay(failing)


async def serve(process):
    await process.node.serve(host_of, relay, listing_relay)


async def idle(_process):
    await trio.sleep_forever()


def only(hosts):
    """Return a discovery in which the caller ``z`` lists only ``hosts``, and nobody lists ``z``."""

    def discovery(cluster, process):
        if process.host == "z":
            return epmd([f"{host}@memory" for host in hosts])

        async def find_nodes(_local):
            return [other.name for other in cluster.processes.values() if other.host != "z"]

        return find_nodes

    return discovery


async def start_caller(cluster):
    await cluster.start("z", program=idle, hidden=True)
    return cluster["z"].node


@asynccontextmanager
async def open_cluster(hosts="abc", **options):
    """Yield a settled cluster, and a hidden node that has called all of its workers."""
    async with open_simulation(serve, hosts, **options) as cluster:
        await trio.sleep(6)
        caller = await start_caller(cluster)
        assert await hosts_reached(caller) == hosts
        runs.clear()
        yield cluster, caller


async def hosts_reached(node, *args):
    return "".join((await node.run_all(host_of, *args)).values())


async def incomplete(node, function=host_of, *args, **kwargs):
    with pytest.raises(IncompleteError) as caught:
        await node.run_all(function, *args, **kwargs)
    return caught.value


async def test_every_worker_runs_once_and_concurrently(autojump_clock):
    async with open_cluster() as (cluster, _caller):
        started_at = trio.current_time()
        results = await cluster["b"].node.run_all(host_of, 10)
        assert [*results.items()] == [(f"{host}@memory", host) for host in "abc"]
        assert runs == dict.fromkeys("abc", 1)
        assert trio.current_time() - started_at < 10.1


async def test_worker_that_has_just_started_meets_its_peers_first(autojump_clock):
    async with open_cluster() as (cluster, _caller):
        await cluster.start("d")
        assert (await hosts_reached(cluster["d"].node)).startswith("abc")


async def test_error_has_the_results_and_the_errors(autojump_clock):
    async with open_cluster() as (_cluster, caller):
        error = await incomplete(caller, failing="b")

    for copy in (error, pickle.loads(pickle.dumps(error))):  # noqa: S301
        assert copy.results == {"a@memory": "a", "c@memory": "c"}
        assert {name: type(cause) for name, cause in copy.errors.items()} == {"b@memory": KeyError}
        assert "host_of() has no result from 1 of 3 nodes" in str(copy)
        assert "b@memory: KeyError" in str(copy)


async def test_error_inside_a_served_function_reaches_its_caller_without_results(autojump_clock):
    async with open_cluster() as (_cluster, caller):
        assert await caller.run(relay) == 3
        with pytest.raises(RemoteError, match=r"IncompleteError.*b@memory"):
            await caller.run(relay, "b")
        with pytest.raises(IncompleteError, match="b@memory") as caught:
            await caller.run(listing_relay, "b")
        assert caught.value.results == caught.value.errors == {}


async def test_function_with_one_slot_can_call_itself_everywhere(autojump_clock):
    @remote(max_concurrent=1)
    async def spread(depth: int) -> int:
        return sum((await current_node().run_all(spread, depth - 1)).values()) if depth else 1

    async with open_simulation(lambda process: process.node.serve(spread), "ab") as cluster:
        await trio.sleep(6)
        assert await cluster["a"].node.run(spread.options(timeout=5), 2) == 4


async def test_healthy_call_needs_no_time(mock_clock, nursery):
    async with open_memory_nodes("a@memory", "b@memory") as (a, b):
        await a.connect(b.name)
        for node in (a, b):
            await nursery.start(node.serve, host_of)
        assert await hosts_reached(a) == "ab"


async def test_bad_calls_are_refused_before_anything_is_sent(autojump_clock):
    async with open_cluster() as (_cluster, caller):
        with pytest.raises(ConfigurationError, match="has the option node"):
            await caller.run_all(host_of.options(node="a@memory"))
        with pytest.raises(ConversionError):
            await caller.run_all(host_of, "soon")
        assert not runs


# -- waiting ---------------------------------------------------------------------------------------


async def test_without_a_worker_it_waits_like_run(autojump_clock, caplog):
    async with open_simulation(serve) as cluster:
        caller = await start_caller(cluster)
        with pytest.raises(JobTimeoutError, match="no connected node serves it"):
            await caller.run_all(host_of.options(timeout=10))
        with pytest.raises(Overloaded):
            await caller.run_all(host_of.options(start_timeout=1))
        assert "calls of host_of() are waiting" in caplog.text

        cluster.network.call_later(20, cluster.nursery.start_soon, cluster.start, "a")
        assert await hosts_reached(caller) == "a"


async def test_timeout_covers_the_whole_call(autojump_clock):
    async with open_cluster() as (cluster, caller):
        cluster.nursery.start_soon(cluster["b"].block, 5)
        started_at = trio.current_time()
        error = await incomplete(caller, host_of.options(timeout=2))
        assert trio.current_time() - started_at == pytest.approx(2)
        assert [*error.results.values()] == ["a", "c"]
        assert type(error.errors["b@memory"]) is JobTimeoutError


async def test_timeout_includes_the_wait_for_a_worker(autojump_clock):
    async with open_simulation(serve) as cluster:
        caller = await start_caller(cluster)
        cluster.network.call_later(5, cluster.nursery.start_soon, cluster.start, "a")
        with trio.fail_after(20.1):
            error = await incomplete(caller, host_of.options(timeout=20), 1000)
        assert "did not finish within 20 s" in str(error)


async def test_cancelling_frees_all_workers(autojump_clock):
    async with open_cluster() as (_cluster, caller):
        with trio.move_on_after(1):
            await caller.run_all(host_of, 1000)
        with trio.fail_after(1):
            assert await hosts_reached(caller) == "abc"


async def test_first_call_waits_for_a_busy_node_to_say_what_it_serves(autojump_clock):
    async with open_simulation(serve, "ab") as cluster:
        caller = await start_caller(cluster)
        await trio.sleep(6)
        cluster.nursery.start_soon(cluster["b"].block, 6)
        cluster["a"].node._runtime.census._report = lambda _request: census.Report()
        assert await hosts_reached(caller) == "ab"


# -- lost workers ----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("discovery", ["static", "gossip", "seeds"])
async def test_lost_worker_is_an_error_until_it_returns(autojump_clock, discovery):
    async with open_cluster(discovery=discovery) as (cluster, caller):
        cluster.network.split("c", "abz")
        await trio.sleep(200)
        error = await incomplete(caller)
        assert [*error.results.values()] == ["a", "b"]
        assert type(error.errors["c@memory"]) is PeerUnreachable
        assert "c@memory was lost, and may still be running" in str(error)

        cluster.network.heal_all()
        assert await hosts_reached(caller) == "abc"


async def test_worker_that_was_lost_before_the_first_call_is_an_error(autojump_clock):
    async with open_simulation(idle, "a", discovery="gossip") as cluster:
        await cluster.start("b", "c", program=serve)
        await trio.sleep(6)
        cluster.network.split("c", "ab")
        await trio.sleep(200)
        assert [*(await incomplete(cluster["a"].node)).errors] == ["c@memory"]


async def test_losing_the_only_worker_is_an_error(autojump_clock):
    async with open_cluster("a") as (cluster, caller):
        cluster["a"].vanish()
        await trio.sleep(20)
        assert [*(await incomplete(caller)).errors] == ["a@memory"]


@pytest.mark.slow
async def test_worker_that_discovery_has_dropped_is_forgotten(autojump_clock):
    async with open_cluster(discovery="registry") as (cluster, caller):
        cluster["c"].vanish()
        await trio.sleep(60)
        assert [*(await incomplete(caller)).errors] == ["c@memory"]
        await trio.sleep(45)
        assert await hosts_reached(caller) == "ab"


async def test_lost_node_that_is_no_worker_is_no_error(autojump_clock):
    async with open_cluster("ab") as (cluster, caller):
        await cluster.start("c", program=idle)
        await trio.sleep(6)
        cluster["c"].vanish()
        await trio.sleep(20)
        assert await hosts_reached(caller) == "ab"


async def test_crash_fails_only_the_running_call(autojump_clock):
    async with open_cluster() as (cluster, caller):
        cluster.network.call_later(1, cluster["c"].kill)
        error = await incomplete(caller, host_of, 2)
        assert type(error.errors["c@memory"]) is ProcessDown
        assert await hosts_reached(caller) == "ab"


async def test_restarted_worker_is_called_before_the_barnacle_dials_it(autojump_clock):
    async with open_simulation(
        serve,
        "ab",
        discovery=lambda _cluster, process: epmd(
            ["a@memory", "b@memory"] if process.host == "z" else []
        ),
    ) as cluster:
        caller = await start_caller(cluster)
        assert await hosts_reached(caller) == "ab"
        cluster["b"].kill()
        await trio.sleep(60)
        await cluster.start("b")
        await trio.sleep(0.01)
        assert await hosts_reached(caller) == "ab"


# -- workers that the caller has never met ---------------------------------------------------------


async def test_client_finds_the_workers_that_it_does_not_list(autojump_clock):
    async with open_cluster(discovery=only("a")) as (_cluster, caller):
        assert len(await caller.workers(host_of)) == 3


async def test_worker_that_only_others_reach_is_an_error(autojump_clock):
    async with open_simulation(serve, "abc", discovery=only("a")) as cluster:
        cluster.network.split("z", "c")
        await trio.sleep(6)
        error = await incomplete(await start_caller(cluster))
        assert [*error.errors] == ["c@memory"]
        assert "is a worker that other nodes reach" in str(error)


async def test_listed_node_is_an_error_unless_its_host_refuses(autojump_clock):
    async with open_simulation(serve, "a", discovery=only("axy")) as cluster:
        cluster.network.split("z", "x")
        error = await incomplete(await start_caller(cluster))
        assert [*error.errors] == ["x@memory"]
        assert "is listed by discovery" in str(error)


async def test_listed_node_with_another_cookie_is_no_error(autojump_clock):
    async with open_simulation(serve, "a") as cluster:
        await cluster.start("x", cookie="another_cookie_for_tests")
        assert await hosts_reached(await start_caller(cluster)) == "a"


async def test_new_caller_learns_that_a_listed_node_has_left(autojump_clock):
    async with open_simulation(serve, "abc") as cluster:
        await trio.sleep(6)
        await cluster["c"].drain()
        cluster.network.split("c", "abz")  # Its address is gone.
        assert await hosts_reached(await start_caller(cluster)) == "ab"


async def test_worker_without_discovery_does_not_answer_alone(autojump_clock):
    async with open_simulation(serve, discovery="registry") as cluster:
        cluster.network.split("a", [REGISTRY])
        await cluster.start("a")
        error = await incomplete(cluster["a"].node)
        assert type(error.errors["a@memory"]) is DiscoveryError
        assert not runs


@pytest.mark.parametrize("request_", [7, (Atom("remote:host_of"), [7, b"\xff", b"no name"])])
async def test_malformed_question_gets_an_answer(autojump_clock, request_):
    async with open_cluster("a") as (_cluster, caller):
        assert await caller.call((census.SERVICE, "a@memory"), request_) == ([], [])


# -- workers that are out of service ---------------------------------------------------------------


@pytest.mark.parametrize("cordoned", ["c", "abc"])
async def test_cordoned_worker_is_called(autojump_clock, cordoned):
    async with open_cluster() as (cluster, caller):
        for host in cordoned:
            await cluster[host].node.cordon()
        await trio.sleep(0.1)
        assert await hosts_reached(caller) == "abc"
        assert await hosts_reached(cluster["c"].node) == "abc"


async def test_cordoned_worker_is_found_through_other_workers(autojump_clock):
    async with open_simulation(serve, "abc", discovery=only("a")) as cluster:
        await trio.sleep(6)
        await cluster["c"].node.cordon()
        assert await hosts_reached(await start_caller(cluster)) == "abc"


async def test_lost_cordoned_worker_is_an_error(autojump_clock):
    async with open_cluster() as (cluster, caller):
        await cluster["c"].node.cordon()
        await trio.sleep(0.1)
        cluster["c"].vanish()
        await trio.sleep(20)
        assert [*(await incomplete(caller)).errors] == ["c@memory"]


async def test_cordoned_worker_that_has_drained_is_left_out(autojump_clock):
    async with open_cluster() as (cluster, caller):
        await cluster["c"].node.cordon()
        await cluster["c"].drain()
        assert await hosts_reached(caller) == "ab"


async def test_waiting_call_outlasts_a_cordon(autojump_clock):
    async with open_cluster() as (cluster, caller):
        cluster["a"].start_soon(cluster["a"].node.run, host_of.options(node="c@memory"), 8)
        cluster.network.call_later(1, cluster.nursery.start_soon, cluster["c"].node.cordon)
        await trio.sleep(0.1)
        assert await hosts_reached(caller) == "abc"


async def test_call_that_waits_at_a_draining_worker_is_withdrawn(autojump_clock):
    async with open_cluster() as (cluster, caller):
        cluster["a"].start_soon(cluster["a"].node.run, host_of.options(node="c@memory"), 8)
        cluster.network.call_later(1, cluster.nursery.start_soon, cluster["c"].drain)
        await trio.sleep(0.1)
        with trio.fail_after(1.5):
            assert await hosts_reached(caller) == "ab"


@pytest.mark.parametrize("discovery", DISCOVERIES)
@pytest.mark.slow
async def test_rolling_deployment_fails_no_call(autojump_clock, discovery):
    async def deploy():
        for old, new in zip("abc", "dec", strict=True):
            await trio.sleep(0.5)
            await cluster[old].drain()
            await cluster.start(new)
            await trio.sleep(1)
        nursery.cancel_scope.cancel()

    async with (
        open_cluster(discovery=discovery) as (cluster, caller),
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(deploy)
        while True:
            before = {process for process in cluster.living if process.node.nodes.value}
            reached = await hosts_reached(caller, 0.01)
            await trio.sleep(0.02)
            staying = (p for p in before if p.host in "abc" and p.listed_at < 1)
            assert {p.host for p in staying if p.is_alive} <= set(reached)
