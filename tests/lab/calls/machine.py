"""One life of a node, with the functions that it serves and the calls that it makes."""

import math
import time
from collections import Counter, defaultdict
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import trio

from barnacle_trio import ConnectError
from tests.lab.calls.ledger import BROKEN, STARVED_SECONDS, Call
from tests.lab.calls.plan import FAULT_SECONDS, TICK, Work
from tests.lab.calls.versions import ListedError, Message, UnlistedError, Version, declare

if TYPE_CHECKING:
    from tests.lab.calls.world import World

REDIAL_DELAY = 64 * TICK


class Machine:
    def __init__(self, world: World, name: str, *, is_new: bool) -> None:
        self.world = world
        self.plan = world.plan
        self.ledger = world.ledger
        self.name = name
        self.version = Version(self.plan.change, is_new)

        self.started_at = self.ledger.now
        self.is_dead = False
        self.is_leaving = False
        self.downtime = 0.0  # Before it serves again, or before its next life.
        self.serving = trio.CancelScope()
        self.serving_since = math.inf
        self.used_slots: Counter[str] = Counter()  # By function.
        self.times_full: Counter[str] = Counter()  # How often all slots were in use.
        self.suspended: Counter[str] = Counter()  # The calls that wait for a nested call.
        self.broken_until = -math.inf
        # By caller and function: when each call started here, and whether it will fail.
        self.starts: dict[tuple[Machine, str], list[tuple[float, Call, bool]]] = defaultdict(list)
        self.pool = trio.Semaphore(self.plan.pool_size)

    def __str__(self) -> str:
        return self.name.partition("@")[0]

    async def run(self) -> None:
        async with self.world.network.open_node(self.name) as self.node:
            async with trio.open_nursery() as self.nursery:
                self.world.machines[self.name] = self
                if self.name in self.plan.workers:
                    self.nursery.start_soon(self.serve)
                for peer in self.plan.workers:
                    if peer > self.name:
                        self.nursery.start_soon(self.stay_connected, peer)
                await trio.sleep_forever()
            del self.world.machines[self.name]
            self.is_dead = True

    async def stay_connected(self, peer: str) -> None:
        while not self.is_leaving:
            with suppress(ConnectError, trio.ClosedResourceError):
                await self.node.connect(peer)
            await self.node.nodes.wait_value(lambda nodes: peer not in nodes)
            await trio.sleep(REDIAL_DELAY)

    async def serve(self) -> None:
        implementations = {
            "f": self.call_plain if self.plan.threads else self.call_async,
            "g": self.call_batch if self.plan.batch else self.call_async,
            "items": self.items_plain if self.plan.threads else self.items_async,
        }
        functions = [
            declare(name, self.version, self.plan.limits[name]).implement(
                implementation, batch=self.plan.batch if name == "g" else None
            )
            for name, implementation in implementations.items()
        ]
        while not self.is_leaving:
            self.serving_since = self.ledger.now
            with trio.CancelScope() as self.serving:
                await self.node.serve(*functions)
            await trio.sleep(self.downtime)

    def stop_serving(self, seconds: float) -> None:
        self.downtime = seconds
        self.serving_since = math.inf
        self.serving.cancel()

    def is_available_for(self, call: Call) -> bool:
        """Return whether this is a fitting worker that the caller has had time to discover."""
        settled_at = max(self.serving_since, call.caller.started_at) + REDIAL_DELAY
        return (
            settled_at + 2 * self.ledger.slack <= self.ledger.now or not self.ledger.faults
        ) and (
            self.serving_since < math.inf
            and not self.is_leaving
            and not call.caller.is_leaving
            and call.work.node in (None, self.name)
            and self.is_connected_to(call.caller)
            and self.version.can_take(call.values)
        )

    def is_connected_to(self, other: Machine) -> bool:
        """Ask both ends, because ``other`` may still be connected to this node's last life."""
        return self is other or (
            self.name in other.node.nodes.value and other.name in self.node.nodes.value
        )

    # -- the served functions ---------------------------------------------------------------------

    async def call_async(self, request, *args, **kwargs):
        call, reply = self.begin(request, args, kwargs)
        with self.running(call):
            await self.work_on(call)
        return _unwrap(_outcome(call, reply))

    async def call_batch(self, requests, *args, **kwargs):
        if not 0 < len(requests) <= self.plan.batch:
            self.ledger.violate("batch_size", f"{len(requests)} calls on {self}")
        runs = [
            self.begin(request, [a[row] for a in args], {k: v[row] for k, v in kwargs.items()})
            for row, request in enumerate(requests)
        ]
        calls = [call for call, _reply in runs]
        with self.running(*calls):
            await self.work_on(*calls)
        return [_outcome(*run) for run in runs]

    async def work_on(self, *calls: Call) -> None:
        for call in calls:
            async with (
                self.pool if call.work.uses_pool else nullcontext(),
                self.node.lock("lock") if call.work.holds_lock else nullcontext(),
            ):
                await self.make_nested_calls(call)
        if seconds := max(call.work.seconds for call in calls):
            await trio.sleep(seconds)

    def call_plain(self, request, *args, **kwargs):
        call, reply = self.begin(request, args, kwargs)
        with self.running(call):
            if call.work.nested:
                trio.from_thread.run(self.make_nested_calls, call)
            if call.work.seconds:
                time.sleep(0.003)  # Long enough to lose the shared thread.
                trio.from_thread.check_cancelled()
        return _unwrap(_outcome(call, reply))

    async def items_async(self, request, *args, **kwargs):
        call, reply = self.begin(request, args, kwargs)
        with self.running(call):
            for index in range(call.work.count):
                await trio.sleep(call.work.seconds)
                yield replace(reply, index=index)
        _unwrap(_outcome(call, reply))

    def items_plain(self, request, *args, **kwargs):
        call, reply = self.begin(request, args, kwargs)
        with self.running(call):
            for index in range(call.work.count):
                yield replace(reply, index=index)
                time.sleep(0.001 if call.work.seconds else 0)
        _unwrap(_outcome(call, reply))

    def begin(self, request: Message, args, kwargs) -> tuple[Call, Message]:
        """Record that a call starts. Return it with its reply."""
        call = self.ledger.calls[request.call]
        if not self.is_dead:  # A killed node's tasks take a moment to end.
            self.ledger.start(call, self, self.version.meaning(args, kwargs))
        return call, Message(call.number, len(call.runs), padding=request.padding)

    @contextmanager
    def running(self, *calls: Call):
        """Count a call, or the calls of a batch, as running in one slot. Fail if it is broken."""
        is_broken = self.ledger.now < self.broken_until
        for call in calls:
            call.running += 1
            call.has_met_broken_worker |= is_broken
            fails = is_broken or call.work.error == "unlisted"
            self.starts[call.caller, call.work.function].append((self.ledger.now, call, fails))
        self.take_slot(calls[0])
        try:
            if is_broken:
                self.ledger.counts["calls on broken workers"] += len(calls)
                raise UnlistedError(BROKEN)
            yield
        finally:
            for call in calls:
                call.running -= 1
            self.used_slots[calls[0].work.function] -= 1

    def take_slot(self, call: Call, *, is_checked: bool = True) -> None:
        name = call.work.function
        self.used_slots[name] += 1
        self.times_full[name] += self.used_slots[name] >= self.plan.limits[name]
        # The documentation allows an excess after a nested call under a lock.
        is_exempt = name == "f" and self.plan.uses_locks
        if is_checked and not is_exempt and self.used_slots[name] > self.plan.limits[name]:
            self.ledger.violate("max_concurrent", f"{self.used_slots[name]} on {self}, at {call}")

    async def make_nested_calls(self, call: Call) -> None:
        for action, work in call.work.nested:
            if action == "stream":  # Reading a stream keeps the slot.
                await self.submit(action, work, parent=call)
                continue

            self.used_slots[call.work.function] -= 1
            self.suspended[call.work.function] += 1
            try:
                await self.submit(action, work, parent=call)
                await trio.lowlevel.checkpoint_if_cancelled()
            except BaseException:  # A cancelled call unwinds without a slot.
                self.take_slot(call, is_checked=False)
                raise
            finally:
                self.suspended[call.work.function] -= 1
            self.take_slot(call)

    # -- the callers ------------------------------------------------------------------------------

    async def submit(self, action: str, work: Work, *, parent: Call | None = None) -> None:
        """Make the calls of one step, and record how each of them ends."""
        if action == "series":
            for _ in range(work.count):
                await self.submit("run", work)
            return

        version = Version(self.plan.change, work.is_new)
        function = declare(work.function, version, self.plan.limits[work.function]).options(
            node=work.node,
            retries=work.retries,
            timeout=work.timeout,
            start_timeout=work.start_timeout,
        )
        calls: list[Call] = []

        def new_call() -> tuple:
            """Return the arguments of a new call."""
            number = len(self.ledger.calls)
            args = version.arguments(number) if action in ("run", "stream") else []
            call = Call(
                number, action, work, self, parent, self.ledger.now, version.meaning(args, {})
            )
            machines = self.world.machines.values()
            call.fitting = {m: m.serving_since for m in machines if m.is_available_for(call)}
            calls.append(call)
            self.ledger.submit(call)
            return Message(number, padding=bytes(work.size)), *args

        with trio.move_on_after(work.cancel_after) as scope:
            try:
                await getattr(self, f"do_{action}")(function, work, new_call)
            except Exception as error:
                for call in calls:
                    self.ledger.end(call, error)
            finally:
                for call in calls:
                    self.ledger.end(call, "cancelled", scope.deadline)

    async def do_run(self, function, _work: Work, new_call) -> None:
        request, *args = new_call()
        result = await self.node.run(function, request, *args)
        self.ledger.end(self.ledger.calls[request.call], result)

    async def do_run_many(self, function, work: Work, new_call) -> None:
        read = 0
        async with self.node.run_many(function, (new_call()[0] for _ in range(work.count))) as done:
            async for job in done:
                self.end_job(job)
                read += 1
                if read >= work.read_limit:
                    return
                await trio.sleep(work.read_delay)

        if read != work.count:
            self.ledger.violate("missing_result", f"{read} of {work.count} results on {self}")

    async def do_hog(self, function, _work: Work, new_call) -> None:
        async with self.node.run_many(function, iter(lambda: new_call()[0], None)) as done:
            async for job in done:
                self.end_job(job)
                others_wait = any(call.action != "hog" for call in self.ledger.open_calls.values())
                if self.ledger.now > 2 * FAULT_SECONDS + (
                    STARVED_SECONDS + 5 if others_wait else 0
                ):
                    return

    def end_job(self, job) -> None:
        call = self.ledger.calls[job.argument.call]
        if call.outcome is not None:
            self.ledger.violate("duplicate_result", str(call))
        try:
            result = job.result
        except Exception as error:
            result = error
        self.ledger.end(call, result)

    async def do_stream(self, function, work: Work, new_call) -> None:
        request, *args = new_call()
        call = self.ledger.calls[request.call]
        seen: list[Message] = []
        async with self.node.stream(function, request, *args) as items:
            async for item in items:
                seen.append(item)
                if (item.call, item.run, item.index) != (call.number, seen[0].run, len(seen) - 1):
                    self.ledger.violate("wrong_item", f"{call} got {replace(item, padding=b'')}")
                if len(seen) >= work.read_limit:
                    return
                await trio.sleep(work.read_delay)

        if len(seen) != work.count or work.error:
            self.ledger.violate("truncated_stream", f"{call} had {len(seen)} of {work.count} items")
        self.ledger.end(call, "ok")


def _outcome(call: Call, reply: Message) -> Message | Exception:
    """Return the planned error of a call if there is one, or else its reply."""
    if call.work.error:
        return (ListedError if call.work.error == "listed" else UnlistedError)(call.number)
    return reply


def _unwrap(outcome: Message | Exception) -> Message:
    if isinstance(outcome, Exception):
        raise outcome
    return outcome
