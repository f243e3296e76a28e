"""Scripted strategies, and helpers that call and serve a strategy as a barnacle does."""

import math
from contextlib import asynccontextmanager
from functools import partial

import trio

from barnacle_trio import DiscoveryError, NodeName
from barnacle_trio._core.strategy import ServedStrategy, discover
from tests.support.process import WAIT_TIMEOUT

LOCAL = NodeName("my_app@10.0.0.1")
A, B, C = (NodeName(name) for name in ("a@10.0.0.2", "b@10.0.0.3", "c@10.0.0.4"))
DOWN = DiscoveryError("the DNS is down")


def partial_error(*names):
    return DiscoveryError("half of it", partial=names)


class Source:
    """A strategy that returns or raises a fixed answer after a delay."""

    def __init__(self, answer, *, after=0.0):
        self.answer = answer
        self.after = after
        self.asked = 0
        self.cancelled = 0

    async def __call__(self, local):
        self.asked += 1
        try:
            await trio.sleep(self.after)
        except trio.Cancelled:
            self.cancelled += 1
            raise
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer

    def __repr__(self):
        return "Source()"


async def ask(strategy, local=LOCAL, *, within=10.0):
    """Return a strategy's answer as a barnacle sees it."""
    with trio.fail_after(within):
        return await discover(strategy, NodeName(local))


async def outcome(strategy, *, within=10.0):
    """Return the kind of a strategy's answer, and its nodes."""
    return kind_and_nodes(await ask(strategy, within=within))


def kind_and_nodes(answer):
    return answer.kind, set(answer.nodes)


def kind_and_hosts(answer):
    return answer.kind, {name.host for name in answer.nodes}


def reason(answer):
    """Return why an answer is not complete."""
    return None if answer.error is None else answer.error.reason


class Served:
    """A strategy whose background task is running; see `serving`."""

    def __init__(self, strategy, name, poll):
        self.strategy = strategy
        self.name = NodeName(name)
        self.changes = 0
        self._poll = poll
        self._change_event = trio.Event()

    def changed(self):
        """Record that the strategy's answer may have changed."""
        self.changes += 1
        self._change_event.set()

    async def ask(self):
        return await discover(self.strategy, self.name)

    async def names(self, *names):
        """Wait for a complete answer with exactly these nodes."""
        await self._until(lambda answer: (answer.kind, answer.nodes) == ("complete", set(names)))

    async def fails(self, fragment=""):
        """Wait for a failure whose reason contains ``fragment``, and return the reason."""
        answer = await self._until(
            lambda answer: answer.kind == "failed" and fragment in answer.error.reason, 0.01
        )
        return answer.error.reason

    async def _until(self, predicate, poll=None):
        answer = None
        with trio.move_on_after(WAIT_TIMEOUT):
            while True:
                self._change_event = trio.Event()
                answer = await self.ask()
                if predicate(answer):
                    return answer
                with trio.move_on_after(poll or self._poll):
                    await self._change_event.wait()
        raise AssertionError(f"{self.name} timed out; its last answer was {answer}")


@asynccontextmanager
async def serving(strategy, name=LOCAL, *, poll=math.inf):
    """Serve a strategy during the block. Waiters retry after each change, or every ``poll`` s."""
    assert isinstance(strategy, ServedStrategy)
    served = Served(strategy, name, poll)
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(strategy.serve, served.name, changed=served.changed))
        yield served
        nursery.cancel_scope.cancel("the block ended")
