"""Tests of `Node.lock`: among in-memory nodes on a virtual clock, and with BEAM nodes."""

from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Atom, ConfigurationError, PeerUnreachable, Pid, ProcessDown, ProcessExit
from barnacle_trio._owners.rules import limits
from barnacle_trio._owners.rules.claims import Claims
from barnacle_trio._owners.rules.grants import Grants
from barnacle_trio.etf import EncodeError
from barnacle_trio.testing import MemoryNetwork, open_memory_nodes
from tests.support.beam import open_beam
from tests.support.cluster_lab import connects, open_all, open_nodes
from tests.support.gen_server_players import serving
from tests.support.process import until
from tests.support.scale import scaled

A = "a@memory"
B = "b@memory"
C = "c@memory"


def lock_counts(*nodes):
    """Return the number of locks that each node has granted."""
    return [len(node._runtime.cluster.driver.machine.grants) for node in nodes]


async def is_free(node, name="x"):
    await wait_all_tasks_blocked()
    async with node.lock(name, wait=False) as held:
        return held


@pytest.fixture
async def pair():
    """Two connected nodes."""
    async with open_memory_nodes(A, B) as (a, b):
        await a.connect(B)
        yield a, b


async def test_failed_attempts_back_off(pair, autojump_clock, monkeypatch):
    """Simulate a third node that refuses both contenders, while they keep waking each other."""
    attempts = []

    def fail(self, claim, _allowed):
        attempts.append(trio.current_time())
        assert len(attempts) < 1000, f"within {attempts[-1]:.3f} s"
        self._fail(claim)

    async def contend(node):
        async with node.lock("x"):
            raise AssertionError("the lock must not be granted")

    monkeypatch.setattr(Claims, "_complete", fail)
    with trio.move_on_after(60):
        async with trio.open_nursery() as nursery:
            for node in pair:
                nursery.start_soon(contend, node)
                nursery.start_soon(contend, node)
    assert len(attempts) < 500


async def test_mutual_exclusion(pair, autojump_clock):
    inside = []
    entries = []

    async def work(node):
        for _ in range(5):
            async with node.lock({"of": ["x"]}) as held:
                assert held
                assert not inside
                inside.append(node.name)
                await trio.sleep(0.05)
                entries.append(inside.pop())

    async with trio.open_nursery() as workers:
        for node in pair * 2:
            workers.start_soon(work, node)
    assert len(entries) == 20
    # Neither node had to wait until the other was done.
    assert {A, B} == set(entries[:15]) == set(entries[5:])
    await wait_all_tasks_blocked()
    assert lock_counts(*pair) == [0, 0]
    assert not pair[0]._runtime.cluster.locks._queues


async def test_cancelled_waiter_leaves_no_lock(pair, autojump_clock):
    async def give_up(node):
        with trio.move_on_after(1) as scope:
            async with node.lock("x"):
                pytest.fail("the lock has two owners")
        assert scope.cancelled_caught

    async with pair[1].lock("x"), trio.open_nursery() as nursery:
        for node in pair:
            nursery.start_soon(give_up, node)
    for node in pair:
        assert await is_free(node)
    await wait_all_tasks_blocked()
    assert lock_counts(*pair) == [0, 0]


def open_three(network, failure_timeout):
    return open_all(network.open_node(name, failure_timeout=failure_timeout) for name in (A, B, C))


async def test_frozen_node_does_not_block_release(autojump_clock, caplog, network):
    async with open_three(network, 60) as (a, b, c):
        for one, other in ((a, B), (a, C), (b, C)):
            await one.connect(other)
        async with a.lock("x"):
            network.cut(A, C)
            began = trio.current_time()
        assert trio.current_time() == began
        await wait_all_tasks_blocked()
        assert lock_counts(b) == [0]

        # The attempt of `a` cannot succeed, but it times out without blocking other nodes.
        async with a.lock("z", wait=False) as held:
            assert not held
        assert trio.current_time() - began < 30
        assert f"{C} did not reply within 10 s to a request for a lock" in caplog.messages
        assert lock_counts(b) == [0]
        network.heal(A, C)
        await trio.sleep(1)
        assert lock_counts(a, b, c) == [0, 0, 0]
        assert await is_free(c)


