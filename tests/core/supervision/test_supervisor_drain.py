"""What `supervise` does when a node drains: the program must exit, and lose no other work."""

import asyncio
import signal
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from barnacle_trio import (
    Atom,
    BarnacleCrashed,
    ChildSpec,
    FixedPort,
    aio,
    barnacle_child,
    epmd,
    open_pubsub,
    remote,
    supervise,
)
from barnacle_trio.testing import open_memory_nodes
from tests.support.ports import free_port

A, B = "a@127.0.0.1", "b@127.0.0.1"


@remote
async def ping() -> str:
    await trio.lowlevel.checkpoint()
    return "pong"


async def echo(request):
    await trio.lowlevel.checkpoint()
    return request


def child(function, *args, restart="permanent"):
    """Return a child that is ready immediately."""

    async def run(*, task_status):
        task_status.started()
        await function(*args)

    return ChildSpec("child", run, restart)


async def subscribe(app):
    async with app.pubsub.subscribe("topic") as messages:
        async for _ in messages:
            pass


async def read_own_mailbox(app):
    async with app.node.open_mailbox("own") as mailbox:
        await mailbox.receive()


async def hold_lock(app):
    async with app.node.lock(Atom("leader")):
        await trio.sleep_forever()


async def call(app):
    while True:
        await app.node.workers(ping)
        await trio.sleep(1)


async def read_shared_mailbox(app):
    await app.mailbox.receive()


async def drain_and_return(app):
    await trio.sleep(30)
    await app.node.drain()


SERVERS = {
    "serve": lambda app: app.node.serve(ping),
    "serve_process": lambda app: app.node.serve_process("echo", echo),
    "serve_jobs": lambda app: app.node.serve_jobs("work", echo),
    "serve_singleton": lambda app: app.node.serve_singleton(Atom("counter"), echo),
    "run_singleton": lambda app: app.node.run_singleton(Atom("job"), trio.sleep_forever),
    "nested": lambda app: supervise(child(app.node.serve, ping)),
}
USERS = {f.__name__: f for f in (subscribe, read_own_mailbox, hold_lock, call)}
INDIRECT_USERS = {f.__name__: f for f in (read_shared_mailbox, drain_and_return)}
ALL_WORK = {**SERVERS, **USERS, **INDIRECT_USERS}


@asynccontextmanager
async def open_app(*other_names):
    async with (
        open_memory_nodes(A, *other_names, member=True) as (node, *_),
        open_pubsub(node, "PubSub") as pubsub,
        node.open_mailbox("shared") as mailbox,
    ):
        yield SimpleNamespace(node=node, pubsub=pubsub, mailbox=mailbox)


async def supervise_through_drain(drain, *children):
    """Supervise the children, call ``drain`` after 30 s, and wait for the supervisor's end."""
    with trio.fail_after(600):
        async with trio.open_nursery() as nursery:
            await nursery.start(supervise, *children)
            await trio.sleep(30)
            await drain()


def errors(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]


@pytest.mark.parametrize("work", ALL_WORK)
async def test_drained_program_exits_quietly(work, autojump_clock, caplog):
    async with open_app() as app:
        await supervise_through_drain(app.node.drain, child(ALL_WORK[work], app))
    assert errors(caplog) == []


@pytest.mark.parametrize("work", SERVERS)
async def test_server_ends_quietly_beside_another_node(work, autojump_clock, caplog):
    async with open_app(B) as app:
        await supervise_through_drain(app.node.drain, child(SERVERS[work], app))
    assert errors(caplog) == []


@pytest.mark.parametrize("work", USERS)
async def test_user_of_a_drained_node_ends_beside_another_node(work, autojump_clock, caplog):
    async with open_app(B) as app:
        await supervise_through_drain(app.node.drain, child(USERS[work], app))
    assert len(errors(caplog)) <= 1


@pytest.mark.parametrize("restart", ["transient", "permanent"])
@pytest.mark.parametrize("drained", ["node", "barnacle"])
async def test_barnacle_child_ends_after_any_drain(drained, restart, autojump_clock, caplog):
    barnacles = []
    async with open_app() as app:
        await supervise_through_drain(
            lambda: (app.node if drained == "node" else barnacles[-1]).drain(),
            barnacle_child(epmd([]), app.node, on_start=barnacles.append, restart=restart),
            child(app.node.serve, ping),
        )
    assert (len(barnacles), errors(caplog)) == (1, [])


