"""What the log and the status say about a user's own connect, disconnect and list functions."""

import logging

import pytest
import trio

from barnacle_trio import Atom, custom_transport, epmd, open_barnacle
from barnacle_trio._status.render import render_text
from barnacle_trio.page._actions import NodeControls
from barnacle_trio.testing import ScriptedStrategy, open_memory_nodes
from tests.support.barnacles import A, B, C


class Pool:
    """A correct transport. Each test replaces some of its functions."""

    def __init__(self):
        self.connected = set()

    async def connect(self, name):
        await trio.lowlevel.checkpoint()
        self.connected.add(name)

    async def disconnect(self, name):
        await trio.lowlevel.checkpoint()
        self.connected.discard(name)

    async def list_nodes(self):
        await trio.lowlevel.checkpoint()
        return set(self.connected)

    def transport(self, **functions):
        own = {
            "connect": self.connect,
            "disconnect": self.disconnect,
            "list_nodes": self.list_nodes,
        }
        return custom_transport(name="local@10.0.0.9", **own | functions)


@pytest.fixture
def pool():
    return Pool()


def warnings(caplog, text=""):
    records = (record for record in caplog.records if record.levelno >= logging.WARNING)
    return [record.getMessage() for record in records if text in record.getMessage()]


async def hang(_name):
    await trio.sleep_forever()


async def do_nothing(_name):
    await trio.lowlevel.checkpoint()


async def fail(name):
    await trio.lowlevel.checkpoint()
    raise OSError(f"{name} is busy\nERROR forged")


# -- connect ---------------------------------------------------------------------------------------


async def test_connect_that_keeps_running_is_logged_once(autojump_clock, pool, caplog):
    async def hold(name):
        await pool.connect(name)
        try:
            await trio.sleep_forever()
        finally:
            pool.connected.discard(name)

    async with open_barnacle(epmd([A]), pool.transport(connect=hold), dial_timeout=7.5):
        await trio.sleep(120)

    [warning] = warnings(caplog, "connect()")
    assert "must return once the connection is up" in warning
    assert A in warning
    # The loss is noticed first only if the cancellation coincides with a call of `list_nodes`.
    assert len(warnings(caplog, "no response")) <= 1


@pytest.mark.parametrize("stays", [True, False])
async def test_peer_that_dials_in_is_no_mistake_of_connect(stays, autojump_clock, pool, caplog):
    async with open_barnacle(epmd([A]), pool.transport(connect=hang)):
        await trio.sleep(2)
        pool.connected.add(A)
        await trio.sleep(2)
        if not stays:
            pool.connected.remove(A)
        await trio.sleep(30)

    assert not warnings(caplog, "connect()")
    assert bool(warnings(caplog)) != stays


async def test_preempted_connect_is_no_mistake(autojump_clock, pool, caplog):
    cancelled = []

    async def connect_slowly(name):
        await trio.sleep(0.2)
        await pool.connect(name)
        try:
            await trio.sleep(3)
        except trio.Cancelled:
            pool.connected.discard(name)
            cancelled.append(name)
            raise

    peers = epmd([f"app@10.0.1.{number}" for number in range(8)])
    async with open_barnacle(
        peers, pool.transport(connect=connect_slowly), max_dials=4
    ) as barnacle:
        await trio.sleep(60)
        assert len(barnacle.nodes.value) == 8

    assert cancelled
    assert not warnings(caplog, "connect()")


async def test_loss_after_a_preempted_connect_is_no_mistake(autojump_clock, pool, caplog):
    async def connect(name):
        if name == A:
            await pool.connect(name)
            return
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await pool.connect(name)
                await trio.sleep(1.5)
                await pool.disconnect(name)

    transport = pool.transport(connect=connect)
    async with open_barnacle(ScriptedStrategy([A], [A, B]), transport, max_dials=1):
        await trio.sleep(6.5)
        await pool.disconnect(A)  # The next dial of `A` takes the slot of `B`.
        await trio.sleep(4)

    assert warnings(caplog, f"{B} lost its connection")
    assert not warnings(caplog, "connect()")


async def test_pause_during_connect_is_no_mistake(autojump_clock, pool, caplog):
    async def connect_slowly(name):
        await pool.connect(name)
        await trio.sleep(4)

    async with open_barnacle(epmd([A]), pool.transport(connect=connect_slowly)) as barnacle:
        await trio.sleep(2)
        await barnacle.pause(resume_after=20)
        await trio.sleep(40)

    assert not warnings(caplog)


