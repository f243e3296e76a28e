"""Recognizes the one wait that only the end of a grace period resolves.

A draining worker takes no calls from other nodes. If one of its calls waits for such a callback,
and no other worker can run that, the drain and the callback wait for each other. A plan's grace
period is longer than the whole run, so that any other drain that is stuck counts as a hang.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.lab.calls.ledger import Call
from tests.lab.calls.machine import Machine

if TYPE_CHECKING:
    from tests.lab.calls.world import World


def end_blocked_drains(world: World) -> bool:
    """If callbacks explain all open calls, end the grace periods that they wait for.

    Return whether that was so. The calls must then end, and only those in the cycle may be lost.
    """
    open_calls = set(world.ledger.open_calls.values())
    waiting = {call for call in open_calls if _needs_draining_worker(world, call)}
    if open_calls != waiting.union(*map(_ancestors, waiting)):
        return False

    blocked: dict[Machine, None] = {}
    for call in world.ledger.open_calls.values():
        if call not in waiting:
            continue
        for worker in _fitting_workers(world, call):
            if any(ancestor.runs[-1] is worker for ancestor in _ancestors(call)):
                blocked[worker] = None
                for ancestor in _ancestors(call):
                    ancestor.outlasts_grace |= worker in (ancestor.caller, ancestor.runs[-1])

    for worker in blocked:
        world.ledger.record(f"the grace period of {worker} ends")
        world.ledger.counts["drains blocked by a callback"] += 1
        worker.nursery.start_soon(worker.node.drain, 0)  # The earliest deadline applies.
    return bool(blocked)


def _needs_draining_worker(world: World, call: Call) -> bool:
    """Return whether a call waits, and all workers that could run it are other, draining nodes."""
    workers = _fitting_workers(world, call)
    are_draining = all(worker.is_leaving and worker is not call.caller for worker in workers)
    return not call.running and bool(workers) and are_draining


def _fitting_workers(world: World, call: Call) -> list[Machine]:
    return [
        machine
        for machine in world.machines.values()
        if machine.name in world.plan.workers
        and call.work.node in (None, machine.name)
        and machine.version.can_take(call.values)
    ]


def _ancestors(call: Call) -> Iterator[Call]:
    """Yield the running calls that wait for this one, directly or through each other."""
    while call.parent is not None and call.parent.running:
        call = call.parent
        yield call