async def read_later(app):
    await trio.sleep(5)
    await read_shared_mailbox(app)


@pytest.mark.parametrize(("work", "drains"), [(read_later, True), (call, False)])
async def test_supervisor_outside_the_block_of_the_node_ends(work, drains, autojump_clock):
    with trio.fail_after(600):
        async with trio.open_nursery() as nursery, open_app() as app:
            await nursery.start(supervise, child(work, app))
            if drains:
                await app.node.drain()


async def fail():
    await trio.sleep(1)
    raise OSError("the database is down")


@pytest.mark.parametrize(
    "create_children",
    [
        lambda app: [child(fail)],
        lambda app: [child(subscribe, app), child(trio.sleep_forever)],
    ],
    ids=["keeps crashing", "outlasts a sibling"],
)
async def test_child_cannot_keep_a_drained_program_up(create_children, autojump_clock):
    async with open_app() as app:
        with pytest.RaisesGroup(pytest.RaisesExc(BarnacleCrashed, match="still running 10 s")):
            await supervise_through_drain(app.node.drain, *create_children(app))


async def test_child_is_retried_and_may_finish_after_the_drain(autojump_clock):
    uploads = []

    async def upload():
        await trio.sleep_until(33)
        uploads.append("attempt")
        if len(uploads) < 3:
            raise OSError("try again")

    async with open_app() as app:
        children = child(subscribe, app), child(upload, restart="transient")
        await supervise_through_drain(app.node.drain, *children)
    assert len(uploads) == 3


async def test_child_that_has_recovered_outlives_the_drain(autojump_clock):
    rows = list(range(60))

    async def upload():
        while rows:
            await trio.sleep(1)
            if rows.pop() == 28:
                raise OSError("try again")

    async with open_app() as app:
        await supervise_through_drain(app.node.drain, child(upload, restart="transient"))
    assert rows == []


async def test_unrelated_child_outlives_a_drain_that_interrupts_no_child(autojump_clock):
    async with open_app() as app:
        server = child(app.node.serve, ping, restart="transient")
        await supervise_through_drain(
            app.node.drain, server, child(trio.sleep, 300, restart="transient")
        )
    assert trio.current_time() >= 300


async def test_timeout_starts_only_when_the_drain_has_ended(autojump_clock, nursery):
    @remote
    async def slow() -> str:
        await trio.sleep(100)
        return "done"

    async def call_slow():
        results.append(await caller.run(slow.options(timeout=200)))
        await caller.drain()

    results = []
    async with open_memory_nodes(A, B) as (node, caller):
        await caller.connect(A)
        nursery.start_soon(call_slow)
        children = child(node.serve, slow, restart="transient"), child(fail)
        with pytest.RaisesGroup(BarnacleCrashed):
            await supervise_through_drain(partial(node.drain, 600), *children)
    assert results == ["done"]
    assert trio.current_time() >= 110


async def test_on_start_of_a_drained_server_may_finish(autojump_clock):
    finished = []

    async def on_start(_value):
        await trio.sleep(35)
        finished.append(True)

    async with open_app() as app:
        server = ChildSpec("server", partial(app.node.serve, ping), on_start=on_start)
        await supervise_through_drain(app.node.drain, server)
    assert finished == [True]


async def test_drain_leaves_the_children_of_another_node_alone(autojump_clock, nursery):
    runs = []

    async def serve_for_a_while(node):
        runs.append(trio.current_time())
        with trio.move_on_after(20):
            await node.serve(ping)

    async with open_memory_nodes(A, B) as (a, b):
        await nursery.start(supervise, child(a.serve, ping), child(serve_for_a_while, b))
        await trio.sleep(1)
        await a.drain()
        await trio.sleep(100)
        assert len(runs) == 6
        nursery.cancel_scope.cancel()


async def test_supervisor_goes_on_after_a_temporary_node(autojump_clock, network, nursery):
    runs = []

    async def return_soon():
        runs.append(trio.current_time())
        await trio.sleep(20)

    await nursery.start(supervise, child(return_soon), child(fail))
    async with network.open_node(A) as node:
        await trio.sleep(1)
        await node.drain()
    await trio.sleep(100)
    assert len(runs) == 6


