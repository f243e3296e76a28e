"""The invariants that concern the whole cluster: no idle slots, no leaks, and no lost slots."""

import gc
import itertools
import math
from collections import Counter
from typing import TYPE_CHECKING

import trio

from barnacle_trio._calls.jobs.avoidance import WAIT_BEFORE_TRIAL
from barnacle_trio._calls.jobs.backpressure import MIN_WAITING_CALLS
from barnacle_trio._calls.jobs.scheduler import GRANT_TIMEOUT
from barnacle_trio._calls.jobs.worker import JobWorker
from barnacle_trio._node.node import runtime_of
from tests.lab.calls.ledger import Call
from tests.lab.calls.machine import Machine
from tests.lab.calls.network import Pipe
from tests.lab.calls.plan import TICK, Work

if TYPE_CHECKING:
    from tests.lab.calls.world import World

MIN_FAILURES = 3  # Before a caller avoids a worker.
# No instance of these classes outlives its call.
PER_CALL_CLASSES = ("PendingJob", "JobRequest", "Grant", "Stream", "StreamReader", "StreamAttempt")


async def watch_idle_workers(world: World) -> None:
    """Check that no call waits, and so perhaps times out, while a slot for it stays idle."""
    plan, ledger = world.plan, world.ledger
    max_idle = plan.max_idle + (ledger.slack if plan.profile != "streams" else 0)
    idle_since: dict[tuple[Call, Machine, int], float] = {}

    while True:
        await trio.sleep(max(TICK, plan.max_idle / 8))
        is_healthy = not ledger.faults_since(ledger.now) - {"drain"}
        idle = [
            (call, machine, _progress(world, call, machine))
            for call in ledger.open_calls.values()
            if is_healthy and _is_waiting(world, call)
            for machine in world.machines.values()
            if _could_start(world, call, machine)
            and not (_is_paused(world, call, machine) or _may_be_avoided(world, call, machine))
        ]
        idle_since = {key: idle_since.get(key, ledger.now) for key in idle}
        for (call, machine, _count), since in idle_since.items():
            if ledger.now - since > max_idle:
                ledger.violate("idle_worker", f"{call} waits, but {machine} has a free slot")
                return


def _progress(world: World, call: Call, machine: Machine) -> int:
    """Return a count that grows whenever a worker shows that none of its slots has stayed idle."""
    name = call.work.function
    times_full = machine.times_full[name]
    if call.caller is machine or 2 * world.plan.latency <= GRANT_TIMEOUT:
        return times_full

    # At this distance every grant is overdue, and the caller gets no more until it has answered
    # them all. So while it sends large arguments, the worker is busy without ever being full.
    starts = machine.starts[call.caller, name]
    return times_full + sum(other.work.size > Pipe.WINDOW for _at, other, _fails in starts)


def _is_waiting(world: World, call: Call) -> bool:
    # A call that has failed stays open until its caller has a slot again, or reads its result.
    work = call.work
    end = call.submitted_at + min(work.timeout, work.start_timeout, work.cancel_after)
    may_have_failed = world.ledger.now > end or (work.node and world.ledger.faults)
    return not call.runs and not ((call.is_nested or work.read_delay) and may_have_failed)


def _could_start(world: World, call: Call, machine: Machine) -> bool:
    name = call.work.function
    has_slot = machine.used_slots[name] < world.plan.limits[name]
    return has_slot and machine.is_available_for(call)


def _may_be_avoided(world: World, call: Call, machine: Machine) -> bool:
    """Return whether a worker awaits its next trial, and the call can wait for a busy one."""
    name = call.work.function
    return _awaits_trial(world, call, machine) and any(
        other.used_slots[name] + other.suspended[name]
        for other in world.machines.values()
        if other is not machine
        and call.work.node is None
        and other.serving_since < math.inf
        and not other.is_leaving
    )


