"""The worker's side of a function with ``covers``; `covering.py` describes the two steps."""

import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, Final

from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.peers import PeerTable
from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._beam.protocol.control import GEN_CALL, reply_to
from barnacle_trio._calls.jobs.queue_items import JobRequest, Lane, Turn
from barnacle_trio._calls.jobs.scheduler import Scheduler
from barnacle_trio._calls.jobs.sessions import SubmitterSession
from barnacle_trio._calls.jobs.worker import JobWorker
from barnacle_trio._core.transport import PeerChange, PeerDown
from barnacle_trio._execution.failure import Failure
from barnacle_trio._execution.running import RunningCall
from barnacle_trio.etf import Atom, Pid, Reference
from .covering import MASK_BYTES, PIN, RELEASE, service_name
from .holders import pass_on
from .owner import ShardOwner
from .protocol import KEY_FAILED, KEY_MOVED
from .tickets import Pin

MAX_PINS: Final = 1000  # Of one function. Further callers get no shards, and ask again.

# The key that marks a request whose caller would have taken any worker.
_FOR_ANY_WORKER: Final = Atom("for_any_worker")

type Handler = Callable[[Any], Any]


@dataclass(slots=True)
class _Entry:
    pin: Pin
    peer: NodeName


class Pins:
    """The pins that callers of one function hold on this node, by their ids.

    A pin ends with the call that uses it, or when its caller releases it or disconnects. A shard
    breaks the pins that hold up its hand-over for too long, which fails their calls.
    """

    def __init__(self, function: str, owner: ShardOwner, processes: Processes) -> None:
        self._service = service_name(function)
        self._owner = owner
        self._processes = processes
        self._entries: dict[Reference, _Entry] = {}
        self._ended: dict[Reference, Pin] = {}  # Their code may still be running.
        self._worker: _CoveringWorker | None = None

    @contextmanager
    def serving(self, peers: PeerTable) -> Iterator[None]:
        """Grant pins during the block, which must enclose the function's worker."""
        self._processes.serve(self._service, self._on_message, handles_calls=True)
        unsubscribe = peers.subscribe(self._on_peer_change)
        try:
            yield
        finally:
            unsubscribe()
            del self._processes.services[self._service]
            for pin_id in tuple(self._entries):
                self.end(pin_id)

    def create_worker(self, *args: Any) -> JobWorker:
        """Create the function's worker, from the arguments of `JobWorker`."""
        self._worker = _CoveringWorker(self, *args)
        return self._worker

    def wrap(self, handler: Handler) -> Handler:
        """Return a handler that runs ``handler`` under the pin of each request."""

        async def handle_async(request: Any) -> Any:
            with self._shown(request):
                return await handler(request)

        async def finish(request: Any, result: Awaitable[Any]) -> Any:
            with self._shown(request):
                return await result

        def handle(request: Any) -> Any:
            with self._shown(request):
                result = handler(request)
            return finish(request, result) if inspect.iscoroutine(result) else result

        wrapper = handle_async if inspect.iscoroutinefunction(handler) else handle
        wrapper.__qualname__ = handler.__qualname__  # For logs.
        return wrapper

    @contextmanager
    def _shown(self, request: Any) -> Iterator[None]:
        """Show only the pinned keys in the block, which may run in a thread."""
        if type(request) is dict and _FOR_ANY_WORKER in request:
            raise RuntimeError(
                f"the function covers {self._owner.shards.name!r}, and one worker has only some of "
                "these keys: use run_all(), or name a node, as with `barnacle call --node`"
            )

        if (pin_id := _pin_id_of(request)) is None:  # The caller has chosen this node itself.
            yield
        elif (entry := self._entries.get(pin_id)) is None:
            raise self._broken_error(None)
        else:
            pass_on(request, b"pin")  # A hand-over waits for this call, so it admits nested ones.
            with entry.pin.shown():
                yield

    def end(self, pin_id: Reference | None) -> None:
        """Start no more calls under a pin, and release it once its code has ended."""
        if pin_id in self._entries:
            self._ended[pin_id] = self._entries.pop(pin_id).pin
            self.release_idle()

    def release_idle(self) -> None:
        in_use = set() if self._worker is None else self._worker.running_pins()
        for pin_id in self._ended.keys() - in_use:
            self._ended.pop(pin_id).release()

    def _on_message(self, peer: NodeName, message: Any) -> None:
        match message:
            case (tag, (Pid() as caller, reference), request) if tag is GEN_CALL:
                if caller.node.name == peer:
                    mask = _encode_mask(self._pin(peer, request))
                    self._processes.emit(peer, reply_to(caller, caller, reference, mask))
            case (tag, Reference() as pin_id) if tag is RELEASE and pin_id.node.name == peer:
                self.end(pin_id)

    def _pin(self, peer: NodeName, request: Any) -> frozenset[int]:
        """Handle a request for a pin, and return the pinned shards."""
        match request:
            case (tag, Reference() as pin_id, bytes(shards), int(depth)) if (
                tag is PIN
                and shards == self._owner.shards.name.encode()
                and pin_id not in self._entries
                and pin_id not in self._ended
                and len(self._entries) < MAX_PINS
            ):
                pin = self._owner.pin(depth, partial(self._on_broken, pin_id))
                self._entries[pin_id] = _Entry(pin, peer)
                return pin.shards
        return frozenset()

    def _on_broken(self, pin_id: Reference, reason: Atom) -> None:
        if self._worker is not None:
            self._worker.fail_calls(pin_id, Failure.capture(self._broken_error(reason)))
        self.end(pin_id)

    def _on_peer_change(self, change: PeerChange) -> None:
        if isinstance(change, PeerDown):
            for pin_id, entry in tuple(self._entries.items()):
                if entry.peer == change.node:
                    self.end(pin_id)

    def _broken_error(self, reason: Atom | None) -> RuntimeError:
        name = self._owner.shards.name
        if reason is KEY_FAILED:
            event = f"the block of a key of {name!r} has failed (see the worker's log)"
        elif reason is KEY_MOVED:
            event = f"the worker had to give up keys of {name!r}"
        else:  # The pin has ended before its call arrived.
            event = f"keys of {name!r} have moved or failed"
        return RuntimeError(
            f"{event} before the call had finished: repeat the call if that is safe"
        )


