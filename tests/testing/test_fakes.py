"""`barnacle_trio.testing`: the event recorder, the fakes and the conformance checks."""

import pytest
import trio

from barnacle_trio import DiscoveryError, NodeDown, NodeName, NodeUp, ShutDown, custom_transport
from barnacle_trio.testing import (
    HANG,
    EventRecorder,
    FakeTransport,
    MemoryNetwork,
    ScriptedStrategy,
    check_strategy,
    check_transport,
    open_memory_nodes,
)
from tests.support.barnacles import A, B, open_connected, settle
from tests.support.checkpoints import cancel_at_every_checkpoint

LOCAL = NodeName("local@h")


def up(node, at=0.0):
    return NodeUp(barnacle="b", at=at, node=NodeName(node))


def test_hang_repr():
    assert repr(HANG) == "HANG"


# -- the recorder ----------------------------------------------------------------------------------


async def test_recorder_past_and_future_events(autojump_clock):
    recorder = EventRecorder()
    send = recorder.send
    send.send_nowait(up(A))
    assert (await recorder.wait_for(NodeUp)).node == A
    async with trio.open_nursery() as nursery:

        @nursery.start_soon
        async def later():
            await trio.sleep(5)
            send.send_nowait(up(B, at=5.0))
            send.close()

        with trio.move_on_after(1):
            await recorder.wait_for(ShutDown)
        assert (await recorder.wait_for(NodeUp, lambda event: event.node == B)).at == 5.0
        with pytest.raises(trio.EndOfChannel):
            await recorder.wait_for(ShutDown)
    assert recorder.of(NodeUp) == recorder.events == [up(A), up(B, at=5.0)]
    recorder.clear()
    assert recorder.events == []
    recorder.close()
    assert recorder.events == []


@pytest.mark.parametrize("cleared", [(), ("before",), ("after",), ("before", "after")], ids=str)
async def test_concurrent_waits_with_clear(cleared, autojump_clock):
    async with open_connected(A, B) as world:
        await settle()
        world.recorder.clear()
        with trio.fail_after(1):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(world.recorder.wait_for, NodeDown)
                nursery.start_soon(world.recorder.wait_for, NodeDown)
                await settle()
                if "before" in cleared:
                    world.recorder.clear()
                world.transport.dial_in(A)  # This reports both down and up.
                if "after" in cleared:
                    world.recorder.clear()
        expected = [] if "after" in cleared else ["replaced", "up"]
        assert [getattr(event, "reason", "up") for event in world.recorder.events] == expected


async def test_closing_recorder_ends_waits():
    recorder = EventRecorder()

    async def wait():
        with pytest.raises(trio.ClosedResourceError):
            await recorder.wait_for(ShutDown)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        nursery.start_soon(recorder.wait_for, NodeUp)
        await settle()
        recorder.send.send_nowait(up(A))
        recorder.close()
    assert recorder.events == [up(A)]


async def test_cancelled_wait_loses_no_event(autojump_clock):
    def failing_predicate(_event):
        raise RuntimeError("bug")

    recorder = EventRecorder()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(recorder.wait_for, NodeUp)
        await settle()
        recorder.send.send_nowait(up(A))
        nursery.cancel_scope.cancel()  # The event has already arrived.
    with pytest.raises(RuntimeError, match="bug"):
        await recorder.wait_for(NodeUp, failing_predicate)
    assert recorder.events == [up(A)]
    assert (await recorder.wait_for(NodeUp)).node == A
    await cancel_at_every_checkpoint(lambda: recorder.wait_for(NodeUp))


# -- checks of strategies --------------------------------------------------------------------------


class FakeServedStrategy(ScriptedStrategy):
    def __init__(self, *, starts=True, cleanup_time=0.0):
        super().__init__([A])
        self.starts = starts
        self.cleanup_time = cleanup_time
        self.leave_count = 0

    async def serve(self, _local, *, changed, task_status=trio.TASK_STATUS_IGNORED):
        if self.starts:
            task_status.started()
        changed()
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(self.cleanup_time)

    async def leave(self, _local):
        self.leave_count += 1
        await trio.lowlevel.checkpoint()


async def test_good_strategy_passes(autojump_clock):
    async def unset(_local):  # noqa: ASYNC124 - failing before a checkpoint is allowed
        raise DiscoveryError("HOSTS is not set")

    assert (await check_strategy(ScriptedStrategy([A]), LOCAL)).nodes == {A}
    assert (await check_strategy(unset, LOCAL)).kind == "failed"
    served = FakeServedStrategy()
    await check_strategy(served, LOCAL)
    assert served.leave_count == 1


