"""A starting node waits for its first barnacle, within limits. All nodes are in memory."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from functools import partial

import pytest
import trio
import trio.testing

from barnacle_trio import (
    Atom,
    DiscoveryError,
    EncodeError,
    GlobalName,
    MissedMessages,
    PeerUnreachable,
    ProcessDown,
    RemoteError,
    aio,
    custom_transport,
    epmd,
    merge,
    open_barnacle,
    open_pubsub,
    remote,
    run_once,
    serve_barnacle,
)
from barnacle_trio.testing import FakeTransport, MemoryNetwork

NEW = "a@host"  # It sorts first, so its dials are delayed, and it would win a conflict of names.
OLD = ["m@host", "n@host", "o@host"]
DEAD = "dead@host"
MANY = [f"w{number}@host" for number in range(50)]  # A node delays their dials by a second.
NAME = Atom("reports")
KINDS = {"member": {"member": True}, "guest": {}, "hidden": {"hidden": True}}


@remote
async def reload() -> bool:
    return True


def slow(names, seconds=0.3):
    async def strategy(_local):
        await trio.sleep(seconds)
        return names

    return strategy


async def hang(_local):
    await trio.sleep_forever()


async def is_free(node):
    async with node.lock("migrate", wait=False) as held:
        return held


async def try_even_if_stopped(node):
    with suppress(PeerUnreachable):
        await is_free(node)


async def seconds_for(function, *args):
    start = trio.current_time()
    await function(*args)
    return round(trio.current_time() - start, 3)


def unread(messages):
    return [messages.receive_nowait() for _ in range(messages.statistics().current_buffer_used)]


@pytest.fixture
async def old(network, nursery):
    """Three members that have been connected for a while."""
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(network.open_node(n, member=True)) for n in OLD]
        for node in nodes:
            await stack.enter_async_context(open_barnacle(epmd(OLD), node))
            await nursery.start(node.serve, reload)
        await trio.sleep(5)
        yield nodes


@pytest.fixture(params=KINDS)
def open_new(request, network):
    @asynccontextmanager
    async def open_new():
        async with (
            network.open_node(NEW, **KINDS[request.param]) as node,
            open_barnacle(slow(OLD), node),
        ):
            yield node

    return open_new


@pytest.fixture
async def new(network):
    """A member without a barnacle. Its dials of `DEAD` get no response."""
    async with network.open_node(NEW, member=True) as node, network.open_node(DEAD):
        network.cut(NEW, DEAD)
        yield node


# -- The first statement ---------------------------------------------------------------------------


async def test_lock_of_another_node_is_respected(autojump_clock, old, open_new):
    async with old[1].lock("migrate"), open_new() as node:
        assert not await is_free(node)


async def test_all_workers_are_listed(autojump_clock, old, open_new):
    async with open_new() as node:
        assert await node.workers(reload) == OLD


async def test_groups_of_peers_are_listed(autojump_clock, old, open_new):
    async with old[0].open_mailbox() as mailbox:
        mailbox.join_group("scope", NAME)
        async with open_new() as node:
            assert await node.group_names("scope") == [NAME]


@pytest.mark.parametrize("operation", ["whereis", "register", "unregister", "monitor"])
async def test_names_of_the_cluster_are_known(autojump_clock, old, open_new, operation):
    async with old[0].open_mailbox() as owner:
        await old[0].register_name(NAME, owner)
        async with open_new() as node, node.open_mailbox() as mailbox:
            match operation:
                case "whereis":
                    assert await node.whereis_name(NAME) == owner.pid
                case "register":
                    assert not await node.register_name(NAME, mailbox)
                case "unregister":
                    await node.unregister_name(NAME)
                    assert await old[0].whereis_name(NAME) is None
                case "monitor":
                    mailbox.monitor(GlobalName(NAME))
                    await trio.sleep(5)
                    assert len(mailbox) == 0


async def start_across_the_join(nursery, node, send, dest):
    """Send 60 numbers, each in its own task. The last ones start just after the node has joined."""
    for number in range(60):
        if number == 50:
            await node._runtime.joining.wait()
        nursery.start_soon(send, dest, number)
        for _ in range(2):
            await trio.lowlevel.checkpoint()


async def test_waiting_messages_keep_their_order(autojump_clock, old, open_new, nursery):
    async with old[0].open_mailbox() as owner:
        await old[0].register_name(NAME, owner)
        async with open_new() as node:
            await start_across_the_join(nursery, node, node.send, GlobalName(NAME))
            assert [await owner.receive() for _ in range(60)] == [*range(60)]


async def test_broadcasts_keep_their_order(autojump_clock, old, open_new, nursery):
    async with (
        open_pubsub(old[0], "App") as theirs,
        theirs.subscribe("t") as messages,
        open_new() as node,
        open_pubsub(node, "App") as pubsub,
    ):
        await start_across_the_join(nursery, node, pubsub.broadcast, "t")
        await trio.sleep(1)
        assert unread(messages) == [*range(60)]


async def test_waiting_lookups_run_concurrently(autojump_clock, old, open_new, monkeypatch):
    async def whereis_slowly(_name):
        await trio.sleep(1)
        return owner.pid

    async with old[0].open_mailbox() as owner, open_new() as node:
        monkeypatch.setattr(node._runtime.cluster.names, "whereis", whereis_slowly)
        with trio.fail_after(1.5):
            async with trio.open_nursery() as nursery:
                for number in range(5):
                    nursery.start_soon(node.send, GlobalName(NAME), number)
                await trio.sleep(0.1)
                assert await seconds_for(is_free, node) == 0.2


async def test_waiting_broadcasts_fail_alone(autojump_clock, old, new):
    async def cancelled():
        with trio.move_on_after(0.1):
            await pubsub.broadcast("t", -1)

    async def invalid():
        with pytest.raises(EncodeError):
            await pubsub.broadcast("t", object())

    async with (
        open_pubsub(old[0], "App") as theirs,
        theirs.subscribe("t") as messages,
        open_barnacle(slow(OLD), new),
        open_pubsub(new, "App") as pubsub,
        trio.open_nursery() as nursery,
    ):
        for task in cancelled, invalid, *[partial(pubsub.broadcast, "t", 1)] * 50:
            nursery.start_soon(task)
        await trio.sleep(5)
        assert unread(messages) == [MissedMessages(0), *[1] * 50]  # One was cancelled.


async def test_singleton_beside_a_starting_barnacle_stands_by(autojump_clock, old, new, nursery):
    async def job(name):
        jobs.append(name)
        await trio.sleep_forever()

    jobs = []
    nursery.start_soon(old[0].run_singleton, NAME, partial(job, "old"))
    await trio.sleep(1)
    nursery.start_soon(serve_barnacle, slow(OLD), new)
    nursery.start_soon(new.run_singleton, NAME, partial(job, "new"))
    await trio.sleep(5)
    assert jobs == ["old"]


async def test_round_that_replies_have_started_is_awaited(autojump_clock, old, new):
    async def strategy(_local):
        await trio.sleep(2)
        return next(results, OLD)

    results = iter([[]])
    async with old[0].lock("migrate"), open_barnacle(announcing(strategy), new, poll_interval=1):
        assert not await is_free(new)


async def test_waiting_locks_keep_their_order(autojump_clock, new):
    async def take(number):
        async with new.lock("migrate"):
            order.append(number)

    order = []
    async with open_barnacle(slow([], 5), new), trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(take, number)
            await trio.sleep(0.01)
    assert order == [*range(20)]


async def test_function_that_a_dialled_peer_calls_waits_too(autojump_clock, old, new, nursery):
    async def try_lock():
        return await is_free(new)

    await nursery.start(new.serve, reload.implement(try_lock))
    async with open_barnacle(epmd([*OLD, DEAD]), new) as barnacle:
        await barnacle.wait_for_nodes(3)
        assert await seconds_for(old[0].run, reload.options(node=NEW)) == 2


@pytest.mark.parametrize("count", [20, pytest.param(100, marks=pytest.mark.slow)])
@pytest.mark.parametrize("share_of_delay", [None, 0.5, 0.99])
async def test_waiting_operation_hurries_delayed_dials(
    autojump_clock, network, new, count, share_of_delay
):
    async def connect(name):
        await trio.sleep(0.05)
        await new.connect(name)

    names = [f"w{number}@host" for number in range(count)]
    async with AsyncExitStack() as stack:
        for name in names:
            await stack.enter_async_context(network.open_node(name))
        async with open_barnacle(epmd(names), custom_transport(new, connect=connect)):
            if share_of_delay is not None:
                await trio.sleep(share_of_delay * count * 0.02)
                assert not new.nodes.value
            assert await seconds_for(is_free, new) <= 0.1
            assert len(new.nodes.value) == count


def hanging_dials(node, dial_times):
    """Wrap a node in a transport whose dials record when they start, and never end."""

    async def connect(_name):
        dial_times.append(trio.current_time())
        await trio.sleep_forever()

    return custom_transport(node, connect=connect)


async def test_brief_operation_hurries_delayed_dials(autojump_clock, new):
    dial_times = []
    async with open_barnacle(epmd(MANY), hanging_dials(new, dial_times)):
        await trio.sleep(0.25)
        await new.group_members("scope", "group")
    assert set(dial_times) == {0.25}


async def test_delayed_dials_get_their_full_time(autojump_clock, new):
    async with open_barnacle(epmd(MANY), hanging_dials(new, [])):
        await trio.sleep(2.5)
        assert await seconds_for(try_even_if_stopped, new) == 0.5


async def test_dials_are_delayed_again_after_the_join(autojump_clock, new):
    dial_times = []
    async with open_barnacle(slow([NEW]), new):
        await is_free(new)
    async with open_barnacle(epmd(MANY), hanging_dials(new, dial_times)):
        await trio.sleep(2)
    assert min(dial_times) == pytest.approx(0.3 + 1)


@pytest.mark.slow
async def test_rolling_replacement_has_one_owner_and_loses_no_broadcast(
    autojump_clock, network, nursery
):
    running = {}
    owners = {"lock": [], "job": []}
    sent = []

    async def own(what, name, seconds):
        owners[what].append(name)
        try:
            assert owners[what] == [name]
            await trio.sleep(seconds)
        finally:
            owners[what].remove(name)

    async def migrate(node):
        async with node.lock("migrate"):
            await own("lock", node.name, 3)  # The next node starts before this ends.

    async def instance(name):
        running[name] = trio.Event()
        first = len(sent)
        async with (
            network.open_node(name, member=True) as node,
            open_barnacle(slow(running), node) as barnacle,
            open_pubsub(node, "App") as pubsub,
            pubsub.subscribe("t") as messages,
            trio.open_nursery() as tasks,
        ):
            tasks.start_soon(node.run_singleton, NAME, partial(own, "job", name, 1000))
            tasks.start_soon(migrate, node)
            await pubsub.broadcast("t", name)
            sent.append(name.encode())

            await running[name].wait()
            assert unread(messages) == sent[first:]
            await barnacle.drain()
            tasks.cancel_scope.cancel()
        del running[name]

    for name in "zyxcba":
        nursery.start_soon(instance, f"{name}@host")
        await trio.sleep(1)
        if len(running) > 3:
            next(iter(running.values())).set()
        await trio.sleep(1.5)
        assert len(owners["job"]) == len(owners["lock"]) == 1

    assert len(sent) == 6
    for stop in running.values():
        stop.set()
    await trio.sleep(20)
    assert not running


def test_asyncio_program_waits_but_its_strategy_does_not():
    async def main():
        async def strategy(_local):
            await asyncio.sleep(0.05)
            async with node.lock("discovery"):
                return [holder.name]

        network = MemoryNetwork()
        async with (
            network.open_node(OLD[0]) as holder,
            holder.lock("migrate"),
            network.open_node(NEW) as node,
            aio.open_barnacle(aio.in_asyncio(strategy), node),
        ):
            assert not await is_free(node)

    asyncio.run(main())


# -- A node's own names ----------------------------------------------------------------------------


async def echo(value):
    return value


async def test_call_does_not_overtake_own_singleton(autojump_clock, old, open_new, nursery):
    async with open_new() as node:
        nursery.start_soon(node.serve_singleton, NAME, echo)
        await trio.sleep(0.1)
        assert await node.call(GlobalName(NAME), 1) == 1


@pytest.mark.parametrize("owner", ["process", "job"])
@pytest.mark.parametrize("lookup", ["whereis", "monitor", "just after the join"])
async def test_lookup_does_not_overtake_own_name(autojump_clock, new, nursery, owner, lookup):
    async with open_barnacle(slow([NEW]), new), new.open_mailbox() as mailbox:
        if owner == "job":
            nursery.start_soon(new.run_singleton, NAME, trio.sleep_forever)
        else:
            nursery.start_soon(new.register_name, NAME, mailbox)
        await trio.sleep(0.1)

        if lookup == "just after the join":
            await new._runtime.joining.wait()
        if lookup == "monitor":
            mailbox.monitor(GlobalName(NAME))
            await trio.sleep(5)
            assert len(mailbox) == 0
        else:
            assert await new.whereis_name(NAME) is not None


async def test_steady_lookups_do_not_keep_their_queue_open(autojump_clock, new):
    """Each lookup waits for the earlier ones in its queue, so that must not outlive the join."""
    joining = new._runtime.joining

    async def look_up(seconds):
        async with joining.in_order(b"name"):
            await trio.sleep(seconds)

    async with open_barnacle(slow([]), new), trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(look_up, 0.3)
            await trio.sleep(0.1)
        assert await seconds_for(look_up, 0) == 0


async def test_lookup_ends_when_another_node_gets_the_name(autojump_clock, old, new, nursery):
    async def serve_later():
        await trio.sleep(1.2)
        await old[0].serve_singleton(NAME, echo)

    async with open_barnacle(slow(OLD, 1), new):
        nursery.start_soon(partial(new.serve_singleton, NAME, echo, at_least=9))
        nursery.start_soon(serve_later)
        await trio.sleep(0.5)
        # After a whole second of waiting, later calls would overtake this one.
        assert await seconds_for(new.call, GlobalName(NAME), 1) < 1


async def test_standby_singleton_delays_only_early_lookups_of_its_name(
    autojump_clock, old, new, nursery
):
    async def call_in_vain():
        with pytest.raises(ProcessDown):
            await new.call(GlobalName(NAME), 1)

    await nursery.start(old[0].serve_singleton, "other", echo)
    async with open_barnacle(slow(OLD, 1), new):
        nursery.start_soon(partial(new.serve_singleton, NAME, echo, at_least=9))
        await trio.sleep(0.1)
        with trio.fail_after(2.5):
            async with trio.open_nursery() as calls:
                calls.start_soon(call_in_vain)
                await trio.sleep(0.1)
                assert await seconds_for(new.call, GlobalName("other"), 1) < 1.5
        assert await seconds_for(call_in_vain) == 0


# -- A drain during the join -----------------------------------------------------------------------


@pytest.mark.parametrize("drained", ["barnacle", "node"])
async def test_drain_does_not_start_waiting_work(autojump_clock, old, new, drained):
    async def work():
        pytest.fail("no peer was asked")

    async def take_lock():
        with pytest.raises(trio.ClosedResourceError):
            async with new.lock("migrate"):
                await work()

    strategy = slow(OLD)
    strategy.leave = slow(None)
    with new.expose({("test", "sleep"): trio.sleep}):
        async with (
            old[0].lock("migrate"),
            open_barnacle(strategy, new) as barnacle,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(take_lock)
            nursery.start_soon(new.run_singleton, NAME, work)
            nursery.start_soon(new.rpc, NEW, "test", "sleep", 1)  # The drain waits for this.
            await trio.sleep(0.1)
            await (barnacle if drained == "barnacle" else new).drain()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("is_caller_hidden", [False, True])
async def test_waiting_call_locks_during_a_drain_only_with_a_visible_peer(
    autojump_clock, network, nursery, kind, is_caller_hidden
):
    async def lock():
        nursery.start_soon(drain_soon)
        async with worker.lock("migrate"):
            await trio.sleep(1)
            return True

    async def drain_soon():
        await trio.sleep(0.5)
        await barnacle.drain()

    async with (
        network.open_node(OLD[0], hidden=is_caller_hidden) as caller,
        network.open_node(NEW, **KINDS[kind]) as worker,
        open_barnacle(slow(OLD, 3), worker) as barnacle,
    ):
        await nursery.start(worker.serve, reload.implement(lock))
        # A hidden peer does not know which node holds the lock.
        with pytest.raises(RemoteError, match="lock") if is_caller_hidden else nullcontext():
            assert await caller.run(reload.options(node=NEW))


async def test_leaving_strategy_does_not_wait_for_the_join(autojump_clock, new):
    async def leave(_local):
        results.append(await is_free(new))

    results = []
    strategy = slow([])
    strategy.leave = leave
    async with open_barnacle(strategy, new) as barnacle:
        assert await seconds_for(barnacle.drain) == 0
    assert results == [True]


async def test_served_call_can_lock_during_the_drain(autojump_clock, old, new, nursery):
    async def try_lock():
        nursery.start_soon(barnacle.drain)
        return await is_free(new)

    await nursery.start(new.serve, reload.implement(try_lock))
    async with open_barnacle(epmd([*OLD, DEAD]), new) as barnacle:
        await barnacle.wait_for_nodes(3)
        assert await old[0].run(reload.options(node=NEW))


# -- The limits of the wait ------------------------------------------------------------------------


def failing(error):
    async def strategy(_local):
        await trio.sleep(0.5)
        raise error

    return announcing(strategy)


def announcing(strategy):
    strategy.announces = True
    return strategy


@pytest.mark.parametrize(
    ("strategy", "seconds"),
    [
        (epmd(["refuses@host"]), 0),
        (slow([DEAD], 1), 3),
        (slow([DEAD], 9), 11),  # The join ends after 10 s, but a lock waits for the dial.
        (hang, 10),
        (failing(DiscoveryError("down")), 0.5),
        (failing(ValueError("a bug")), 0.5),
        (merge(announcing(slow([], 0.5))), 1.5),
    ],
    ids=["refused", "silent host", "late round", "hang", "failure", "crash", "replies"],
)
async def test_length_of_the_wait(autojump_clock, new, strategy, seconds):
    async with open_barnacle(strategy, new, discovery_timeout=60):
        assert await seconds_for(try_even_if_stopped, new) == seconds
        assert await seconds_for(try_even_if_stopped, new) == 0


@pytest.mark.parametrize("earlier_call", ["drain", "run_once"])
async def test_earlier_call_in_the_task_does_not_shorten_the_wait(
    autojump_clock, new, earlier_call
):
    async def serve(_local, *, changed, task_status):
        task_status.started()
        await trio.sleep_forever()

    strategy = announcing(slow([], 0.5))
    strategy.serve = serve
    if earlier_call == "run_once":
        await run_once(strategy, FakeTransport())
    else:
        async with open_barnacle(strategy, FakeTransport()) as barnacle:
            await barnacle.drain()

    async with open_barnacle(strategy, new):
        assert await seconds_for(is_free, new) == 1.5


@pytest.mark.parametrize("strategy", [hang, announcing(slow([]))], ids=["round", "replies"])
@pytest.mark.parametrize("action", ["pause", "shutdown", "drain", "drain of the node"])
async def test_control_ends_the_wait(autojump_clock, new, nursery, action, strategy):
    async def act():
        await trio.sleep(0.5)
        await getattr(barnacle, action, new.drain)()

    async with open_barnacle(strategy, new) as barnacle:
        nursery.start_soon(act)
        assert await seconds_for(new.whereis_name, NAME) == 0.5


async def test_closing_the_node_fails_waiting_operations(autojump_clock, network):
    async def fails(function, *args):
        with pytest.raises(trio.ClosedResourceError):
            await function(*args)

    async with trio.open_nursery() as nursery:
        closing = trio.Event()

        async def run_node(task_status):
            async with network.open_node(NEW, member=True) as node:
                task_status.started(node)
                await closing.wait()

        node = await nursery.start(run_node)
        async with open_barnacle(hang, node):
            with trio.fail_after(0.5):
                async with trio.open_nursery() as waiting:
                    waiting.start_soon(fails, node.whereis_name, NAME)
                    waiting.start_soon(fails, node.workers, reload)
                    await trio.testing.wait_all_tasks_blocked()
                    closing.set()


async def test_node_joins_once_with_all_its_first_barnacles(autojump_clock, new):
    assert await seconds_for(is_free, new) == 0
    first, second = slow([NEW], 1), slow([NEW], 3)
    async with open_barnacle(first, new), open_barnacle(second, new, name="second"):
        assert await seconds_for(is_free, new) == 3
    async with open_barnacle(hang, new):
        assert await seconds_for(is_free, new) == 0
        assert await seconds_for(new.workers, reload) == 0


async def test_cancelled_operation_does_not_block_the_next(autojump_clock, new):
    async with open_barnacle(slow([NEW], 3), new):
        with trio.move_on_after(1):
            await is_free(new)
        assert await seconds_for(is_free, new) == 2


async def test_brief_operations_share_one_second(autojump_clock, new):
    async with open_barnacle(hang, new):
        await trio.sleep(2)
        with trio.move_on_after(0.25):
            await new.group_members("scope", "group")
        assert [await seconds_for(new.group_names, "scope") for _ in range(3)] == [0.75, 0, 0]


async def test_silent_peer_does_not_extend_the_second(autojump_clock, network, new, nursery):
    async def connect_and_cut():
        await trio.sleep(0.9)
        new.subscribe(lambda _change: network.cut(NEW, OLD[0]))
        await new.connect(OLD[0])

    async with network.open_node(OLD[0]), open_barnacle(hang, new):
        nursery.start_soon(connect_and_cut)
        assert await seconds_for(new.group_members, "scope", "group") == 1


async def test_remote_calls_do_not_wait(autojump_clock, old, new):
    async with open_barnacle(hang, new):
        assert await seconds_for(new.rpc, OLD[0], "erlang", "nodes") == 0
        assert await seconds_for(new.run, reload) < 0.5


async def test_strategy_and_transport_do_not_wait_for_themselves(autojump_clock, old, new):
    async def strategy(_local):
        await new.group_members("pg", NAME)
        assert await is_free(new)
        return OLD[:1]

    async def connect(name):
        await new.whereis_name(NAME)
        await new.connect(name)

    async with open_barnacle(strategy, custom_transport(new, connect=connect)):
        assert await seconds_for(is_free, new) == 0
        assert OLD[0] in new.nodes.value


async def test_strategy_does_not_wait_for_an_own_name_after_the_join(autojump_clock, new, nursery):
    async def strategy(_local):
        await trio.sleep(0.1)
        durations.append(await seconds_for(new.whereis_name, NAME))
        return []

    durations = []
    async with open_barnacle(strategy, new, poll_interval=0.5):
        nursery.start_soon(partial(new.serve_singleton, NAME, echo, at_least=9))
        await trio.sleep(3)
    assert set(durations) == {0}
