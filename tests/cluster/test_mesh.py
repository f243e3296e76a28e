"""Barnacles keep a mesh of real nodes connected while nodes die, freeze, starve or stall."""

from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
import trio

from barnacle_trio import NodeDown, NodeUp, epmd, local_epmd, open_barnacle, open_node
from barnacle_trio.testing import EventRecorder, MemoryNetwork
from tests.benchmarks.quota import limit_cpu
from tests.support import cluster_lab as lab
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.cluster_history import History
from tests.support.epmd_lab import real_epmd
from tests.support.erlang import erlangs, require_erlangs
from tests.support.process import WAIT_TIMEOUT, until

pytestmark = pytest.mark.real_time

ROUNDS = 2
NEVER = 3600.0
"""A poll interval so long that only the redialling of lost peers can heal the mesh."""
python_and_beam = pytest.mark.parametrize("erlang", [pytest.param(None, id="python"), *erlangs()])


@python_and_beam
async def test_killed_node_reconnects(erlang):
    name = unique("peer")
    recorder = EventRecorder()

    async with AsyncExitStack() as stack:
        barnacles = []
        for strategy in (epmd([name]), local_epmd(match=name.partition("@")[0])):
            node = await stack.enter_async_context(open_node(unique("py"), cookie=COOKIE))
            barnacle = open_barnacle(strategy, node, poll_interval=NEVER, listener=recorder.send)
            barnacles.append(await stack.enter_async_context(barnacle))

        start = partial(open_beam, erlang, name) if erlang else partial(lab.open_peer, name)
        observers = [lab.BarnacleObserver(barnacle) for barnacle in barnacles]
        await lab.heal(start, name, observers, rounds=ROUNDS)

    assert len(recorder.of(NodeUp)) == len(barnacles) * (ROUNDS + 1)
    assert {(down.node, down.reason) for down in recorder.of(NodeDown)} == {(name, "lost")}


@python_and_beam
async def test_frozen_node_reconnects(erlang):
    name = unique("py")
    other = unique("peer")
    recorder = EventRecorder()
    opening = lab.open_peer(other, discover=[name], failure_timeout=4, poll_interval=NEVER)

    async with (
        open_node(name, cookie=COOKIE, failure_timeout=4) as node,
        open_beam(erlang, other) if erlang else opening as peer,
        open_barnacle(epmd([other]), node, poll_interval=NEVER, listener=recorder.send) as barnacle,
    ):
        if erlang:
            await lab.watch_nodes(peer)
        else:
            await peer.wait(peer.ups)  # It reports a peer only after its first discovery.

        await lab.has(barnacle, other)
        for freezes in range(1, ROUNDS + 1):
            assert await node.ping(other)  # By now it has also answered the first probe.
            peer.freeze()
            await lab.has(barnacle)
            peer.thaw()
            # Both ends dial. Neither may count the other's attempt as a second connection.
            await lab.has(barnacle, other)
            await barnacle.wait_for_nodes(1, held_for=0.5)
            assert [down.reason for down in recorder.of(NodeDown)] == ["silent"] * freezes
            assert len(recorder.of(NodeUp)) == freezes + 1

            if erlang:
                await lab.sees(peer, name)
                assert await lab.downs(peer) == [name]
            else:
                await peer.wait(lambda ups=freezes + 1: len(peer.ups()) == ups)
                assert [node for node, _reason in peer.downs()] == [name] * freezes


SLOW_CASES = [pytest.param(how, marks=pytest.mark.slow) for how in ("refused", "unanswered")]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["left", *SLOW_CASES])
async def test_reconnect_after_long_absence(how, autojump_clock):
    network = MemoryNetwork()
    poll_interval = 5.0
    rounds = 7
    here = "here@memory"
    there = "there@memory"
    recorder = EventRecorder()

    async with (
        network.open_node(here) as node,
        open_barnacle(
            epmd([there]), node, poll_interval=poll_interval, listener=recorder.send
        ) as barnacle,
    ):
        for number in range(rounds):
            async with network.open_node(there):
                network.heal(here, there)
                back = trio.current_time()
                await barnacle.wait_for_nodes(1)
                assert trio.current_time() - back <= poll_interval * 1.1  # 10 % jitter
                await trio.sleep(40)  # Long enough to count as a stable connection.

                if how != "left":
                    network.cut(here, there)
                    await barnacle.nodes.wait_value(frozenset())

            await barnacle.nodes.wait_value(frozenset())
            if how == "refused":
                network.heal(here, there)

            await trio.sleep(60 + number * poll_interval / rounds)

    reasons = [down.reason for down in recorder.of(NodeDown)]
    assert reasons == ["left" if how == "left" else "silent"] * rounds
    assert len(recorder.of(NodeUp)) == rounds