async def test_failure_inside_a_nursery_is_named(autojump_clock, a, b, caplog):
    async def refuse():
        await trio.lowlevel.checkpoint()
        raise ConnectionRefusedError("the back end refuses")

    async def connect(_name):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(refuse)
            nursery.start_soon(refuse)

    transport = custom_transport(a, connect=connect)
    async with open_barnacle(epmd([A]), transport, registered_name="barnacle"):
        _ok, result = await b.call(("barnacle", a.name), Atom("refresh"))
        assert result[Atom("failed")] == {A.encode(): b"ConnectionRefusedError"}
        assert "(ConnectionRefusedError)" in await NodeControls(a)._refresh()
        assert a.status().peers[A].error.text == "ConnectionRefusedError"
        assert "ConnectionRefusedError" in render_text(a.status().as_json())

    assert warnings(caplog) == [f"[barnacle] cannot connect to {A}: the back end refuses; retrying"]


# -- list_nodes ------------------------------------------------------------------------------------


async def test_invalid_names_are_logged_once(autojump_clock, pool, caplog):
    async def list_hosts():
        return [name.host for name in await pool.list_nodes()]

    async with open_barnacle(epmd([A]), pool.transport(list_nodes=list_hosts)):
        await trio.sleep(60)

    [warning] = warnings(caplog, "list_nodes must return node names")
    assert warning.endswith("such as 10.0.0.1")


@pytest.mark.parametrize("name", ["x\nERROR forged", "\x1b[31m", "%s%d", None, "x" * 10_000])
async def test_invalid_name_is_escaped_and_shortened(name, autojump_clock, pool, caplog):
    pool.connected.add(name)
    async with open_barnacle(epmd([A]), pool.transport()) as barnacle:
        await barnacle.wait_for_nodes(1)

    [warning] = warnings(caplog)
    assert warning.isprintable()
    assert len(warning) < 300


async def test_changing_invalid_names_do_not_flood_the_log(autojump_clock, pool, caplog):
    async with open_barnacle(epmd([A]), pool.transport()):
        for port in range(40_000, 40_050):
            pool.connected = {A, f"10.0.0.9:{port}"}
            await trio.sleep(2)

    assert len(warnings(caplog)) == 1


# -- disconnect ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("disconnect", "mistake"),
    [
        (hang, "disconnect() did not finish within 7 s"),
        (do_nothing, "disconnect() returned, but the node is still connected"),
        (fail, f"OSError('{B} is busy\\nERROR forged')"),
    ],
    ids=["hangs", "has no effect", "raises"],
)
async def test_failing_disconnect_is_logged_once(disconnect, mistake, autojump_clock, pool, caplog):
    strategy = ScriptedStrategy([A, B], [A])
    async with open_barnacle(strategy, pool.transport(disconnect=disconnect)):
        await trio.sleep(200)

    assert warnings(caplog) == [f"[barnacle] cannot disconnect {B}: {mistake}"]


async def test_error_of_each_peer_is_logged(autojump_clock, pool, caplog):
    strategy = ScriptedStrategy([A, B, C], [A])
    async with open_barnacle(strategy, pool.transport(disconnect=fail), max_prune=1):
        await trio.sleep(200)

    assert len(warnings(caplog, f"cannot disconnect {B}")) == 1
    assert len(warnings(caplog, f"cannot disconnect {C}")) == 1


@pytest.mark.parametrize("poll_interval", [5, 0.5])
async def test_connection_may_end_after_disconnect(poll_interval, autojump_clock, pool, caplog):
    async def close_soon(name):
        await trio.sleep(2)
        await pool.disconnect(name)

    async def disconnect(name):
        nursery.start_soon(close_soon, name)
        await trio.lowlevel.checkpoint()

    strategy = ScriptedStrategy([A, B, C])
    transport = pool.transport(disconnect=disconnect)
    async with (
        trio.open_nursery() as nursery,
        open_barnacle(
            strategy, transport, poll_interval=poll_interval, prune_after=0.5
        ) as barnacle,
    ):
        for _ in range(3):
            strategy.answer = [A, B, C]
            await barnacle.wait_for_nodes(3)
            strategy.answer = [A, B]
            await trio.sleep(20)
            assert pool.connected == {A, B}

    assert not warnings(caplog, "cannot disconnect")


@pytest.mark.parametrize("own_list", [False, True])
async def test_pruned_node_may_dial_back(own_list, autojump_clock, caplog):
    async with open_memory_nodes("local@h", "a@h", "b@h") as (local, a, b):
        transport = custom_transport(local, list_nodes=local.list_nodes) if own_list else local
        strategy = ScriptedStrategy([a.name, b.name], [b.name])
        async with open_barnacle(strategy, transport), open_barnacle(epmd([local.name]), a):
            await trio.sleep(100)

    assert warnings(caplog, "lost its connection")
    assert not warnings(caplog, "cannot disconnect")
