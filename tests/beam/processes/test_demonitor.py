"""Removing monitors whose `Down` message is already in the mailbox."""

import random
import sys

import pytest
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Down, Pid
from barnacle_trio._beam.processes.inbox import LARGE_MESSAGE_BYTES, NO_MESSAGE, Inbox
from barnacle_trio.testing import open_memory_nodes

A = "a@127.0.0.1"


def count_lines(function):
    """Return the number of lines of Python that a function executes."""
    lines = 0

    def trace(_frame, event, _argument):
        nonlocal lines
        lines += event == "line"
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(previous)
    return lines


@pytest.mark.parametrize("order", [list, reversed], ids=["oldest first", "newest first"])
async def test_demonitor_takes_linear_time(order):
    async with open_memory_nodes(A) as (node,), node.open_mailbox() as mailbox:
        for number in range(500):
            node.send_nowait(mailbox.pid, number)
        refs = [mailbox.monitor(("nobody", A)) for _ in range(1000)]
        await wait_all_tasks_blocked()
        assert len(mailbox) == 1500

        lines = count_lines(lambda: [mailbox.demonitor(ref) for ref in order(refs)])

        assert lines < 100 * len(refs)
        assert len(mailbox) == 500
        assert [await mailbox.receive() for _ in range(500)] == list(range(500))


@pytest.mark.parametrize("seed", range(10))
async def test_inbox_behaves_like_a_list(seed):
    rng = random.Random(seed)
    inbox = Inbox(Pid.__new__(Pid), max_length=12)
    expected = []

    for number in range(2000):
        action = rng.choice(["deliver", "down", "down", "forget", "forget", "take", "select"])
        downs = [message for message in expected if isinstance(message, Down)]

        if action == "deliver":
            inbox.deliver(number, rng.choice([0, LARGE_MESSAGE_BYTES]))
            if len(expected) < 12:
                expected.append(number)
        elif action == "down":
            expected.append(Down(number, None, None))
            inbox.deliver_event(expected[-1])
        elif action == "forget" and downs:
            down = rng.choice(downs)
            inbox.forget_down(down.ref)
            expected.remove(down)
        elif action == "take":
            assert inbox.take_nowait() == (expected.pop(0) if expected else NO_MESSAGE)
        elif action == "select" and expected:
            index = rng.randrange(len(expected))
            wanted = expected[index]
            assert inbox.take_nowait(lambda message, wanted=wanted: message == wanted) == wanted
            if rng.random() < 0.3:
                inbox.put_back(wanted, index - inbox.put_back_count)
            else:
                del expected[index]

        assert len(inbox) == len(expected)
        assert len(inbox._messages) <= 2 * len(expected) + 1
