"""The record of all calls and faults, with the invariants for a call's starts and its outcome."""

import math
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import trio

from barnacle_trio import ConnectError, ConversionError, Overloaded, ProcessDown, RemoteError
from tests.lab.calls.plan import TICK, Plan, Work
from tests.lab.calls.versions import ListedError, Message

if TYPE_CHECKING:
    from tests.lab.calls.machine import Machine

STARVED_SECONDS = 25
BROKEN = "the worker is broken"
NETWORK_FAULTS = {"cut", "freeze", "unplug"}


@dataclass(eq=False)
class Call:
    number: int
    action: str
    work: Work
    caller: Machine
    parent: Call | None  # The call whose function has made this one.
    submitted_at: float
    values: dict  # The `Version.meaning` of its arguments.
    # The workers that could take it when it was submitted, each with its `Machine.serving_since`.
    fitting: dict[Machine, float] = field(default_factory=dict)
    ended_at: float | None = None  # When the caller got an outcome, or gave up.
    outcome: str | None = None
    runs: list[Machine] = field(default_factory=list)
    running: int = 0
    has_met_broken_worker: bool = False
    outlasts_grace: bool = False  # See `callbacks.py`.

    @property
    def is_nested(self) -> bool:
        return self.parent is not None

    @property
    def is_abandoned_by_drain(self) -> bool:
        """Whether the caller is leaving. Its drain waits only for the results of nested calls."""
        return self.caller.is_leaving and not self.is_nested

    def __str__(self) -> str:
        return f"call {self.number} ({self.action} {self.work.function} from {self.caller})"