async def test_waiter_does_not_block_others(autojump_clock, network):
    async with open_three(network, 600) as (a, b, c), trio.open_nursery() as nursery:
        await a.connect(B)
        await a.connect(C)
        network.cut(A, B)
        entered = trio.Event()

        async def work():
            async with a.lock("x"):
                entered.set()

        nursery.start_soon(work)
        await trio.sleep(15)
        for _ in range(20):
            assert await is_free(c)
            await trio.sleep(1)
        assert not entered.is_set()
        network.heal(A, B)
        with trio.fail_after(30):
            await entered.wait()
        await wait_all_tasks_blocked()
        assert lock_counts(a, b, c) == [0, 0, 0]


async def test_disconnect_frees_locks_after_the_failure_timeout(autojump_clock, a, b):
    async with a.lock("x"):
        await wait_all_tasks_blocked()
        assert lock_counts(b) == [1]
        await b.disconnect(a.name)
        await trio.sleep(9.9)
        assert not await is_free(b)
        await trio.sleep(1)
        assert lock_counts(b) == [0]
        assert await is_free(b)


async def test_late_peer_also_refuses_lock(caplog):
    async with open_memory_nodes(A, B, C) as (a, b, c):
        async with a.lock("x"):
            await b.connect(A)
            await b.connect(C)
            # `c` is not connected to `a`, but both are connected to `b`.
            assert not await is_free(c)
        assert await is_free(c)
    assert not caplog.messages


@pytest.mark.parametrize("hidden", [False, True])
async def test_two_owners_that_meet_are_both_cancelled(hidden, network, autojump_clock):
    async def hold(node, rival):
        with pytest.raises(PeerUnreachable, match=f"lost the lock 'x', because {rival} held it"):
            async with node.lock("x"):
                await trio.sleep(60)

    async with network.open_node(A, hidden=hidden) as a, network.open_node(B) as b:
        async with a.lock("y"), trio.open_nursery() as nursery:
            nursery.start_soon(hold, a, B)
            nursery.start_soon(hold, b, A)
            await trio.sleep(1)
            await a.connect(B)
        assert await is_free(a)


async def test_hidden_nodes_lock_via_common_peer(network):
    async with (
        network.open_node(A, hidden=True) as a,
        network.open_node(B) as b,
        network.open_node(C, hidden=True) as c,
    ):
        await a.connect(B)
        await c.connect(B)
        async with a.lock("x"):
            assert not await is_free(b)
            assert not await is_free(c)


async def test_owner_exit_cancels_block(a, b):
    async def work(box):
        async with a.lock("x"):
            (claim,) = a._runtime.cluster.driver.machine.claims
            box.link(claim.owner)
            await wait_all_tasks_blocked()
            box._processes.close(box._inbox, Atom("enough"))
            await trio.sleep_forever()

    async with b.open_mailbox() as box:
        with pytest.raises(ProcessExit, match="enough"):
            await work(box)
        assert await is_free(b)


async def test_drain_cancels_block(a, b):
    async def fail():
        with pytest.raises(trio.ClosedResourceError, match="closed"):
            async with a.lock("x"):
                await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        for _ in range(2):  # One task holds the lock, and one waits.
            nursery.start_soon(fail)
            await wait_all_tasks_blocked()
        await a.drain(0)
        assert await is_free(b)
        with pytest.raises(trio.ClosedResourceError):
            await a.lock("x").__aenter__()


async def call_ignoring_down(node, dest, request):
    with suppress(ProcessDown):
        await node.call(dest, request)


async def wait_until_closed(node):
    with pytest.raises(trio.ClosedResourceError):
        await node.wait_for_node("nobody@memory")


async def under_lock(node, work):
    with suppress(trio.ClosedResourceError):
        async with node.lock("x"):
            await work()


async def as_singleton(node, work):
    await node.run_singleton(Atom("x"), work)
    with pytest.raises(trio.ClosedResourceError):
        await node.run_singleton(Atom("x"), work)
    assert node._runtime.phase.is_closed, "an earlier error would cancel a sibling `drain`"


@pytest.mark.parametrize("own", [under_lock, as_singleton])
@pytest.mark.parametrize("how", ["drains", "drains under a call", "is closed"])
async def test_next_owner_waits_for_cleanup(own, how, autojump_clock):
    history = []
    network = MemoryNetwork()

    async def work(node):
        history.append(f"{node.name} begins")
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True), suppress(trio.ClosedResourceError):
                await trio.sleep(0.3)
                async with node.lock("clean up"):
                    pass
            history.append(f"{node.name} ends")

    async with network.open_node(B, member=True) as b, trio.open_nursery() as nursery:
        async with network.open_node(A, member=True) as a:
            await a.connect(B)
            for node in (a, b):
                nursery.start_soon(own, node, partial(work, node))
                await trio.sleep(3)
            if how == "drains under a call":
                await nursery.start(a.serve_process, "sleeper", trio.sleep)  # noqa: ASYNC111 - the node closes first
                nursery.start_soon(call_ignoring_down, b, ("sleeper", A), 60)
                await trio.sleep(0.1)
            if how != "is closed":
                await a.drain()
        await trio.sleep(3)
        assert history == [f"{A} begins", f"{A} ends", f"{B} begins"]
        nursery.cancel_scope.cancel()


