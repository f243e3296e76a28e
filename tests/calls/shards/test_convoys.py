"""The calls that wait for one key travel together, and keep the rules of single calls."""

import random
from collections import defaultdict
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Overloaded, ProcessDown, RemoteError, current_node, remote
from barnacle_trio._calls.shards.convoys import MAX_SECONDS, RESULT_DELAY, Convoys
from barnacle_trio._calls.shards.protocol import MAX_FOLLOWERS
from tests.calls.shards.keyed_cluster import TENANTS, key_of, open_cluster
from tests.calls.shards.test_cancellation import cancel_at_each_pass


class Refused(Exception): ...


class Service:
    """Two functions that record their calls. ``actions`` has what some of the calls do."""

    def __init__(self, **options):
        self.started = []
        self.nodes = {}
        self.actions = {}
        self.running = set()
        self.openings = 0
        self.state = TENANTS.implement(self._open)

        async def note(tenant: str, number: int) -> int:
            assert tenant not in self.running
            self.running.add(tenant)
            try:
                self.started.append(number)
                self.nodes[number] = current_node().name
                if number in self.actions:
                    await self.actions[number]()
                return self.state[tenant]
            finally:
                self.running.remove(tenant)

        self.functions = [
            remote(shards=TENANTS, name=name, raises=Refused, **options)(note) for name in "fg"
        ]
        self.served = (self.state, *self.functions)

    @asynccontextmanager
    async def _open(self, _tenant):
        self.openings += 1
        yield self.openings

    async def warm_up(self, caller, key):
        """Let the key's owner see that the calls are short."""
        for function in self.functions:
            async with trio.open_nursery() as nursery:
                for _ in range(4):
                    nursery.start_soon(caller.run, function, key, -1)
        self.started.clear()


class Burst:
    """Numbered calls for one key, which are made in order while the link to its owner is cut."""

    def __init__(self, cluster, caller, owner):
        self._cluster = cluster
        self._link = (caller.name, owner.name)
        self.caller = caller
        self.outcomes = {}
        self.scopes = defaultdict(trio.CancelScope)

    async def start(self, key, functions):
        """Call 0 travels alone. The others form a convoy once it has returned."""
        self._cluster.network.cut(*self._link)
        for number, function in enumerate(functions):
            self._cluster.nursery.start_soon(self._call, function, key, number)
            await wait_all_tasks_blocked()

    async def _call(self, function, key, number):
        with self.scopes[number]:
            try:
                self.outcomes[number] = await self.caller.run(function, key, number)
            except Exception as error:
                self.outcomes[number] = error

    async def hop(self, times=1):
        """Deliver the data that is on its way, but not the replies to it."""
        for _ in range(times):
            self._cluster.network.heal(*self._link)
            self._cluster.network.cut(*self._link)
            await wait_all_tasks_blocked()

    async def finish(self):
        self._cluster.network.heal(*self._link)
        await trio.sleep(30)

    def failed(self, error_type=Exception):
        return sorted(n for n, value in self.outcomes.items() if isinstance(value, error_type))


@asynccontextmanager
async def open_burst(service, names="a"):
    """Yield a cluster whose first worker owns the key, the key, and a `Burst`."""
    async with open_cluster() as cluster:
        workers = [await cluster.worker(name, *service.served) for name in names]
        caller = await cluster.caller()
        key = key_of(*workers)
        await service.warm_up(caller, key)
        await trio.sleep(1)
        yield cluster, key, Burst(cluster, caller, workers[0])


def mix(service, length):
    rng = random.Random(length)
    return [rng.choice(service.functions) for _ in range(length)]


@pytest.mark.parametrize("slots", [1, 100])
@pytest.mark.parametrize("is_mixed", [False, True])
async def test_waiting_calls_share_a_round_trip_and_keep_their_order(
    autojump_clock, is_mixed, slots
):
    service = Service(max_concurrent=slots)
    async with open_burst(service) as (_cluster, key, burst):
        await burst.start(key, mix(service, 50) if is_mixed else [service.functions[0]] * 50)
        await burst.hop(4)
        assert service.started == list(range(50))
        assert burst.outcomes == dict.fromkeys(range(50), 1)


