"""What a shape of load consists of."""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple


@dataclass(frozen=True, eq=False)
class Traffic:
    """Calls that arrive at random times, at random ones of some callers."""

    rate: float  # Calls per second.
    run_time: Callable[[random.Random], float]
    timeout: float = inf
    start_timeout: float = inf
    callers: Sequence[int] = range(3)
    period: tuple[float, float] = (0, inf)
    uses_run_many: bool = False  # Each caller then has one block for all these calls.
    max_calls: float = inf
    bad_inputs: float = 0  # The share of the calls that raise an unlisted exception everywhere.


class Call(NamedTuple):
    number: int
    at: float
    traffic: Traffic
    caller: int
    seconds: float
    is_bad_input: bool


class Outcome(NamedTuple):
    is_ok: bool  # For a bad input, an error is the right outcome.
    ended_at: float


@dataclass(frozen=True)
class Shape:
    """The workers of one function, and the traffic that they get."""

    traffic: Sequence[Traffic]
    seconds: float
    warm_up: float = 2  # Seconds that are not measured.
    workers: int = 2
    slots: int = 1
    latency: float = 0.00025

    batch: int = 0
    is_batch_linear: bool = False  # Whether a batch takes the sum of its calls' run times.
    # Threads do not follow a mock clock. A function that ignores cancellation stands in for one.
    is_plain: bool = False
    is_stream: bool = False
    is_nested: bool = False  # Whether the calls go through a function on another node.
    pool: int = 0  # The size of a pool that this function uses around its nested call.
    first_run_time: float | None = None
    slowdown: dict[int, float] = field(default_factory=dict)  # By worker.
    broken_until: dict[int, float] = field(default_factory=dict)  # It fails each call immediately.

    max_success_gap: float = 0.02  # To the ideal queue, for traffic that this serves in full.
    max_messages: float = inf  # For each call.
    max_mean_wait: float = inf

    @property
    def calls_at_once(self) -> int:
        """How many calls a slot can finish in the run time of one."""
        return 1 if self.is_batch_linear else self.batch or 1

    def run_time(self, calls: list[Call], worker: int) -> float:
        """Return the seconds that a worker needs for one call or one batch."""
        seconds = sum(call.seconds for call in calls) if self.is_batch_linear else calls[0].seconds
        return seconds * self.slowdown.get(worker, 1)

    def draw_calls(self, rng: random.Random) -> list[Call]:
        arrivals = []
        for traffic in self.traffic:
            at, end = traffic.period
            last = len(arrivals) + traffic.max_calls
            while (at := at + rng.expovariate(traffic.rate)) < min(end, self.seconds):
                if len(arrivals) == last:
                    break
                caller, seconds = rng.choice(traffic.callers), traffic.run_time(rng)
                is_bad_input = traffic.bad_inputs > 0 and rng.random() < traffic.bad_inputs
                arrivals.append((at, traffic, caller, seconds, is_bad_input))

        arrivals.sort(key=lambda arrival: arrival[0])
        calls = [Call(number, *arrival) for number, arrival in enumerate(arrivals)]
        if self.first_run_time is not None:
            calls[0] = calls[0]._replace(seconds=self.first_run_time)
        return calls