def _awaits_trial(world: World, call: Call, machine: Machine) -> bool:
    """Return whether a worker has failed often since its last success, and its back-off lasts."""
    starts = machine.starts[call.caller, call.work.function]
    succeeded_at = max(
        (at for at, other, _ in starts if other.outcome == "ok" and other.runs[-1] is machine),
        default=-math.inf,
    )
    failed_at = [
        at
        for at, other, fails in starts
        if fails and (other.ended_at is None or other.ended_at >= succeeded_at)
    ]
    if len(failed_at) < MIN_FAILURES:
        return False

    # The back-off doubles with each trial, so it is about as long as all earlier ones together.
    last_trial_at = starts[-1][0]
    backoff = WAIT_BEFORE_TRIAL + last_trial_at - failed_at[0]
    return world.ledger.now <= max(call.submitted_at, last_trial_at) + backoff


def _is_paused(world: World, call: Call, machine: Machine) -> bool:
    """Return whether a rule for nested calls in docs/reference/functions.md keeps a slot free."""
    name = call.work.function
    if not machine.suspended[name]:
        return False
    if world.plan.uses_locks:  # The slot may be that of a lock holder.
        return True

    open_calls = world.ledger.open_calls.values()
    nested = sum(other.is_nested and other.caller is machine for other in open_calls)
    is_last_slot = 0 < machine.used_slots[name] == world.plan.limits[name] - 1
    return not call.is_nested and (is_last_slot or nested > MIN_WAITING_CALLS)


def find_objects() -> list:
    """Return the live instances of the package's classes."""
    gc.collect()
    # The ``__module__`` of Cython's own metaclass is not a string.
    return [item for item in gc.get_objects() if str(type(item).__module__).startswith("barnacle")]


def check_leaks(world: World) -> None:
    """Check that nothing is left of the calls, all of which have ended."""
    ledger = world.ledger
    for call in ledger.calls:
        if call.running:
            ledger.violate("still_running", str(call))

    for machine in world.machines.values():
        processes = runtime_of(machine.node).processes
        busy = {
            key: n for key, n in processes.jobs.items() if n and key[1] not in ("done", "failed")
        }
        if busy or len(processes.work):
            ledger.violate("leaked_count", f"{machine}: {busy}, {len(processes.work)} active calls")

    objects = [item for item in find_objects() if id(item) not in world.earlier_objects]
    if (
        not ledger.faults or world.plan.profile == "network"
    ):  # The ledger keeps replaced nodes alive.
        alive = Counter(type(item).__name__ for item in objects)
        for name in PER_CALL_CLASSES:
            if alive[name]:
                ledger.violate(f"leaked_{name}", f"{alive[name]} objects")

    for worker in objects:
        if isinstance(worker, JobWorker) and not worker._is_stopped:
            _check_worker_is_empty(world, worker)


def _check_worker_is_empty(world: World, worker: JobWorker) -> None:
    scheduler, sessions = worker._scheduler, list(worker._sessions)
    # A node has a submitter for each of three levels, two versions, and two routes to the worker.
    max_sessions = 12 * len(world.plan.nodes)
    state = {
        "used slots": scheduler._used_slots,
        "packed turns": len(scheduler._packed_turns),
        "withheld slots": scheduler._withheld_slots,
        "suspended turns": scheduler.suspended_turns,
        "queued bytes": scheduler._queued_bytes,
        "queued items": scheduler._queue.length,
        "requests": sum(len(session.requests) for session in sessions),
        "overdue grants": sum(session.reservation.overdue for session in sessions),
        "excess sessions": max(0, len(sessions) - max_sessions),
    }
    if any(state.values()):
        world.ledger.violate("leaked_slot", str(state))


async def check_all_slots_work(world: World) -> None:
    """Fill all slots of all workers, from the outside."""
    plan = world.plan
    caller = world.machines[plan.callers[0]]
    workers = [world.machines[name] for name in plan.workers]
    pairs = list(itertools.product(workers, ["g"] if plan.threads else plan.limits))

    async with trio.open_nursery() as nursery:
        for worker, name in pairs:
            work = Work(name, worker.version.is_new, seconds=100, node=worker.name)
            for _ in range(plan.max_running(name)):
                nursery.start_soon(caller.submit, "stream" if name == "items" else "run", work)

        await trio.sleep(1 + 16 * plan.latency)
        for worker, name in pairs:
            if worker.used_slots[name] != plan.limits[name]:
                world.ledger.violate(
                    "lost_slot", f"{worker} runs {worker.used_slots[name]} x {name}"
                )
        nursery.cancel_scope.cancel()