async def test_run_many_needs_few_round_trips_for_few_keys(autojump_clock):
    @remote(shards=TENANTS, name="length")
    async def length(tenant: str) -> int:
        return len(tenant)

    async def run_many():
        async with caller.run_many(length, ["a", "bb"] * 100) as jobs:
            results.extend([job.result async for job in jobs])

    results = []
    async with open_cluster() as cluster:
        worker = await cluster.worker("a", length)
        caller = await cluster.caller()
        await caller.run(length, "a")
        cluster.network.cut(caller.name, worker.name)
        cluster.nursery.start_soon(run_many)
        await wait_all_tasks_blocked()
        await Burst(cluster, caller, worker).hop(6)
        assert sorted(results) == [1] * 100 + [2] * 100


async def test_calls_behind_a_slow_one_go_back_and_run_later(autojump_clock):
    service = Service()
    service.actions[3] = partial(trio.sleep, 5)
    async with open_burst(service) as (_cluster, key, burst):
        await burst.start(key, mix(service, 10))
        await burst.hop(3)
        await trio.sleep(2 * RESULT_DELAY)
        await burst.hop()
        assert sorted(burst.outcomes) == [0, 1, 2]  # They have not waited for the slow call.

        await trio.sleep(MAX_SECONDS)
        await burst.hop()
        await trio.sleep(6)
        assert service.started == [0, 1, 2, 3]  # The others are at their caller again.
        await burst.finish()
        assert service.started == list(range(10))
        assert not burst.failed()


async def test_lost_owner_leaves_one_convoy_in_doubt(autojump_clock):
    service = Service()
    async with open_burst(service, "abc") as (_cluster, key, burst):
        await burst.start(key, mix(service, 150))
        await burst.hop(2)
        await trio.sleep(60)  # The connection is given up.
        await burst.finish()
        lost = list(range(1, MAX_FOLLOWERS + 2))
        assert burst.failed() == burst.failed(ProcessDown) == lost
        assert service.started == [0, *range(lost[-1] + 1, 150)]


async def test_slow_function_has_only_one_call_in_doubt(autojump_clock):
    service = Service()
    service.actions[-1] = partial(trio.sleep, 0.05)
    service.actions[0] = partial(trio.sleep, 0.05)
    async with open_burst(service, "abc") as (_cluster, key, burst):
        await burst.start(key, mix(service, 10))
        await burst.hop()
        await trio.sleep(0.06)
        await burst.hop()
        await trio.sleep(60)  # The connection is given up.
        await burst.finish()
        assert burst.failed() == [1]


@pytest.mark.parametrize("options", [{"retries": 1}, {"start_timeout": 100}])
async def test_call_with_retries_or_a_start_timeout_travels_alone(autojump_clock, options):
    service = Service()
    f, _g = service.functions
    async with open_burst(service) as (_cluster, key, burst):
        await burst.start(key, [f, f, f, f.options(**options), f, f])
        await burst.hop()
        for started in ([0, 1, 2], [0, 1, 2, 3], [0, 1, 2, 3, 4, 5]):
            await burst.hop(2)
            assert service.started == started


@pytest.mark.parametrize("leave", ["drain", "cordon"])
async def test_hand_over_in_a_convoy_fails_no_call(autojump_clock, leave):
    async def begin_to_leave():
        cluster.nursery.start_soon(getattr(cluster.workers[0], leave))
        await trio.sleep(0.001)

    service = Service()
    service.actions[5] = begin_to_leave
    async with open_burst(service, "abc") as (cluster, key, burst):
        await burst.start(key, mix(service, 20))
        await burst.hop(3)
        await burst.finish()
        assert service.started == list(range(20))
        assert len(burst.outcomes) == 20
        assert not burst.failed()
        on_first = [n for n in service.started if service.nodes[n] == cluster.workers[0].name]
        assert on_first == list(range(6))


async def test_drain_does_not_repeat_a_call_whose_result_has_waited(autojump_clock):
    async def begin_to_drain():
        cluster.nursery.start_soon(cluster.workers[0].drain)
        await trio.sleep(RESULT_DELAY / 2)

    service = Service()
    f, g = service.functions
    service.actions[2] = begin_to_drain
    async with open_burst(service, "abc") as (cluster, key, burst):
        await burst.start(key, [f, f, g])
        await burst.hop(3)
        await burst.finish()
        assert service.started == [0, 1, 2]


