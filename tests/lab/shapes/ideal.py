"""One queue in front of all slots, which costs no messages and no time.

It knows what the nodes know: each call's node and deadline, and the mean run time. Nodes take
turns, and a node's calls keep their order. It drops a call that has waited until less than the mean
run time is left, and cancels a running call at its timeout. It also knows which workers are broken,
and gives them no calls.
"""

import heapq
import math
import random
import statistics
from collections import deque

from tests.lab.shapes.model import Call, Outcome, Shape

ARRIVAL, FREE_SLOT = range(2)


def run_ideal(shape: Shape, calls: list[Call]) -> dict[int, Outcome]:
    rng = random.Random(0)
    mean_run_time = statistics.mean(call.seconds for call in calls)
    if shape.is_batch_linear:
        mean_run_time *= shape.batch

    outcomes: dict[int, Outcome] = {}
    lanes: dict[int, deque[Call]] = {}  # By caller, in the order of their turns.
    slots = [worker for worker in range(shape.workers) for _ in range(shape.slots)]
    free_slots = [worker for worker in slots if worker not in shape.broken_until]
    events = [(call.at, ARRIVAL, call.number) for call in calls]
    for worker in slots:
        if shape.broken_until.get(worker, math.inf) < math.inf:
            heapq.heappush(events, (shape.broken_until[worker], FREE_SLOT, worker))

    def take_next(now: float) -> Call | None:
        for caller in list(lanes):
            lane = lanes.pop(caller)
            while lane:
                call = lane.popleft()
                waited = now - call.at
                max_wait = min(call.traffic.start_timeout, call.traffic.timeout - mean_run_time)
                if waited <= max(max_wait, 0):
                    if lane:
                        lanes[caller] = lane
                    return call
                outcomes[call.number] = Outcome(False, now)
        return None

    def run(group: list[Call], worker: int, now: float) -> None:
        end = now + shape.run_time(group, worker)
        deadlines = [call.at + call.traffic.timeout for call in group]
        for call, deadline in zip(group, deadlines, strict=True):
            outcomes[call.number] = Outcome(end <= deadline, end)
        freed_at = end if shape.is_plain else min(end, max(deadlines))
        heapq.heappush(events, (freed_at, FREE_SLOT, worker))

    while events:
        now, kind, number = heapq.heappop(events)
        if kind == ARRIVAL:
            lanes.setdefault(calls[number].caller, deque()).append(calls[number])
        else:
            free_slots.append(number)

        while free_slots and lanes:
            if group := [call for _ in range(shape.batch or 1) if (call := take_next(now))]:
                run(group, free_slots.pop(rng.randrange(len(free_slots))), now)
    return outcomes
