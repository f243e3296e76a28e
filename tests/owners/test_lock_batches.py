"""The lock requests between Python nodes: their number, and their validation."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Atom
from barnacle_trio._owners.keys import term_key
from barnacle_trio._owners.locks.batches import MAX_BATCH_SIZE
from barnacle_trio._owners.rules.limits import REPLY_TIMEOUT
from tests.owners.test_healthy_network import running
from tests.owners.test_locks import is_free, lock_counts
from tests.owners.test_stopped import A, B, open_mesh

REQUEST = Atom("request")


async def test_many_locks_take_few_messages(network, autojump_clock):
    held = []

    async def hold(number):
        async with a.lock(number):
            held.append(number)
            await trio.sleep(10)

    async with open_mesh(network) as (a, b, c):
        async with trio.open_nursery() as nursery:
            for number in range(600):
                nursery.start_soon(hold, number)
            await trio.sleep(0.1)
            assert len(held) == 600
            assert lock_counts(a, b, c) == [600, 600, 600]

        await wait_all_tasks_blocked()
        assert lock_counts(a, b, c) == [0, 0, 0]
        assert sum(connection.sent_messages for connection in a._runtime.peers) < 100


async def test_locks_that_are_refused_together_retry_together(network, autojump_clock):
    taken = []

    async def hold(number):
        async with a.lock(number):
            await trio.sleep(3)

    async def take(number):
        async with waiter.lock(number):
            taken.append(number)

    # Nobody asks a hidden node for a grant, so it does not know the holder, and has to poll.
    async with network.open_node(A) as a, network.open_node(B, hidden=True) as waiter:
        async with trio.open_nursery() as nursery:
            for number in range(100):
                nursery.start_soon(hold, number)
            await trio.sleep(1)
            await waiter.connect(A)
            for number in range(100):
                nursery.start_soon(take, number)

        assert len(taken) == 100
        assert waiter._runtime.peers.get(A).sent_messages < 500


async def test_each_step_draws_a_new_retry_delay(a):
    driver = a._runtime.cluster.driver
    jitters = set()
    for _ in range(3):
        with driver:
            jitters.add(driver._jitter())
    assert len(jitters) == 3


async def test_single_release_is_sent_before_the_task_continues(a, b):
    await a.connect(B)
    await wait_all_tasks_blocked()  # The greetings leave a deferred frame, for the next write.
    connection = a._runtime.peers.get(B)
    async with a.lock("x"):
        await wait_all_tasks_blocked()
        assert not connection.waiting_bytes
    assert connection.waiting_bytes, "code that blocks the event loop would delay it"


async def test_answer_to_an_attempt_that_timed_out_does_not_count(network, autojump_clock):
    async def take():
        async with a.lock("x"):
            pytest.fail("the peer has released that grant")

    async with open_mesh(network, 2, failure_timeout=60) as (a, b):
        await wait_all_tasks_blocked()
        # Only the reply to the first attempt is sent.
        cluster = b._runtime.cluster
        senders = iter([cluster._reply])
        cluster._reply = lambda *reply: next(senders, lambda *_: None)(*reply)

        network.cut(A, B)
        async with running(take):
            await trio.sleep(REPLY_TIMEOUT + 2)
            network.heal(A, B)
            await trio.sleep(2)


@pytest.mark.parametrize(
    "reply", [Atom("ok"), True, (Atom("locks"), []), (Atom("locks"), [True] * 3)], ids=repr
)
async def test_invalid_reply_counts_as_a_refusal(a, b, reply, autojump_clock, monkeypatch, caplog):
    await a.connect(B)
    with monkeypatch.context() as patch:
        patch.setattr(b._runtime.cluster._lock_server, "handle_batch", lambda *_: reply)
        assert not await is_free(a)
    assert f"[{B}] an invalid reply to a lock request counts as a refusal" in caplog.text
    assert await is_free(a)


@pytest.mark.parametrize(
    "items",
    [
        Atom("all"),
        [REQUEST],
        [(REQUEST, 1)],
        [(REQUEST, bytes(65))],
        [(REQUEST, term_key("x")), (Atom("steal"), b"")],
        [(REQUEST, b"")] * (MAX_BATCH_SIZE + 1),
    ],
    ids=lambda items: repr(items)[:40],
)
async def test_invalid_batch_is_refused_as_a_whole(a, b, items):
    assert await b.call(("global_name_server", A), (Atom("locks"), items)) is False
    assert lock_counts(a) == [0]