# -- peers that are slow or stall ------------------------------------------------------------------


@pytest.mark.slow
async def test_cpu_starved_nodes_form_mesh(nursery):
    history = History()
    names = [unique("starved") for _ in range(12)]
    spec = {"cookie": COOKIE, "discover": names, "barnacle": {}}
    programs = [lab.fork_program({"name": name, **spec}, history) for name in names]

    async with lab.open_all(programs) as peers:
        nursery.start_soon(limit_cpu, [peer.process.pid for peer in peers], 0.01)
        await history.until(
            lambda: all(len(history.met[name]) == 11 for name in names), 120, "a full mesh"
        )
        assert history.since(0, "down") == []
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("how", "by"),
    [
        ("mute", "name"),
        ("black_hole", "port_mapper"),
        pytest.param("mute", "port_mapper", marks=pytest.mark.slow),
        pytest.param("black_hole", "name", marks=pytest.mark.slow),
    ],
)
async def test_stalled_peers_delay_no_others(how, by, steady_clock):
    """Dialled sequentially, each stalled peer would take 7 seconds."""
    async with (
        lab.open_nodes(11) as (node, *good),
        lab.open_stalled(20, how) as stalled,
        lab.open_peer() as frozen,
    ):
        frozen.freeze()  # A real node that has never been connected.
        stalled.append(frozen.name)
        names = [peer.name for peer in good]
        strategy = epmd([*stalled, *names]) if by == "name" else local_epmd()

        async with open_barnacle(strategy, node) as barnacle:
            with trio.fail_after(WAIT_TIMEOUT):
                assert await barnacle.wait_for_nodes(10) == set(names)
            states = {name: peer.state for name, peer in barnacle.status().peers.items()}
            expected = dict.fromkeys(names, "connected") | dict.fromkeys(stalled, "connecting")
            assert states == expected


# -- port mappers ---------------------------------------------------------------------------------


async def test_host_name_ignores_case():
    async with (
        open_node(unique("one", "localhost"), cookie=COOKIE) as one,
        open_node(unique("other", "localhost"), cookie=COOKIE) as other,
        open_barnacle(epmd([f"{other.name.basename}@LocalHost"]), one) as barnacle,
    ):
        await lab.has(barnacle, other.name)
        result = await barnacle.refresh()
        assert (result.nodes, dict(result.failed)) == ({other.name}, {})


@asynccontextmanager
async def open_four():
    """Start two Python nodes and two BEAM nodes. Without epmd, the first node serves as one."""
    oldest = require_erlangs()[0]
    newest = require_erlangs()[-1]

    async with AsyncExitStack() as stack:
        peers = [lab.open_peer(discover="local_epmd", poll_interval=0.5) for _ in range(2)]
        peers = await stack.enter_async_context(lab.open_all(peers))
        beams = await stack.enter_async_context(
            lab.open_all([open_beam(oldest), open_beam(newest)])
        )
        await beams[0].eval(f"net_kernel:connect_node('{beams[1].name}')")
        all_names = [node.name for node in (*peers, *beams)]
        for peer in peers:
            await peer.wait_nodes(*(name for name in all_names if name != peer.name))

        for beam in beams:
            await lab.sees(beam, *(name for name in all_names if name != beam.name))
            await lab.watch_nodes(beam)

        yield peers, beams


@pytest.mark.parametrize(
    "port_mapper", ["a daemon", pytest.param("a Python node", marks=pytest.mark.slow)]
)
async def test_mesh_survives_killed_epmd(port_mapper, epmd_port):
    async with AsyncExitStack() as stack:
        if port_mapper == "a daemon":
            daemon = await stack.enter_async_context(real_epmd(epmd_port))
            peers, beams = await stack.enter_async_context(open_four())
            daemon.kill()
            await daemon.wait()
            dead = []
        else:
            [serving, *peers], beams = await stack.enter_async_context(open_four())
            await serving.kill()
            dead = [serving.name]

        living = [node.name for node in (*peers, *beams)]
        # All nodes register again. OTP retries about every two seconds.
        await until(partial(lab.are_listed, *living))

        for peer in peers:
            await peer.wait_nodes(*(name for name in living if name != peer.name))
            assert peer.downs() == [(name, "lost") for name in dead]

        for beam in beams:
            await lab.sees(beam, *(name for name in living if name != beam.name))
            assert await lab.downs(beam) == dead

        async with (
            open_node(unique("joins"), cookie=COOKIE) as node,
            open_barnacle(local_epmd(), node) as barnacle,
        ):
            await lab.has(barnacle, *living)

        # Only the killed node and the temporary one were ever reported down.
        for peer in peers:
            assert {name for name, _reason in peer.downs()}.isdisjoint(living)
        for beam in beams:
            assert set(await lab.downs(beam)).isdisjoint(living)
