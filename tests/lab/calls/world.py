"""Runs a plan: starts the nodes, makes the calls and injects the faults."""

import logging
import traceback

import trio
from trio.testing import MockClock

from barnacle_trio._beam.protocol.probes import Timeouts
from barnacle_trio._node.node import runtime_of
from tests.lab.calls import audits
from tests.lab.calls.callbacks import end_blocked_drains
from tests.lab.calls.goals import check_goal
from tests.lab.calls.ledger import Ledger
from tests.lab.calls.machine import Machine
from tests.lab.calls.network import Network
from tests.lab.calls.plan import Plan, Step

SETTLE_SECONDS = 600  # After that, a call that has not ended counts as hung.
MAX_TASK_STEPS = 3_000_000  # More than this is a livelock.
# Workers log the errors of their functions, arguments that do not fit, and summaries of both.
PLANNED_ERRORS = ("UnlistedError", "but the caller has", "were not logged")


class World:
    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.clock = MockClock(autojump_threshold=0)
        self.ledger = Ledger(plan, self.clock)
        self.network = Network(plan.latency)
        self.machines: dict[str, Machine] = {}
        # What an earlier run in this process has left behind is not a leak of this one.
        self.earlier_objects = set(map(id, audits.find_objects()))

    def run(self) -> Ledger:
        logging.getLogger("barnacle_trio").handlers = [ErrorLogGuard(self.ledger)]
        try:
            trio.run(self.main, clock=self.clock, instruments=[LivelockGuard(self)])
        except Exception as error:
            self.ledger.violate("crash", "".join(traceback.format_exception(error)))
        return self.ledger

    async def main(self) -> None:
        plan, ledger = self.plan, self.ledger
        async with trio.open_nursery() as self.nursery:
            for name in plan.nodes:
                self.nursery.start_soon(self.keep_running, name)
            await trio.sleep(1 + 12 * plan.latency)
            self.nursery.start_soon(audits.watch_idle_workers, self)

            with trio.move_on_after(SETTLE_SECONDS):
                async with trio.open_nursery() as steps:
                    for step in plan.steps:
                        steps.start_soon(self.perform, step)
                await self.wait_for_calls()  # Nested calls can outlive the caller of their root.
            if end_blocked_drains(self):
                with trio.move_on_after(SETTLE_SECONDS):
                    await self.wait_for_calls()
            for call in ledger.open_calls.values():
                ledger.violate("hang", f"{call}, started {len(call.runs)} times")

            if not ledger.open_calls:
                check_goal(plan, ledger)
                await self.wait_until_healed()
                audits.check_leaks(self)
                ledger.faults.clear()
                await audits.check_all_slots_work(self)
            self.nursery.cancel_scope.cancel()

    async def wait_for_calls(self) -> None:
        while self.ledger.open_calls:  # noqa: ASYNC110 - polling is free on a mock clock
            await trio.sleep(1)

    async def wait_until_healed(self) -> None:
        downtime = max((step.seconds for step in self.plan.steps), default=0)
        may_have_dead_peers = self.ledger.faults_since(self.ledger.now) - {"drain"}
        await trio.sleep(downtime + (18 if may_have_dead_peers else 5))

        # A peer that vanishes before its first reply to a probe is dropped after `net_ticktime`.
        # On a real network, TCP's missing acknowledgements reveal it sooner.
        runtimes = [runtime_of(machine.node) for machine in self.machines.values()]
        if not all(peer.detector.answers_probes for node in runtimes for peer in node.peers):
            await trio.sleep(Timeouts().net_ticktime)

    async def keep_running(self, name: str) -> None:
        is_new = name in self.plan.upgraded
        while True:
            machine = Machine(self, name, is_new=is_new)
            await machine.run()
            await trio.sleep(machine.downtime)
            is_new = True

    async def perform(self, step: Step) -> None:
        await trio.sleep(step.at)
        for _ in range(step.yields):
            await trio.lowlevel.checkpoint()
        machine = self.machines.get(step.node)
        if machine is None or machine.is_leaving:
            return

        is_done = trio.Event()

        async def act() -> None:
            try:
                if step.work is not None:
                    await machine.submit(step.action, step.work)
                elif not machine.is_leaving:
                    await self.inject(step, machine)
            finally:
                is_done.set()

        # What a node does itself ends with that node.
        is_local = step.work is not None or step.action in ("drain", "disconnect")
        (machine.nursery if is_local else self.nursery).start_soon(act)
        await is_done.wait()

    async def inject(self, step: Step, machine: Machine) -> None:
        self.ledger.record(f"{step.action} {machine} (peer {step.peer}, {step.seconds} s)")
        if step.action == "break":  # It is no excuse for a lost call, unlike the other faults.
            machine.broken_until = self.ledger.now + step.seconds
            return

        self.ledger.add_fault(step.action, step.seconds)
        match step.action:
            case "cut":
                await self.network.interrupt(step.node, step.peer, step.seconds)
            case "freeze":  # To its peers, a frozen node is one whose connections all stall.
                async with trio.open_nursery() as nursery:
                    for peer in self.plan.nodes:
                        nursery.start_soon(self.network.interrupt, step.node, peer, step.seconds)
            case "disconnect":
                await machine.node.disconnect(step.peer)
            case "stop_serving":
                machine.stop_serving(step.seconds)
            case "drain" | "close" | "kill" | "unplug":
                machine.is_leaving = True
                if step.action == "drain":
                    await machine.node.drain(grace=self.plan.drain_grace)
                elif step.action != "close":
                    machine.is_dead = True
                    self.network.kill(step.node, closes_sockets=step.action == "kill")
                machine.downtime = step.seconds
                machine.nursery.cancel_scope.cancel()


class ErrorLogGuard(logging.Handler):
    def __init__(self, ledger: Ledger) -> None:
        super().__init__(logging.ERROR)
        self.ledger = ledger

    def emit(self, record: logging.LogRecord) -> None:
        text = self.format(record)
        if not any(phrase in text for phrase in PLANNED_ERRORS):
            self.ledger.violate("error_log", text)


class LivelockGuard(trio.abc.Instrument):
    def __init__(self, world: World) -> None:
        self.world = world
        self.steps = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.steps += 1
        if self.steps == MAX_TASK_STEPS:
            self.world.ledger.violate("livelock", task.name)
            self.world.nursery.cancel_scope.cancel()