async def test_redirected_convoy_keeps_its_order(autojump_clock):
    service = Service()
    f, g = service.functions
    async with open_burst(service, "abc") as (cluster, key, burst):
        a, b, c = cluster.workers
        for other_key in (key_of(b, a, c), key_of(c, a, b)):
            await service.warm_up(burst.caller, other_key)
        await burst.start(key, [f, f, g] * 5)
        await burst.hop(2)
        await a.cordon()
        await burst.finish()
        assert service.started == list(range(15))
        assert not burst.failed()


async def test_cancelled_follower_does_not_run(autojump_clock):
    service = Service()
    service.actions[2] = partial(trio.sleep, 0.01)
    async with open_burst(service) as (_cluster, key, burst):
        await burst.start(key, mix(service, 10))
        await burst.hop(3)
        burst.scopes[6].cancel()
        await burst.finish()
        assert service.started == [0, 1, 2, 3, 4, 5, 7, 8, 9]
        assert sorted(burst.outcomes) == service.started


async def test_followers_wait_for_a_call_whose_caller_has_given_up(autojump_clock):
    service = Service()
    service.actions[2] = partial(trio.sleep, 0.01)
    async with open_burst(service) as (_cluster, key, burst):
        await burst.start(key, mix(service, 10))
        await burst.hop(3)
        burst.scopes[2].cancel()
        await burst.finish()
        assert service.started == list(range(10))
        assert len(burst.outcomes) == 9
        assert not burst.failed()


@pytest.mark.parametrize(("error", "seen"), [(Refused, Refused), (KeyError, RemoteError)])
async def test_exception_fails_only_its_own_call(autojump_clock, error, seen):
    async def fail():
        raise error

    service = Service()
    service.actions[4] = fail
    async with open_burst(service) as (_cluster, key, burst):
        await burst.start(key, mix(service, 10))
        await burst.finish()
        assert service.started == list(range(10))
        assert burst.failed() == burst.failed(seen) == [4]


async def test_follower_gets_a_new_state_after_a_close(autojump_clock):
    async def close():
        service.state.close(key)

    service = Service()
    service.actions[4] = close
    async with open_burst(service) as (_cluster, key, burst):
        await burst.start(key, [service.functions[0]] * 10)
        await burst.hop(4)
        assert [burst.outcomes[number] for number in range(10)] == [1] * 5 + [2] * 5


async def test_other_callers_do_not_wait_for_a_whole_convoy(autojump_clock):
    async def call_from_outside():
        cluster.nursery.start_soon(other.run, service.functions[0], key, 99)
        await trio.sleep(0.001)

    service = Service()
    service.actions[3] = call_from_outside
    async with open_burst(service) as (cluster, key, burst):
        other = await cluster.caller("other")
        await burst.start(key, [service.functions[0]] * 8)
        await burst.finish()
        assert service.started == [0, 1, 2, 3, 99, 4, 5, 6, 7]


async def test_followers_do_not_keep_other_keys_from_free_slots(autojump_clock):
    service = Service(max_concurrent=4)
    f, _g = service.functions
    async with open_burst(service) as (cluster, key, burst):
        await burst.start(key, [f] * 20)
        await burst.hop(2)
        cluster.nursery.start_soon(burst.caller.run, f, "another key", 99)
        await wait_all_tasks_blocked()
        await burst.hop()
        assert 99 in service.started


async def test_cancellation_at_any_pass_leaves_the_key_usable(autojump_clock):
    async def call(function):
        await burst.caller.run(function, key, next(numbers))

    async def run():
        async with trio.open_nursery() as nursery:
            for function in mix(service, 8):
                nursery.start_soon(call, function)

    async def check():
        with trio.fail_after(MAX_SECONDS):
            await call(service.functions[0])
        assert service.started == sorted(set(service.started))

    service = Service()
    numbers = count()
    async with open_burst(service) as (_cluster, key, burst):
        await cancel_at_each_pass(run, check)