class Ledger:
    def __init__(self, plan: Plan, clock: trio.abc.Clock) -> None:
        self.plan = plan
        self.clock = clock
        # The time that a message may need on a healthy connection, even behind large ones.
        self.slack = 0.5 if plan.threads else 60 * plan.latency + TICK

        self.calls: list[Call] = []
        self.open_calls: dict[int, Call] = {}
        self.faults: list[tuple[float, str]] = []  # When each has no more effect, and its action.
        self.history: list[str] = []
        self.violations: dict[str, str] = {}  # The first of each kind.
        self.counts: Counter[str] = Counter()
        self._lost_unstarted: Counter[str] = Counter()  # By function.

    @property
    def now(self) -> float:
        return self.clock.current_time()

    def record(self, text: str) -> None:
        self.history.append(f"{self.now:9.4f} {text}")

    def violate(self, kind: str, text: str) -> None:
        self.record(f"VIOLATION {kind}: {text}")
        self.violations.setdefault(kind, f"{text}, at {self.now:.4f}")

    def add_fault(self, action: str, seconds: float) -> None:
        # A dead peer is noticed within 15 s. A drain lasts for as long as its calls do.
        aftermath = {"stop_serving": 0, "drain": math.inf}.get(action, 15)
        self.faults.append((self.now + seconds + aftermath + self.slack, action))
        self.counts["faults"] += 1

    def faults_since(self, start: float) -> set[str]:
        return {action for end, action in self.faults if end >= start}

    def submit(self, call: Call) -> None:
        self.calls.append(call)
        self.open_calls[call.number] = call
        self.record(f"{call} is submitted")

    def start(self, call: Call, machine: Machine, values: dict) -> None:
        """Record that a function has started, with arguments that have this meaning."""
        call.runs.append(machine)
        self.record(f"{call} starts on {machine}")

        if values != call.values:
            self.violate("wrong_binding", f"{call} sent {call.values}, but {machine} got {values}")
        if len(call.runs) > call.work.retries + 1:
            self.violate("too_many_runs", f"{call} ran {len(call.runs)} times")
        is_cut_off = call.is_abandoned_by_drain or call.outlasts_grace
        may_be_lost = is_cut_off or self.faults_since(call.submitted_at) - {"drain"}
        if len(call.runs) > 1 and not may_be_lost:
            self.violate("needless_retry", f"{call} ran again although no worker was lost")
        if call.work.node not in (None, machine.name):
            self.violate("wrong_node", f"{call} ran on {machine}")

        waited = self.now - call.submitted_at
        if self.plan.profile == "hog" and call.action == "run" and waited > STARVED_SECONDS:
            self.violate("starved", f"{call} waited {waited} s")

        if call.outcome == "Overloaded":
            self.violate("overloaded_but_ran", f"{call} started afterwards")
        # A cancellation cannot cross a broken network. But the call can, once that has healed.
        is_late = call.ended_at is not None and self.now > call.ended_at + self.slack
        if is_late and not self.faults_since(call.ended_at) & NETWORK_FAULTS:
            self.violate("late_start", f"{call} was {call.outcome} at {call.ended_at}")

    def end(self, call: Call, result: object, deadline: float = math.inf) -> None:
        """Record the outcome of a call, unless it has one."""
        if call.outcome is not None:
            return

        call.ended_at = min(self.now, deadline)
        match result:
            case str():
                call.outcome = result
            case Message():
                call.outcome = "ok"
            case _:
                call.outcome = type(result).__name__
        del self.open_calls[call.number]
        self.counts[f"calls: {call.outcome}"] += 1
        self.record(f"{call} ends: {result if isinstance(result, ProcessDown) else call.outcome}")

        if not call.caller.is_dead:
            self._check_outcome(call, result)

    def _check_outcome(self, call: Call, result: object) -> None:
        work = call.work
        faults = self.faults_since(call.submitted_at)
        elapsed = self.now - call.submitted_at
        # A nested call waits for its slot, and a stream's reader may be asleep.
        if call.action == "run" and not call.is_nested and elapsed > work.timeout + self.slack:
            self.violate("late_timeout", f"{call} took {elapsed} s of {work.timeout} s")

        is_right = True
        match result:
            case str():
                pass
            case Message():
                is_right = result.call == call.number and len(result.padding) == work.size
                is_right &= bool(call.runs) and not work.error
            case ListedError():
                is_right = work.error == "listed" and result.args == (call.number,)
            case RemoteError() | ConversionError() | TypeError() if "but the caller has" in str(
                result
            ):
                self._check_mismatch(call, result, faults)
            case RemoteError():
                is_right = work.error == "unlisted" and result.message == str(call.number)
                is_right |= call.has_met_broken_worker and result.message == BROKEN
            case Overloaded():
                is_right = elapsed >= work.start_timeout - 1e-6
                if call.runs:
                    self.violate("overloaded_but_ran", f"{call} had started")
            case TimeoutError():
                is_right = elapsed >= work.timeout - 1e-6
            case ConnectError():
                is_right = bool(work.node and faults)
            case trio.ClosedResourceError():
                is_right = call.caller.is_leaving
            case ProcessDown():
                self._check_loss(call, result, faults)
            case _:
                is_right = False
        if not is_right:
            self.violate("wrong_outcome", f"{call}: {result!r:.300}")

    def _check_mismatch(self, call: Call, error: Exception, faults: set[str]) -> None:
        if faults - {"drain", "stop_serving"}:
            return  # The fitting workers may have been disconnected for a moment.

        for worker, since in call.fitting.items():
            if call.is_abandoned_by_drain and not worker.is_connected_to(call.caller):
                continue  # The caller has left the cluster, so the call was lost anyway.
            if worker.serving_since == since and not worker.is_leaving:
                self.violate("failed_beside_fitting_worker", f"{call}, beside {worker}: {error}")

    def _check_loss(self, call: Call, error: ProcessDown, faults: set[str]) -> None:
        text = f"{call}, retries={call.work.retries}: {error}"
        if not faults:
            self.violate("loss_without_fault", text)
        elif call.work.node or call.is_abandoned_by_drain:
            pass  # The chosen node is away, or the caller's own node has drained.
        elif call.outlasts_grace:
            pass  # It waited for a callback until the grace period ended.
        elif faults == {"drain"}:
            self.violate("lost_by_drain", text)
        elif faults == {"stop_serving"} and not call.runs:
            # A worker can stop between giving a call its slot and the function's first step.
            name = call.work.function
            self._lost_unstarted[name] += 1
            stops = sum(end >= call.submitted_at for end, _action in self.faults)
            if self._lost_unstarted[name] > stops * self.plan.max_running(name):
                self.violate("lost_unstarted", text)
