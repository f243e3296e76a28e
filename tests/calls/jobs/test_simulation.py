"""The cores of submitters and workers, connected by a network with seeded random delays."""

import heapq
import itertools
import math
import random
from collections import Counter

import pytest

from barnacle_trio._calls.jobs.backpressure import Backpressure
from barnacle_trio._calls.jobs.dispatcher import Dispatcher
from barnacle_trio._calls.jobs.pending import PendingJob, ReceivedGrant, RetryPolicy
from barnacle_trio._calls.jobs.protocol import SHARED_MESSAGE_BYTES, Level
from barnacle_trio._calls.jobs.queue_items import JobRequest, Lane, Reservation
from barnacle_trio._calls.jobs.scheduler import Scheduler
from barnacle_trio.etf import Atom, Pid

JOBS = 300
LARGE = SHARED_MESSAGE_BYTES


class World:
    """A clock and a network, which keeps the order of the messages between two parties."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.now = 0.0
        self.stall_chance = self.random.choice([0, 0.01])
        self.runs = Counter()
        self.transfers = Counter()
        self._events = []
        self._order = itertools.count()
        self._last_arrival = Counter()

    def at(self, time, party, action=lambda: None):
        heapq.heappush(self._events, (time, next(self._order), party, action))

    def send(self, sender, receiver, action):
        is_stalled = self.random.random() < self.stall_chance
        delay = self.random.uniform(0, 3 if is_stalled else 0.001)
        arrival = max(self.now + delay, self._last_arrival[sender, receiver])
        self._last_arrival[sender, receiver] = arrival
        self.at(arrival, receiver, action)

    def run(self):
        timers = set()
        for _ in range(200_000):
            if not self._events:
                return

            self.now, _order, party, action = heapq.heappop(self._events)
            action()
            deadline = party.step()
            assert deadline > self.now
            if deadline < math.inf and (party, deadline) not in timers:
                timers.add((party, deadline))
                self.at(deadline, party)

        pytest.fail("the parties never come to rest")


class SimulatedWorker:
    def __init__(self, world, number):
        self.world = world
        self.pid = Pid(Atom(f"worker{number}@h"), 1, 0, 1)
        self.slots = world.random.choice([1, 1, 3])
        self.batch = world.random.choice([1, 1, 4])
        self.scheduler = Scheduler(
            self,
            slots=self.slots,
            batch=self.batch,
            local="local",
            backpressure=Backpressure(lambda: None),
        )
        self.reservations = {}
        self.requests = {}
        self.turns = {}  # The calls of each turn that have not started.

    def step(self):
        return self.scheduler.schedule(self.world.now)

    def reservation(self, submitter):
        lane = Lane(submitter.node, Level.TOP)
        return self.reservations.setdefault(submitter, Reservation(lane, submitter))

    def receive_jobs(self, submitter, grant, entries, demand):
        reservation = self.reservation(submitter)
        requests = [JobRequest(reservation.lane, submitter, *entry, 1) for entry in entries]
        self.requests.update({(submitter, request.key): request for request in requests})

        if grant is None:
            self.scheduler.offer(requests, self.world.now)
        else:
            self.scheduler.answer(reservation, grant, requests, self.world.now)
        self.scheduler.reserve(reservation, demand)

    def reply(self, submitter, action):
        self.world.send(self, submitter, lambda: action(submitter.dispatcher.workers[self.pid]))

    def is_congested(self, _node):
        return False

    def send_grant(self, grant):
        received = ReceivedGrant(grant.number, grant.max_jobs, SHARED_MESSAGE_BYTES, 10**9)
        submitter = grant.reservation.session
        self.reply(submitter, lambda link: submitter.dispatcher.granted(link, received))

    def refuse(self, requests):
        for request in requests:
            returned = request.sender.dispatcher.returned
            self.reply(request.sender, lambda link, f=returned, key=request.key: f(link, [key]))

    def start_turn(self, turn):
        if self.batch > 1:
            assert len(turn.requests) <= self.batch
            self.turns[turn] = [turn.requests]
        else:
            self.turns[turn] = [[request] for request in turn.requests]

        assert len(self.turns) <= self.slots
        self._start_call(turn, 0)

    def shorten_turn(self, turn):
        self.refuse([request for call in self.turns[turn] for request in call])
        self.turns[turn].clear()

    def _start_call(self, turn, completed):
        call = self.turns[turn].pop(0)
        self.world.runs.update(request.argument for request in call)
        seconds = 0.5 if self.world.random.random() < 0.02 else 0.0001
        self.world.at(self.world.now + seconds, self, lambda: self._end(turn, call, completed + 1))

    def _end(self, turn, call, completed):
        for request in call:
            self.reply(request.sender, lambda link, request=request: self._report(link, request))

        if self.turns[turn]:
            self._start_call(turn, completed)
        else:
            del self.turns[turn]
            self.scheduler.finish(turn, completed, self.world.now)

    def _report(self, link, request):
        request.sender.dispatcher.roster.set_capacity(link, self.scheduler.capacity)
        request.sender.dispatcher.succeeded(link, request.key, request.argument, 1, self.world.now)


class SimulatedSubmitter:
    def __init__(self, world, node, workers):
        self.world = world
        self.node = node
        self.workers = {worker.pid: worker for worker in workers}
        self.results = []
        self.dispatcher = Dispatcher(self, self, is_nested=False, is_for_calls=False)

        slots = {worker.pid: worker.slots * worker.batch for worker in workers}
        self.dispatcher.roster.set_members(slots, slots)

    def step(self):
        return self.dispatcher.dispatch(self.world.now)

    def send(self, link, action):
        worker = self.workers[link.pid]
        self.world.send(self, worker, lambda: action(worker))

    def send_reserve(self, link):
        demand = link.reserved
        self.send(link, lambda worker: worker.scheduler.reserve(worker.reservation(self), demand))

    def send_jobs(self, link, grant, jobs):
        demand = link.reserved
        entries = [(job.attempt, job.argument) for job in jobs]
        self.world.transfers.update(job.argument for job in jobs if len(job.payload) == LARGE)
        self.send(link, lambda worker: worker.receive_jobs(self, grant, entries, demand))

    def send_cancel(self, link, attempt):
        self.send(link, lambda worker: worker.scheduler.cancel(worker.requests[self, attempt]))

    def is_discovering(self):
        return False

    def probe(self, node):
        pass

    def unanswered_since(self, node):
        return None

    def report_avoidance(self, link, is_avoided):
        raise AssertionError("no job fails")

    def job_sent(self, job):
        pass

    def job_done(self, job, result, _size):
        assert result.result == job.argument
        self.results.append(job.argument)


@pytest.mark.parametrize("seed", range(40))
def test_every_job_runs_exactly_once(seed, monkeypatch):
    monkeypatch.setattr("barnacle_trio._calls.jobs.roster.random", random.Random(seed))
    world = World(seed)
    rng = world.random
    workers = [SimulatedWorker(world, number) for number in range(rng.randint(1, 4))]
    submitters = [
        SimulatedSubmitter(world, f"node{rng.randrange(3)}", workers)
        for _ in range(rng.randint(1, 5))
    ]

    cancelled = set()
    bursts = [rng.uniform(0, 5) for _ in range(rng.choice([1, 10, JOBS]))]
    for number in range(JOBS):
        submitter = rng.choice(submitters)
        payload = bytes(LARGE if rng.random() < 0.1 else 10)
        job = PendingJob(submitter, rng.randrange(2), number, payload, RetryPolicy())
        time = rng.choice(bursts)
        world.at(time, submitter, lambda job=job: job.listener.dispatcher.add(job, world.now))

        if rng.random() < 0.1:
            cancelled.add(number)
            time += rng.expovariate(100)
            world.at(time, submitter, lambda job=job: job.listener.dispatcher.cancel(job))

    world.run()

    finished = Counter(number for submitter in submitters for number in submitter.results)
    assert set(finished) >= set(range(JOBS)) - cancelled
    assert set(finished.values()) == {1}
    assert set(world.runs.values()) == {1}
    assert set(world.transfers.values()) == {1}

    for submitter in submitters:
        assert (submitter.dispatcher.backlog.length, submitter.dispatcher.submitted) == (0, 0)
    for worker in workers:
        assert (worker.scheduler._used_slots, worker.scheduler._queue.length) == (0, 0)
        assert not any(reservation.grants for reservation in worker.reservations.values())


def test_lost_worker_takes_its_grants_along():
    world = World(0)
    workers = [SimulatedWorker(world, number) for number in range(2)]
    submitter = SimulatedSubmitter(world, "node", workers)
    dispatcher = submitter.dispatcher
    job = PendingJob(submitter, None, 1, b"", RetryPolicy())
    dispatcher.add(job, 0)
    dispatcher.dispatch(0)

    link = job.worker
    dispatcher.granted(link, ReceivedGrant(1, 1, LARGE, LARGE))
    dispatcher.worker_down(link, Atom("noconnection"), 0)

    assert dispatcher._grants == []
    assert dispatcher.cancel_all() == [job]
    assert dispatcher.backlog.length == 0


def test_worker_that_has_left_is_forgotten_after_its_last_job():
    world = World(0)
    submitter = SimulatedSubmitter(world, "node", [SimulatedWorker(world, 0)])
    forgotten = []
    submitter.forget_worker = forgotten.append
    dispatcher = submitter.dispatcher
    job = PendingJob(submitter, None, 1, b"", RetryPolicy())
    dispatcher.add(job, 0)
    dispatcher.dispatch(0)
    link = job.worker

    dispatcher.roster.set_members({}, {})
    dispatcher.dispatch(0)
    assert forgotten == []

    dispatcher.succeeded(link, job.attempt, 1, 1, 0)
    dispatcher.dispatch(0)
    assert forgotten == [link]
