"""Decisions of a worker's scheduler that depend on the order of events within one step."""

import gc
import math

import pytest

from barnacle_trio._calls.jobs.backpressure import Backpressure
from barnacle_trio._calls.jobs.fair_queue import FairQueue
from barnacle_trio._calls.jobs.pipeline import AHEAD_TIMEOUT
from barnacle_trio._calls.jobs.protocol import Level
from barnacle_trio._calls.jobs.queue_items import JobRequest, Lane, Reservation
from barnacle_trio._calls.jobs.scheduler import GRANT_TIMEOUT, Scheduler


class Worker:
    """A scheduler with one slot, and a record of its output."""

    def __init__(self, batch=1):
        self.grants, self.refused, self.turns = [], [], []
        self.send_grant = self.grants.append
        self.refuse = self.refused.extend
        self.start_turn = self.turns.append
        backpressure = Backpressure(wake=lambda: None)
        self.scheduler = Scheduler(
            self, slots=1, batch=batch, local="w@h", backpressure=backpressure
        )

    def is_congested(self, _node):
        return False

    def answer(self, now):
        """Answer the oldest grant with one job, and return that job."""
        grant = self.grants.pop(0)
        request = JobRequest(grant.reservation.lane, None, grant.number, None, 1)
        self.scheduler.answer(grant.reservation, grant.number, [request], now)
        return request


def worker_with_a_job_ahead():
    """Return a worker that runs one job and holds the next, that next job, and the time."""
    worker = Worker()
    reservation = Reservation(Lane("a@h", Level.TOP), None)
    worker.scheduler.set_pipelining(reservation, is_wanted=True)
    worker.scheduler.reserve(reservation, 3)

    worker.scheduler.schedule(0)
    worker.answer(0.2)
    worker.scheduler.schedule(0.2)
    worker.scheduler.finish(worker.turns.pop(), 1, 0.3)  # Its round trip was longer than the job.

    worker.scheduler.schedule(0.3)
    worker.answer(0.5)

    now = 1
    worker.scheduler.schedule(now)
    assert worker.grants[0].is_advance
    return worker, worker.answer(now), now


def test_job_that_was_sent_ahead_goes_back_in_time():
    worker, request, now = worker_with_a_job_ahead()
    assert worker.scheduler.schedule(now) == now + AHEAD_TIMEOUT
    worker.scheduler.schedule(now + AHEAD_TIMEOUT)
    assert worker.refused == [request]


def test_drain_returns_a_job_that_was_sent_ahead():
    worker, request, _now = worker_with_a_job_ahead()
    worker.scheduler.drain()
    assert worker.refused == [request]
    assert worker.scheduler.queued_requests == 0


def test_offer_does_not_overtake_a_reservation():
    worker = Worker()
    waiting = Reservation(Lane("a@h", Level.TOP), None)
    offer = JobRequest(Lane("b@h", Level.TOP), None, 1, None, 1)

    worker.scheduler.reserve(waiting, 1)
    worker.scheduler.offer([offer], 0)
    worker.scheduler.schedule(0)

    assert [grant.reservation for grant in worker.grants] == [waiting]
    assert worker.refused == [offer]


def reserve(worker, **demands):
    for node, demand in demands.items():
        worker.scheduler.reserve(Reservation(Lane(node, Level.TOP), None), demand)


def test_nodes_take_turns_within_a_batch():
    worker = Worker(batch=4)
    reserve(worker, a=9, b=9)
    worker.scheduler.schedule(0)

    grants = [(grant.reservation.lane.node, grant.max_jobs) for grant in worker.grants]
    assert grants == [("a", 2), ("b", 2)]


@pytest.mark.parametrize(("run_time", "nodes"), [(1, ["a", "c"]), (0.001, ["a"])])
def test_unused_grant_of_a_batch_goes_to_the_next_node_if_that_pays(run_time, nodes):
    worker = Worker(batch=2)
    reserve(worker, first=1)
    worker.scheduler.schedule(0)
    worker.answer(0)
    worker.scheduler.schedule(0)
    worker.scheduler.finish(worker.turns.pop(), 1, run_time)

    reserve(worker, a=1, b=1, c=1)
    worker.scheduler.schedule(1)
    now = 1 + GRANT_TIMEOUT / 10
    worker.answer(now)
    unused = worker.grants.pop()
    worker.scheduler.answer(unused.reservation, unused.number, [], now)
    worker.scheduler.schedule(now)
    if worker.grants:
        worker.answer(now)
        worker.scheduler.schedule(now)

    (turn,) = worker.turns
    assert [request.lane.node for request in turn.requests] == nodes


def test_ended_submitter_that_was_sending_ahead_is_forgotten():
    worker = Worker()
    reservation = Reservation(Lane("a@h", Level.TOP), None)
    worker.scheduler.set_pipelining(reservation, is_wanted=True)
    assert any(isinstance(holder, dict) for holder in gc.get_referrers(reservation))

    worker.scheduler.close(reservation)
    assert not any(isinstance(holder, dict) for holder in gc.get_referrers(reservation))


def test_lane_that_gives_its_turn_does_not_starve_a_lane_without_deadlines():
    deadlines = {"stale": 0, "bulk": math.inf, "fresh": 10}
    queue = FairQueue(deadlines.__getitem__)
    for name in deadlines:
        queue.add(name, name)

    assert [queue.choose(cutoff=1), queue.choose(cutoff=1)] == ["fresh", "bulk"]