class _CoveringScheduler(Scheduler):
    def accepts(self, lane: Lane) -> bool:
        # A drain can start between the pin and the call, and then waits for that call.
        return lane.is_pinned or super().accepts(lane)


class _CoveringWorker(JobWorker):
    """Tells `Pins` when the code of a call has ended, and fails the calls of a broken pin."""

    scheduler_class = _CoveringScheduler

    def __init__(self, pins: Pins, *args: Any) -> None:
        super().__init__(*args)
        self._pins = pins

    def running_pins(self) -> set[Reference | None]:
        return {_pin_id_of(request.argument) for turn in self._turns for request in turn.requests}

    def fail_calls(self, pin_id: Reference, failure: Failure) -> None:
        for session in self._sessions:
            for request in tuple(session.requests.values()):
                if _pin_id_of(request.argument) == pin_id:
                    session.finish(request, *self._describe_failure(failure), failure)
                    self._cancel(request)
        self.wake()

    def start_turn(self, turn: Turn) -> None:
        for request in turn.requests:
            is_for_any = type(request.sender) is SubmitterSession and not request.lane.is_pinned
            if is_for_any and type(request.argument) is dict:
                request.argument[_FOR_ANY_WORKER] = True
        super().start_turn(turn)

    def job_ended(self, request: JobRequest, result: Any, call: RunningCall, now: float) -> None:
        super().job_ended(request, result, call, now)
        self._pins.end(_pin_id_of(request.argument))

    def turn_ended(self, turn: Turn, completed: int, now: float) -> None:
        super().turn_ended(turn, completed, now)
        self._pins.release_idle()


@lru_cache(maxsize=16)  # A worker's shards rarely change between two calls.
def _encode_mask(shards: frozenset[int]) -> bytes:
    return sum(1 << shard for shard in shards).to_bytes(MASK_BYTES)


def _pin_id_of(request: Any) -> Reference | None:
    pin_id = request.get(PIN) if type(request) is dict else None
    return pin_id if type(pin_id) is Reference else None