async def test_drain_does_not_grant_lock(autojump_clock, network):
    async with open_three(network, 600) as (a, b, _), trio.open_nursery() as nursery:
        await a.connect(B)
        await a.connect(C)
        network.cut(A, C)  # `c` is asked first, and does not reply.

        async def request_lock():
            with pytest.raises(trio.ClosedResourceError):
                async with a.lock("x"):
                    pytest.fail("the lock has two owners")

        nursery.start_soon(request_lock)
        nursery.start_soon(wait_until_closed, a)
        await trio.sleep(1)
        async with b.lock("x"):
            await a.drain(0.1)


async def test_invalid_lock_names():
    async with open_memory_nodes(A) as (a,):
        with pytest.raises(ConfigurationError, match="belongs to OTP"):
            async with a.lock(Atom("global")):
                pass
        with pytest.raises(EncodeError):
            async with a.lock(object()):
                pass
        async with a.lock("x"):
            with pytest.raises(ConfigurationError, match="already holds the lock b'x'"):
                async with a.lock(b"x"):
                    pass
            assert not await is_free(a)
        assert await is_free(a, "global")


async def test_peer_requests_are_validated(a, b, monkeypatch):
    monkeypatch.setattr(limits, "MAX_GRANTS_PER_NODE", 3)
    deep = 0
    for _ in range(200):
        deep = {0: deep}
    for operation, lock, reply in (
        ("set_lock", 1, False),
        ("del_lock", (1, 2, 3), False),
        ("set_lock", (deep, 1), False),
        *(("set_lock", (number, b"me"), number < 3) for number in range(4)),
        ("set_lock", (1, b"me"), True),
        ("set_lock", (1, b"you"), False),
        ("del_lock", (1, b"you"), True),
    ):
        assert await b.call(("global_name_server", A), (Atom(operation), lock)) is reply
    assert lock_counts(a) == [3]
    assert await is_free(a, 3)

    # A peer cannot take a lock on behalf of another node's process.
    a_pid = a._runtime.identifiers.make_pid()
    assert not a._runtime.cluster._lock_server.handle_call(
        b.name, a_pid, (Atom("set_lock"), (9, a_pid))
    )


def test_last_owner_frees_lock():
    freed = []
    grants = Grants(freed.append)
    one, two = (Pid(Atom(A), number, 0, 1) for number in (1, 2))
    for owner in (one, two):
        assert grants.acquire(b"x", b"both", owner)
    assert grants.release(b"x", b"both", one)
    assert not grants.release(b"x", b"both", one)
    assert not grants.is_free(b"x")
    grants.release_all(two)
    assert freed == [b"x"]
    assert not grants._by_node


def test_retry_delay_is_bounded():
    delays = [limits.retry_delay(failures, 1) for failures in range(1, 2000)]
    assert delays == sorted(delays)
    assert delays[-1] == limits.MAX_RETRY_DELAY
    assert limits.retry_delay(5, 0) == 0


@pytest.mark.slow
async def test_streak_tracking(a, autojump_clock):
    streaks = a._runtime.cluster.locks._streaks
    start = trio.current_time()
    for delay, since in (0, 0), (0.005, 0), (1, 1.005):
        await trio.sleep(delay)
        async with a.lock("x"):
            pass
        [(began, _)] = streaks.values()
        assert began - start == pytest.approx(since)
    for number in range(1010):
        async with a.lock(number):
            pass
    assert len(streaks) == 1000


async def test_busy_task_yields_to_peers(a, b, autojump_clock):
    async def hog():
        while True:
            async with b.lock("x"):
                await trio.sleep(0.03)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(hog)
        await trio.sleep(1)
        with trio.fail_after(1):
            async with a.lock("x"):
                pass
        nursery.cancel_scope.cancel()


# -- with BEAM nodes ----------------------------------------------------------------------------

RESOURCE = Atom("paper")
SET_LOCK = "global:set_lock({paper, self()}, [node() | nodes()], 0)"
DEL_LOCK = "global:del_lock({paper, self()})"