@pytest.mark.parametrize(
    "strategy",
    [lambda _local: [A], lambda _local: iter([A]), lambda local: ScriptedStrategy([A])(local)],
    ids=["list", "iterator", "coroutine"],
)
async def test_plain_function_passes(strategy, autojump_clock):
    assert (await check_strategy(strategy, LOCAL)).nodes == {A}


async def test_plain_function_whose_source_is_down_passes(tmp_path):
    def from_a_file(_local):
        return (tmp_path / "missing").read_text().split()

    assert (await check_strategy(from_a_file, LOCAL)).kind == "failed"


async def never_yields(_local):  # noqa: ASYNC124
    return [A]


async def hides_cancellation(_local):
    with trio.move_on_after(1, shield=True):
        await trio.sleep(0.5)
    return [A]


async def converts_cancellation(_local):
    try:
        await trio.sleep(1)
    except trio.Cancelled:
        raise OSError("interrupted") from None  # noqa: ASYNC104 - the check must find this
    return [A]


async def slow_to_cancel(_local):
    try:
        await trio.sleep(1)
    finally:
        with trio.move_on_after(5, shield=True):
            await trio.sleep(5)
    return [A]


@pytest.mark.parametrize(
    ("bad", "error", "message"),
    [
        (never_yields, AssertionError, "without a checkpoint"),
        (never_yields, AssertionError, r"start it with `await trio\.lowlevel\.checkpoint"),
        (lambda local: never_yields(local), AssertionError, "without a checkpoint"),
        (hides_cancellation, AssertionError, "swallowed a cancellation"),
        (converts_cancellation, OSError, "interrupted"),
        (slow_to_cancel, AssertionError, "to honour a cancellation"),
        (ScriptedStrategy(["no name"]), AssertionError, "invalid node names"),
        (ScriptedStrategy([f"host{n}" for n in range(100)]), AssertionError, "; and 97 more$"),
        (ScriptedStrategy(HANG), AssertionError, "did not return within"),
        (FakeServedStrategy(starts=False), AssertionError, "did not start"),
        (FakeServedStrategy(cleanup_time=3.0), AssertionError, "to honour a cancellation"),
        (ScriptedStrategy(lambda _local: None), TypeError, None),
    ],
)
async def test_bad_strategy_fails(bad, error, message, autojump_clock):
    with pytest.RaisesGroup(
        pytest.RaisesExc(error, match=message), allow_unwrapped=True, flatten_subgroups=True
    ):
        await check_strategy(bad, LOCAL)


# -- checks of transports --------------------------------------------------------------------------


@pytest.mark.parametrize("abilities", [(), ("subscribe", "list_visible", "locate", "drain")])
async def test_fake_transport_passes(abilities):
    transport = FakeTransport(reachable=[A], abilities=abilities)
    await check_transport(transport, reachable=A, unreachable=B)
    over = custom_transport(transport, connect=transport.connect)
    await check_transport(over, reachable=A, unreachable=B)


async def test_real_node_passes():
    async with open_memory_nodes("one@h", "other@h") as (one, _other):
        await check_transport(one, reachable="other@h", unreachable="absent@h")


async def test_empty_allow_does_not_warn(caplog):
    async with MemoryNetwork().open_node("one@h", allow=[]):
        assert not caplog.records


async def do_nothing(_name):
    await trio.lowlevel.checkpoint()


@pytest.mark.parametrize(
    ("functions", "reachable", "message"),
    [
        ({"connect": do_nothing}, [A], "must include a connected node"),
        ({"disconnect": do_nothing}, [A], "disconnect"),
        ({}, [A, B], "could not connect"),
    ],
)
async def test_bad_transport_fails(functions, reachable, message, autojump_clock):
    bad = custom_transport(FakeTransport(reachable=reachable), **functions)
    with pytest.raises(AssertionError, match=message):
        await check_transport(bad, reachable=A, unreachable=B)


async def test_transport_with_invalid_name_fails():
    transport = custom_transport(FakeTransport(reachable=[A]))
    transport.name = "no_host"
    with pytest.raises(ValueError, match="is not a node name"):
        await check_transport(transport, reachable=A, unreachable=B)