async def test_large_results_end_a_convoy(autojump_clock):
    @remote(shards=TENANTS, name="download")
    async def download(tenant: str, number: int) -> bytes:
        started.append(number)
        return bytes(0 if number <= 0 else 100_000)

    started = []
    service = Service()
    service.functions = [download]
    service.served = (download,)
    async with open_burst(service) as (_cluster, key, burst):
        started.clear()
        await burst.start(key, [download] * 20)
        await burst.hop(3)
        assert started == [0, 1, 2, 3]
        await burst.finish()
        assert started == list(range(20))


async def test_calls_do_not_keep_following_to_a_worker_that_forwards_them(
    autojump_clock, monkeypatch
):
    followers = []
    hold = Convoys.hold
    monkeypatch.setattr(Convoys, "hold", lambda self, job: followers.append(job) or hold(self, job))
    service = Service()
    async with open_cluster() as cluster:
        a, b = [await cluster.worker(name, *service.served) for name in "ab"]
        caller = await cluster.caller(peers=[a])
        await service.warm_up(caller, key_of(a, b))
        followers.clear()
        burst = Burst(cluster, caller, a)
        await burst.start(key_of(b, a), [service.functions[0]] * 30)
        await burst.finish()
        assert service.started == list(range(30))
        assert 0 < len(followers) <= 2 * 30


async def test_convoys_go_on_after_a_timeout(autojump_clock):
    service = Service()
    f, _g = service.functions
    service.actions[0] = partial(trio.sleep, 0.06)
    async with open_burst(service) as (_cluster, key, burst):
        await burst.start(key, [f.options(timeout=0.05), *[f] * 10])
        await burst.hop()
        await trio.sleep(0.07)
        await burst.hop(4)
        assert burst.failed(TimeoutError) == [0]
        assert service.started == list(range(11))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
async def test_random_bursts_keep_order_while_workers_come_and_go(autojump_clock, seed):
    await run_bursts(seed)


async def run_bursts(seed):
    rng = random.Random(seed)
    service = Service(max_concurrent=rng.choice([1, 2, 100]))
    keys = [f"key {number}" for number in range(rng.choice([1, 3, 8]))]
    slow_share, longest = rng.choice([0, 0.01, 0.05]), rng.choice([0.002, 0.03, 0.3])
    numbers, names = count(), (f"w{number}" for number in count())
    line_of, returned = {}, set()

    async def call(caller):
        key, number = rng.choice(keys), next(numbers)
        line_of[number] = (caller.name, key)
        if rng.random() < slow_share:
            service.actions[number] = partial(trio.sleep, rng.random() * longest)
        function = rng.choice(service.functions)
        if rng.random() < 0.03:
            function = function.options(start_timeout=rng.random())
        give_up_after = rng.random() * longest if rng.random() < 0.03 else None
        with trio.move_on_after(give_up_after or 120) as scope, suppress(Overloaded):
            await caller.run(function, key, number)
            returned.add(number)
        assert give_up_after or not scope.cancelled_caught

    async def add_worker():
        worker = await cluster.worker(next(names), *service.served)
        for caller in callers:
            await caller.connect(worker.name)

    async with open_cluster() as cluster:
        callers = [await cluster.caller(name) for name in "xy"]
        for _ in range(3):
            await add_worker()
        await trio.sleep(1)
        async with trio.open_nursery() as calls:
            for _ in range(8):
                for caller in callers:
                    for _ in range(rng.choice([1, 10, 60])):
                        calls.start_soon(call, caller)

                for _ in range(rng.randrange(12)):
                    await trio.lowlevel.checkpoint()
                worker, event = rng.choice(cluster.workers), rng.random()
                if event < 0.3:
                    await add_worker()
                elif event < 0.6 and len(cluster.workers) > 2:
                    cluster.workers.remove(worker)
                    await worker.drain()
                else:
                    with trio.move_on_after(rng.choice([0, 0.01, 3])):
                        await worker.cordon()
                    await worker.uncordon()
                await trio.sleep(rng.choice([0.001, 0.05, 1]))

    assert len(set(service.started)) == len(service.started)
    assert returned <= set(service.started)
    lines = defaultdict(list)
    for number in service.started:
        lines[line_of[number]].append(number)
    assert all(line == sorted(line) for line in lines.values())