def node_owner(network, nodes, *, restart):
    """Return a child that opens a node, and drains it after 10 s."""

    async def own(*, task_status):
        async with network.open_node(A) as node:
            nodes.append(node)
            task_status.started()
            await trio.sleep(10)
            await node.drain()

    return ChildSpec("owner", own, restart)


async def test_sibling_serves_on_each_new_node(autojump_clock, network, nursery):
    nodes = []
    owner = node_owner(network, nodes, restart="permanent")
    await nursery.start(supervise, owner, child(lambda: nodes[-1].serve(ping)))
    await trio.sleep(58)
    assert len(nodes) == 6
    assert await nodes[-1].run(ping) == "pong"


async def test_sibling_ends_with_the_owner_of_its_node(autojump_clock, network):
    nodes = []
    owner = node_owner(network, nodes, restart="transient")
    with trio.fail_after(600):
        await supervise(owner, child(lambda: nodes[-1].serve(ping)))


def signalled_owner(network, nodes, *, restart):
    """Return a child that opens a node, and gets SIGTERM after 10 s."""

    async def own(*, task_status):
        async with network.open_node(A) as node, node.drain_on_signal():
            nodes.append(node)
            task_status.started()
            await trio.sleep(10)
            signal.raise_signal(signal.SIGTERM)
            await trio.sleep_forever()

    return ChildSpec("owner", own, restart)


async def test_signal_ends_the_child_that_opened_the_node(autojump_clock, network):
    nodes = []
    owner = signalled_owner(network, nodes, restart="permanent")
    with trio.fail_after(600):
        await supervise(owner, child(lambda: nodes[-1].serve(ping)))
    assert len(nodes) == 1


@pytest.mark.parametrize("restart", ["permanent", "transient", "temporary"])
async def test_sibling_cannot_keep_a_signalled_program_up(restart, autojump_clock, network, caplog):
    owner = signalled_owner(network, [], restart=restart)
    with trio.fail_after(600):
        await supervise(owner, child(trio.sleep_forever))
    [warning] = caplog.messages
    assert "the child 'child' was still running 10 s" in warning


async def test_second_node_cannot_keep_a_signalled_program_up(autojump_clock, network):
    owner = signalled_owner(network, [], restart="permanent")
    async with network.open_node(B) as other:
        with trio.fail_after(600):
            await supervise(owner, child(other.serve, ping))


async def test_sibling_can_finish_its_work_after_the_signal(autojump_clock, network, caplog):
    owner = signalled_owner(network, [], restart="permanent")
    await supervise(owner, child(trio.sleep, 19, restart="transient"))
    assert trio.current_time() >= 19
    assert caplog.messages == []


async def test_supervisor_beside_the_signal_block_returns(autojump_clock, network):
    with trio.fail_after(600):
        async with network.open_node(A) as node, trio.open_nursery() as nursery:
            await nursery.start(supervise, child(node.serve, ping), child(trio.sleep_forever))
            async with node.drain_on_signal():
                signal.raise_signal(signal.SIGTERM)
                await trio.sleep_forever()


async def test_server_outlasts_a_crashed_node_that_is_reopened(autojump_clock, network, nursery):
    async def run_and_crash():
        async with network.open_node(A) as node:
            nodes.append(node)
            await nursery.start(supervise, child(lambda: nodes[-1].serve(ping)))
            await fail()

    nodes = []
    with pytest.raises(OSError, match="is down"):
        await run_and_crash()
    await trio.sleep(60)
    async with network.open_node(A) as node:
        nodes.append(node)
        assert await node.run(ping) == "pong"


def test_drained_asyncio_program_exits(caplog):
    async def main():
        async with aio.open_node(A, cookie="my_cookie", epmd=FixedPort(free_port())) as node:
            is_reading = asyncio.Event()

            async def read():
                async with node.open_mailbox("inbox") as mailbox:
                    is_reading.set()
                    await mailbox.receive()

            supervisor = asyncio.create_task(aio.run(supervise, child(aio.in_asyncio(read))))
            await is_reading.wait()
            await node.drain()
            await asyncio.wait_for(supervisor, 30)

    asyncio.run(main())
    assert errors(caplog) == []
