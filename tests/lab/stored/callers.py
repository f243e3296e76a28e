"""Makes random calls, watches keys, and records what the callers have seen."""

import logging
import math
import random
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from barnacle_trio import ProcessDown
from tests.lab.stored import accounts
from tests.lab.stored.accounts import ABSENT, TooPoor

logger = logging.getLogger("lab")

MAX_TIMER_SECONDS = 6
WEIGHTS = {
    "read": 6,
    "deposit": 4,
    "withdraw": 2,
    "transfer": 4,
    "set_timer": 2,
    "stop_timer": 1,
    "close": 1,
}


class Answer(NamedTuple):
    attempt: int
    is_change: bool  # Otherwise, the call has only seen the state of that attempt.


@dataclass
class Request:
    """``answers`` has the time of each too. A request without any is in doubt."""

    id: int
    kind: str
    key: str
    arguments: tuple
    options: dict
    began: float
    answers: list[tuple[float, Answer]] = field(default_factory=list)


@dataclass
class Watch:
    key: str
    began: float
    attempts: list[tuple[float, int]] = field(default_factory=list)


class Callers:
    def __init__(self, keys, weights=WEIGHTS):
        self.keys = keys
        self.requests = []
        self.watches = []
        self.problems = []
        self.counts = Counter()
        self._weights = weights
        self._repeatable = deque(maxlen=8)

    def _new_request(self, kind, key, arguments=(), **options):
        number = len(self.requests) + 1
        self.requests.append(Request(number, kind, key, arguments, options, trio.current_time()))
        return self.requests[-1]

    def _random_request(self):
        [kind] = random.choices([*self._weights], self._weights.values())
        arguments = {
            "deposit": (random.randrange(100),),
            "withdraw": (random.randrange(150),),
            "transfer": (random.randrange(30), random.choice(self.keys)),
            "set_timer": (random.uniform(0, MAX_TIMER_SECONDS),),
        }.get(kind, ())
        options = random.choice([{}, {"retries": 3}, {}, {"retries": 3}, {"retries": 1}])
        request = self._new_request(kind, random.choice(self.keys), arguments, **options)
        if random.random() < 0.35:
            request.options["idempotency_key"] = f"request {request.id}"
            self._repeatable.append(request)
        return request

    async def call(self, node):
        """Make a new call, or repeat a recent one with an idempotency key. That may still run."""
        if self._repeatable and random.random() < 0.2:
            self.counts["repeats"] += 1
            request = random.choice(self._repeatable)
        else:
            request = self._random_request()
        await self._send(node, request, timeout=random.choice([0.03, 1, 5, 15, 45, 45]))

    async def read_all(self, node):
        """Read each key until it answers, and return the attempts behind the states."""
        found = {}

        async def read(key):
            request = self._new_request("read", key, retries=3)
            while not request.answers:
                await self._send(node, request, timeout=math.inf)
                await trio.sleep(0 if request.answers else 0.05)
            found[key] = request.answers[0][1].attempt

        async with trio.open_nursery() as nursery:
            for key in self.keys:
                nursery.start_soon(read, key)
        return found

    async def _send(self, node, request, timeout):
        function = getattr(accounts, request.kind).options(timeout=timeout, **request.options)
        self.counts["calls"] += 1
        logger.debug("sends %s", request)
        try:
            attempt = await node.run(function, request.key, request.id, *request.arguments)
            answer = Answer(attempt, request.kind != "read" and attempt != ABSENT)
        except TooPoor as error:
            answer = Answer(error.args[0], is_change=False)
        except (ProcessDown, TimeoutError) as error:
            logger.debug("request %s fails: %s", request.id, error)
            self.counts[f"calls that ended with {type(error).__name__}"] += 1
            return
        except trio.ClosedResourceError:  # The caller's own node has left.
            raise
        except Exception as error:
            self.problems.append(f"{request} has raised {error!r}")
            return
        logger.debug("request %s gets %s", request.id, answer)
        request.answers.append((trio.current_time(), answer))

    async def watch(self, node, watch):
        """Fill in a `Watch` until cancelled."""
        self.watches.append(watch)
        async with node.stream(accounts.accounts.watch, watch.key) as states:
            async for state in states:
                attempt = ABSENT if state is None else state.attempt
                watch.attempts.append((trio.current_time(), attempt))
        self.problems.append(f"a watch of {watch.key} has ended")

    async def read_chain_ends(self, node):
        """Return the last attempt of each life of each key. No planned call may be left."""
        latest = await self.read_all(node)
        read_closings = accounts.read_closings.options(retries=3)
        return {key: [*await node.run(read_closings, key), latest[key]] for key in self.keys}

    async def wait_for_watches(self, watches, chain_ends, seconds):
        def is_behind(watch):
            return not watch.attempts or watch.attempts[-1][1] != chain_ends[watch.key][-1]

        with trio.move_on_after(seconds):
            while any(map(is_behind, watches)):  # noqa: ASYNC110
                await trio.sleep(0.1)
        for watch in filter(is_behind, watches):
            self.problems.append(f"a watch of {watch.key} has not got the last state")
