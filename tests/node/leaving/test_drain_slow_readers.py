"""At its end, a drain gives busy peers some of the unused grace to read their last replies."""

from functools import partial

import pytest
import trio

from barnacle_trio._base.errors import PeerUnreachable
from barnacle_trio._beam.connections import peers
from barnacle_trio._node.leaving.drain import ARRIVAL_TIMEOUT
from tests.node.leaving.test_drain import BlockingServer
from tests.support.process import WAIT_TIMEOUT, until


async def test_paused_beam_gets_all_replies(node, beam, nursery, monkeypatch):
    # On a busy machine, the BEAM node may need longer than the default.
    monkeypatch.setattr("barnacle_trio._node.leaving.drain.SLOW_READER_TIMEOUT", WAIT_TIMEOUT)
    server = BlockingServer()
    await nursery.start(partial(node.serve_process, "desk", server, max_concurrent=200))
    await beam.eval(
        f"Call = fun(N) -> catch gen_server:call({{desk, '{node.name}'}}, N, infinity) end, "
        "Self = self(), "
        "[spawn(fun() -> Self ! {reply, Call(N)} end) || N <- lists:seq(1, 200)], ok"
    )
    await until(lambda: len(server.requests) == 200)

    connection = node._runtime.peers.get(beam.name)
    beam.freeze()
    try:
        server.release.set()
        nursery.start_soon(node.drain, WAIT_TIMEOUT)
        await until(lambda: connection.sent_goodbye)
        await trio.sleep(2 * peers.LINGER_TIMEOUT)
    finally:
        beam.thaw()

    answered = "[N || N <- lists:seq(1, 200), receive {reply, Reply} -> is_integer(Reply) end]"
    assert await beam.eval(f"length({answered})") == "200"


async def drain_with_much_grace(node):
    await node.drain(10)


async def drain_with_little_grace(node):
    await node.drain(1)


async def drain_without_grace(node):
    await node.drain(0)


async def drain_and_cancel(node):
    with trio.move_on_after(1):
        await node.drain(10)


async def drain_and_hurry(node):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.drain, 10)
        await trio.sleep(1)
        await node.drain(0)


async def drain_and_send(node):
    """A write to a socket that was shut down would fail, and close the connection too early."""
    [peer] = node.hidden_nodes.value
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.drain, 10)
        await trio.sleep(0.1)
        with pytest.raises(trio.ClosedResourceError, match="may not have received"):
            await node.send(("somebody", peer), 1)


@pytest.mark.parametrize(
    ("drain", "seconds"),
    [
        (drain_with_much_grace, ARRIVAL_TIMEOUT + 2),
        (drain_with_little_grace, 1),
        (drain_without_grace, 0.3),
        (drain_and_cancel, 1),
        (drain_and_hurry, 1),
        (drain_and_send, ARRIVAL_TIMEOUT + 2),
    ],
)
async def test_wait_for_scripted_peer_that_never_reads(mock_clock, node, peer, drain, seconds):
    mock_clock.autojump_threshold = 0.01
    started_at = trio.current_time()
    closed_at = []
    node.subscribe(lambda _change: closed_at.append(trio.current_time()))

    await drain(node)
    await until(lambda: closed_at)
    assert closed_at == [pytest.approx(started_at + seconds)]


async def test_other_tasks_fail_only_after_the_wait_for_a_scripted_peer(mock_clock, node, peer):
    """The program must get the chance to cancel a task that calls other peers now and then."""
    mock_clock.autojump_threshold = 0.01
    has_drained = trio.Event()

    async def call_later():
        await trio.sleep(1)
        with pytest.raises(PeerUnreachable, match="shutting down"):
            await node.call(("desk", "other@127.0.0.1"), 1)
        assert has_drained.is_set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(call_later)
        await node.drain(10)
        has_drained.set()
