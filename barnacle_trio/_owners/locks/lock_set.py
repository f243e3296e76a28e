"""`LockSet`, the process that owns any number of locks, without a task."""

from collections.abc import Callable, Iterable, Set
from functools import partial
from typing import Any

import trio

from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.processes.inbox import Inbox
from barnacle_trio._beam.processes.links import NOCONNECTION
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.control import GEN_CALL
from barnacle_trio._owners.keys import GLOBAL_NAME_SERVER, term_key
from barnacle_trio._owners.rules.claim import Claim, Kind, Stage
from barnacle_trio._owners.rules.effects import Effect, Lost, Refused, Send, Taken
from barnacle_trio._owners.rules.inputs import Answer, Operation
from barnacle_trio.etf import Atom, Reference
from .driver import Driver, Lock

SET_LOCK = Atom("set_lock")
DEL_LOCK = Atom("del_lock")
KILLED = "the process that owns the lock received an exit signal"

# These stand in for the reply of a node that has disconnected, or has no ``global_name_server``.
DISCONNECTED = object()
NO_SERVER = object()


class LockSet(Inbox):
    """Takes and holds locks. A subclass hears of them through the ``on_`` methods.

    Those are called without a task, perhaps before `want` has returned, and never for a lock that
    was released. Call `stop` at the end. An exit signal loses all locks, and ends the set.

    ``requester`` is the requester id of ``global:set_lock``. It defaults to this process's pid.
    """

    def __init__(self, driver: Driver, requester: Any = None) -> None:
        super().__init__(driver.processes.identifiers.make_pid(), max_length=0)
        self._driver = driver
        self._processes = driver.processes
        self._requester = self.pid if requester is None else requester
        self._requester_key = term_key(self._requester)
        self._locks: dict[Lock, None] = {}
        self._calls: dict[Reference, Callable[[Any], None]] = {}
        self._requests: dict[tuple[Claim, NodeName], Reference] = {}  # the calls of ``set_lock``
        self._processes.add(self)

    def on_taken(self, lock: Lock) -> None:
        """Code may now run under a lock."""

    def on_refused(self, lock: Lock, *, lacks_peer: bool) -> None:
        """A lock has ended without being taken; see `Refused`. That never happens to a shard."""

    def on_lost(self, lock: Lock, reason: str) -> None:
        """Cancel the code under a lock, and call `release` when that code has ended."""

    def create(
        self, resource: Any, kind: Kind, *, waits: bool = True, voters: Set[NodeName] | None = None
    ) -> Lock:
        """Return a lock that can be passed to `want` once; see `Claim`."""
        key, requester = term_key(resource), self._requester_key
        return Lock(key, self.pid, requester, kind, waits, voters, resource=resource, holder=self)

    @trio.lowlevel.enable_ki_protection  # All locks of the node share the state of the machine.
    def want(self, locks: Iterable[Lock]) -> None:
        with self._driver as machine:
            for lock in locks:
                self._locks[lock] = None
                machine.want(lock)

    @trio.lowlevel.enable_ki_protection
    def release(self, locks: Iterable[Lock]) -> None:
        """Release locks, or stop waiting for them. This does not wait for other nodes."""
        with self._driver as machine:
            for lock in locks:
                if lock in self._locks:
                    del self._locks[lock]
                    machine.release(lock)

    @trio.lowlevel.enable_ki_protection
    def stop(self) -> None:
        """Release all locks, and end the process."""
        if self._locks:
            self.release(tuple(self._locks))
        self._processes.close(self)

    def exit(self, reason: Any) -> None:
        super().exit(reason)
        # BEAM nodes free the grants to a process that has ended.
        self.release([lock for lock in self._locks if not lock.is_taken])
        with self._driver as machine:
            for lock in self._locks:
                machine.claims.lose(lock, KILLED)

    def perform(self, lock: Lock, effect: Effect) -> None:
        # An earlier effect may have led to the release or the loss of the lock.
        match effect:
            case Send():
                self._send_as_otp(lock, effect)
            case Taken() if lock.stage is Stage.HELD:
                self.on_taken(lock)
            case Refused() if lock in self._locks:
                del self._locks[lock]
                self.on_refused(lock, lacks_peer=effect.lacks_peer)
            case Lost() if lock.stage is Stage.LOST:
                self.on_lost(lock, effect.reason)

    # -- OTP's messages ----------------------------------------------------------------------------

    def _send_as_otp(self, lock: Lock, send: Send) -> None:
        lock_id = (lock.resource, self._requester)
        if send.operation is Operation.RELEASE:
            # Otherwise, each attempt would leave a call behind while the peer does not reply.
            if (ref := self._requests.pop((lock, send.peer), None)) is not None:
                self._processes.monitors.demonitor(ref)
                self._calls.pop(ref, None)
            self._send(send.peer, self._processes.identifiers.make_reference(), (DEL_LOCK, lock_id))
        elif not self.ended:
            ref = self.start_call(
                send.peer, (SET_LOCK, lock_id), partial(self._on_lock_reply, send)
            )
            if ref in self._calls:
                self._requests[lock, send.peer] = ref

    def _on_lock_reply(self, send: Send, reply: Any) -> None:
        self._requests.pop((send.claim, send.peer), None)
        # The machine hears of a disconnect by itself, together with what that means for its quorum.
        if reply is DISCONNECTED:
            return
        answer = Answer.ABSTAINED
        if isinstance(reply, bool):
            answer = Answer.GRANTED if reply else Answer.REFUSED
        self._driver.report_answers(send.peer, [(send, answer)])

    def start_call(
        self, node: NodeName, request: Any, on_reply: Callable[[Any], None]
    ) -> Reference:
        """Call ``global_name_server`` on a node."""
        ref = self._processes.identifiers.make_reference()
        self._calls[ref] = on_reply

        def on_down(reason: Any) -> None:
            self._end_call(ref, DISCONNECTED if reason is NOCONNECTION else NO_SERVER)

        self._processes.monitors.add(ref, node, GLOBAL_NAME_SERVER, self.pid, on_down)
        if ref in self._calls:  # The monitor fires immediately if the node is already gone.
            self._send(node, ref, request)
        return ref

    def _send(self, node: NodeName, ref: Reference, request: Any) -> None:
        message = (GEN_CALL, (self.pid, ref), request)
        self._processes.emit(node, control.RegSend(self.pid, GLOBAL_NAME_SERVER, message))

    def deliver(self, message: Any, size: int = 0) -> None:
        match message:
            case (Reference() as ref, reply) if ref in self._calls:
                self._processes.monitors.demonitor(ref)
                self._end_call(ref, reply)
            case _ if self.on_reject is not None:
                # This process handles no calls, so do not leave a caller waiting.
                self.on_reject(self, message)

    def _end_call(self, ref: Reference, reply: Any) -> None:
        if (on_reply := self._calls.pop(ref, None)) is not None:
            on_reply(reply)