@asynccontextmanager
async def open_mixed_cluster(erlang, pythons, beams):
    """Open a fully connected cluster with the given numbers of Python and BEAM nodes."""
    opening = (open_beam(erlang) for _ in range(beams))
    async with open_nodes(pythons) as python_nodes, open_all(opening) as beam_nodes:
        for number, node in enumerate(python_nodes):
            for other in (*python_nodes[:number], *beam_nodes):
                await node.connect(other.name)
        for number, beam in enumerate(beam_nodes):
            for other in beam_nodes[:number]:
                assert await connects(beam, other.name)
        yield [*python_nodes, *beam_nodes]


async def wait_free(node, *beams):
    """Check that the lock becomes free, long before a silent connection would time out."""
    with trio.fail_after(5):
        async with node.lock(RESOURCE):
            pass
    for beam in beams:

        async def nothing_is_locked(beam=beam):
            return await beam.eval("ets:tab2list(global_locks)") == "[]"

        await until(nothing_is_locked, 5)


async def test_python_and_beam_exclude_each_other(erlang):
    async with open_mixed_cluster(erlang, 1, 1) as (node, beam):
        async with node.lock(RESOURCE):
            assert await beam.eval(SET_LOCK) == "false"
            # As in Erlang, 1 and 1.0 are different locks.
            assert await beam.eval(SET_LOCK.replace("paper", "1.0")) == "true"
            for name, free in ((1, True), (1.0, False)):
                async with node.lock(name, wait=False) as held:
                    assert held is free

        async def is_taken():  # Our release may still be in flight.
            return await beam.eval(SET_LOCK) == "true"

        await until(is_taken, 5)
        assert not await is_free(node, RESOURCE)
        assert await beam.eval(DEL_LOCK) == "true"
        await wait_free(node)


async def test_mixed_cluster_mutual_exclusion(erlang):
    """Run two contenders on each node."""
    rounds = scaled(5, 125)
    inside = []
    entries = {}

    async def referee(request):
        action, contender = request
        if action == Atom("enter"):
            assert not inside
            inside.append(contender)
            entries[contender.node.name] = entries.get(contender.node.name, 0) + 1
        else:
            inside.remove(contender)
        return Atom("ok")

    async with open_mixed_cluster(erlang, 2, 2) as nodes, serving(nodes[0], referee, "referee"):
        referee_dest = ("referee", nodes[0].name)
        call = f"gen_server:call({{referee, '{nodes[0].name}'}}, {{~s, Me}}, infinity)"
        work = f"{call.replace('~s', 'enter')}, timer:sleep(2), {call.replace('~s', 'leave')}"
        contend = f"""
            spawn(fun() -> Me = self(),
              [global:trans({{paper, Me}}, fun() -> {work} end) || _ <- lists:seq(1, {rounds})]
            end)"""

        async def enter(node):
            for _ in range(rounds):
                async with node.open_mailbox() as me, node.lock(RESOURCE):
                    await node.call(referee_dest, (Atom("enter"), me.pid))
                    await trio.sleep(0.002)
                    await node.call(referee_dest, (Atom("leave"), me.pid))

        async with trio.open_nursery() as contenders:
            for _ in range(2):
                for node in nodes[:2]:
                    contenders.start_soon(enter, node)
                for beam in nodes[2:]:
                    await beam.eval(contend)
            expected_entries = {node.name: 2 * rounds for node in nodes}
            await until(lambda: entries == expected_entries, scaled(60, 600))


async def test_killing_owner_frees_lock(erlang):
    async with open_mixed_cluster(erlang, 2, 1) as (node, other, beam):
        # Kill an Erlang process that has also held another lock.
        other_lock = f"{SET_LOCK}, {DEL_LOCK}".replace("paper", "pen")
        code = f"""
            begin Me = self(),
              put(owner, spawn(fun() ->
                {SET_LOCK}, {other_lock}, Me ! go, receive never -> ok end
              end)),
              receive go -> ok end
            end"""
        assert await beam.eval(code) == "ok"
        assert not await is_free(node, RESOURCE)
        assert await beam.eval("exit(get(owner), kill)") == "true"
        await wait_free(node)

        # Cancel a Python task.
        async with trio.open_nursery() as nursery, node.lock(RESOURCE):
            nursery.cancel_scope.cancel()
        await wait_free(other, beam)

        # Kill a whole node.
        assert await beam.eval(SET_LOCK) == "true"
        await beam.kill()
        await wait_free(other)
