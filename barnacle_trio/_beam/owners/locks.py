"""Acquires cluster-wide locks for local tasks, and grants locks to all nodes."""

import logging
import math
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Set
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, NoReturn
from weakref import WeakValueDictionary

import trio

from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.errors import ConfigurationError, PeerUnreachable, ProcessExit
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.phase import Phase
from barnacle_trio._base.task_context import held_locks, is_serving_peer
from barnacle_trio._base.user_code import calling_task, is_cancelled_asyncio_task
from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.connections.peers import PeerTable
from barnacle_trio._beam.processes.inbox import Inbox
from barnacle_trio._beam.processes.messaging import Messaging
from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.control import GEN_CALL
from barnacle_trio._core.loop.joining import Joining
from barnacle_trio.etf import Atom, EncodeError, Pid, Reference, decode, encode
from .asyncio_cleanup import cancel_once
from .lock_protocol import (
    GLOBAL,
    GLOBAL_NAME_SERVER,
    Key,
    LockAttempt,
    LockTable,
    retry_delay,
    term_key,
)
from .lock_slots import LockSlots

logger = logging.getLogger("barnacle_trio.messages")

NODE_CLOSED = "this node was closed"

# Seconds for which an asyncio task that is already cancelled can clean up under a lost lock.
LOST_LOCK_CLEANUP_TIMEOUT = 5.0

# Seconds after which an attempt fails if a connected node has not replied. The nodes that granted
# the lock then release it, so that this attempt does not block other contenders.
REPLY_TIMEOUT = 10.0

# Seconds for which local tasks may pass a lock among themselves while peers are connected.
MAX_STREAK_DURATION = 0.1
# Seconds for which local tasks then pause, so that peers can take the lock. Any gap of this length
# ends a streak (see `_Streak`).
FAIRNESS_GAP = 0.01
# The number of locks whose streak is remembered. The oldest is evicted first.
MAX_TRACKED_STREAKS = 1000

# A retry is "rapid" if it starts within this many seconds of the failed attempt.
RAPID_RETRY_INTERVAL = 0.01
# After this many rapid retries in a row, a contender backs off.
MAX_RAPID_RETRIES = 10

SET_LOCK = Atom("set_lock")
DEL_LOCK = Atom("del_lock")
# Stands in for the reply of a node that has disconnected, or has no ``global_name_server``.
NO_REPLY = object()

# Calls a function on another node. The arguments are node, module, function and argument tuple.
type RemoteCall = Callable[[str, str | Atom, str | Atom, Any], Awaitable[Any]]


class NodeContext(NamedTuple):
    """The parts and settings of the local node that this package uses."""

    processes: Processes
    peers: PeerTable
    messaging: Messaging
    call: RemoteCall
    connect: Callable[[str], Awaitable[None]]
    # Records and logs a status event, given its name, level, text and peer.
    record_event: Callable[..., None]
    nursery: trio.Nursery
    hidden: bool
    # Whether other nodes can dial this one. A client has only the peers that it has dialled.
    listens: bool
    member: bool
    joining: Joining
    missing_peers: Any = None
    quorum: Any = None


class ExclusiveWork:
    """Tracks the `Node.lock` blocks and singleton jobs that are running on this node.

    They must stop before the node leaves the cluster, because other nodes then take over.
    """

    def __init__(self, phase: Phase) -> None:
        # True once the node is leaving. New work is then cancelled immediately.
        self.stopped = False
        self.was_used = False
        self._phase = phase
        self._task_by_scope: dict[trio.CancelScope, object] = {}
        self._scope_counts: Counter[object] = Counter()  # for each task that has a scope
        self._work_finished = trio.Event()

    @contextmanager
    def track(self, scope: trio.CancelScope) -> Iterator[None]:
        """Cancel ``scope`` if the node leaves while the block is running."""
        self.was_used = True
        task = calling_task()
        self._task_by_scope[scope] = task
        self._scope_counts[task] += 1
        if self.stopped:
            scope.cancel(NODE_CLOSED)
        try:
            yield
        finally:
            del self._task_by_scope[scope]
            self._scope_counts[task] -= 1
            if not self._scope_counts[task]:
                del self._scope_counts[task]
            self._work_finished.set()

    def task_in(self, scope: trio.CancelScope) -> object:
        """Return the task that has entered a tracked scope, or None."""
        return self._task_by_scope.get(scope)

    def is_run_by(self, task: object) -> bool:
        """Return whether a task is in a tracked scope."""
        return task in self._scope_counts

    def encloses(self, task: object) -> bool:
        """Return whether a task, or one of its ancestors in Trio, is in a tracked scope."""
        while not self.is_run_by(task):
            if not isinstance(task, trio.lowlevel.Task) or task.parent_nursery is None:
                return False
            task = task.parent_nursery.parent_task
        return True

    async def _wait_for_progress(self) -> None:
        if self._work_finished.is_set():
            self._work_finished = trio.Event()
        await self._work_finished.wait()

    def cancel(self, *, spare_cleanup: bool = False) -> None:
        """Cancel all lock blocks and singleton jobs, including those that start later.

        With ``spare_cleanup``, skip the asyncio tasks that are already cancelled.
        """
        self.stopped = True
        for scope, task in tuple(self._task_by_scope.items()):
            if not (spare_cleanup and is_cancelled_asyncio_task(task)):
                scope.cancel(NODE_CLOSED)

    async def cancel_and_wait(self, cleanup_deadline: float) -> None:
        """Cancel all lock blocks and singleton jobs, and wait for those in other tasks to end.

        An asyncio task that is already cancelled has until ``cleanup_deadline`` to clean up.
        """
        self.stopped = True
        try:
            with trio.move_on_at(cleanup_deadline):
                await cancel_once(self._task_by_scope, NODE_CLOSED)
        finally:
            self.cancel()
        await trio.lowlevel.checkpoint()
        while any(task is not trio.lowlevel.current_task() for task in self._scope_counts):
            await self._wait_for_progress()

    async def raise_closed(self, message: str) -> NoReturn:
        """Wait until this node has left the cluster, then raise `trio.ClosedResourceError`.

        Raising earlier could cancel a sibling task that runs `drain`, or calls in flight. The wait
        is skipped if `drain` itself waits for this task, because the task is handling a call from
        a peer or is cleaning up under a lock.
        """
        drain_waits_for_us = is_serving_peer.get() or self.is_run_by(calling_task())
        if not drain_waits_for_us:
            await self._phase.wait_closed()
        raise trio.ClosedResourceError(message)


class _Streak(NamedTuple):
    """A period in which local tasks held a lock without a gap."""

    started_at: float
    ended_at: float


@dataclass(slots=True, eq=False)
class Locks:
    """Acquires cluster-wide locks for local tasks.

    As in Erlang, a visible node requests a lock only from its visible peers.
    """

    context: NodeContext
    server: LockServer
    work: ExclusiveWork
    # True for a worker that other hosts can call, but that does not look for workers there.
    warn_if_local: bool = False
    refusal: str | None = None  # why this node takes no locks
    _slots: LockSlots = field(default_factory=LockSlots)
    _owners: dict[Key, LockOwner] = field(default_factory=dict)
    # Local tasks queue here, so that only one of them at a time competes with other nodes.
    _queues: WeakValueDictionary[Key, trio.Semaphore] = field(default_factory=WeakValueDictionary)
    _streaks: BoundedDict[Key, _Streak] = field(
        default_factory=lambda: BoundedDict(MAX_TRACKED_STREAKS)
    )

    @property
    def are_in_use(self) -> bool:
        """Whether a local task holds a lock, or is acquiring one."""
        return bool(self._owners)

    def refuse_while_local(self, reason: str) -> None:
        """Refuse locks, for the given reason, until a node on another host takes part in them."""
        self.refusal = reason
        for connection in self.context.peers:
            self._end_refusal_if_remote(connection)

    def _end_refusal_if_remote(self, connection: Connection) -> None:
        host = NodeName(self.context.processes.identifiers.node.name).host
        if self.must_agree(connection) and connection.peer.name.host != host:
            self.refusal = None

    def peer_up(self, connection: Connection) -> None:
        """Ask a new peer to grant every lock that local tasks hold or are acquiring."""
        self._end_refusal_if_remote(connection)
        if self.must_agree(connection):
            for owner in tuple(self._owners.values()):
                owner.peer_up(connection.peer.name)

    def peer_gone(self, node: NodeName) -> None:
        """Stop requiring a disconnected peer's consent. That peer releases our locks by itself."""
        lost: dict[trio.CancelScope, object] = {}
        for owner in tuple(self._owners.values()):
            owner.peer_gone(node)
            if owner.needs_peer and not (owner.is_granted_by_peer or owner.has_lost_all_peers):
                owner.has_lost_all_peers = True
                lost[owner.scope] = self.work.task_in(owner.scope)

        if lost and not self.work.stopped:  # A node that leaves cancels all blocks anyway.
            self.context.nursery.start_soon(_cancel_lost_blocks, lost)

    @asynccontextmanager
    async def hold(
        self, resource: Any, *, wait: bool, is_task_lock: bool = True
    ) -> AsyncIterator[bool]:
        """Hold a lock for the duration of the block; see `Node.lock`."""
        owner = self._new_owner(resource)
        if wait and self._is_held_by_caller(owner.key):
            raise ConfigurationError(
                f"this task already holds the lock {safe_repr(resource)}, and would wait for itself"
            )
        await self.context.joining.wait()
        await trio.lowlevel.checkpoint()

        if self.refusal is not None:
            raise ConfigurationError(f"cannot take the lock {safe_repr(resource)}: {self.refusal}")
        if self.warn_if_local:
            self.warn_if_local = False
            host = NodeName(owner.pid.node.name).host
            if all(peer.host == host for peer in self._voters()):
                logger.warning(
                    "the lock %s does not exclude workers on other hosts, because this worker is "
                    "not connected to any: if there are some, start all workers with --strategy",
                    safe_repr(resource),
                )

        queue = self._queues.setdefault(owner.key, trio.Semaphore(1))
        if not wait and not queue.value:
            yield False
            return

        async with queue:
            granted_by = None
            try:
                self.context.processes.add(owner)
                self._owners[owner.key] = owner
                if is_task_lock:
                    held_locks.get().add(owner)
                with self.work.track(owner.scope), owner.scope:
                    if wait:
                        await self._yield_to_peers(owner)
                    granted_by = await self._acquire(owner, wait=wait)
                    if granted_by is not None:
                        # The node may have started to leave in the meantime.
                        await trio.lowlevel.checkpoint_if_cancelled()
                        yield True
            finally:
                self._owners.pop(owner.key, None)
                self._slots.release(owner)
                held_locks.get().discard(owner)
                owner.stop()
                if granted_by is not None:
                    self._streaks[owner.key] = _Streak(owner.streak_start, trio.current_time())
                    owner.send_release(self._other_contenders())

        if owner.exit_reason is not None:
            raise ProcessExit(owner.exit_reason)
        if owner.has_lost_all_peers and not self.work.stopped:
            raise PeerUnreachable(
                f"this client has lost the lock {safe_repr(resource)}, because it is no longer "
                "connected to any node that granted it: take the lock again when a worker is "
                "running, or open a full node with open_node()"
            )
        if owner.scope.cancelled_caught:
            await trio.lowlevel.checkpoint()
            await self.work.raise_closed("the lock was lost, because this node was closed")
        if granted_by is None:
            yield False

    async def _acquire(self, owner: LockOwner, *, wait: bool) -> Set[NodeName] | None:
        """Like `LockOwner.acquire`, but do not accept a lock that only looks free."""
        context = self.context
        while True:  # noqa: ASYNC913 - `acquire` is a checkpoint
            await context.missing_peers.wait()
            earlier_losses = context.missing_peers.losses
            granted_by = await owner.acquire(
                self._voters, "a lock", wait=wait, hidden=context.hidden, slots=self._slots
            )
            if granted_by is None:
                return None
            # A peer that was missing during the attempt was not asked, even if it is back by now.
            if context.missing_peers.losses == earlier_losses:
                break
            owner.release()
            self._slots.release(owner)

        # Clients never connect to each other, so only a common peer keeps them apart.
        if not context.listens and not self.work.stopped:
            if not owner.is_granted_by_peer:
                raise PeerUnreachable(
                    "this client is connected to no node, so its lock would exclude no other "
                    "program: try again when a worker is running, or open a full node with "
                    "open_node()"
                )
            owner.needs_peer = True
        return granted_by

    def _new_owner(self, resource: Any) -> LockOwner:
        # Encoding and decoding makes a private copy, in the form that other nodes will see.
        resource = decode(encode(resource, limits=self.context.processes.signals.limits))
        if resource is GLOBAL:
            raise ConfigurationError(
                "the lock Atom('global') belongs to OTP: while it is held, no BEAM node can "
                "register a name. Choose another name for your lock"
            )
        owner = LockOwner(resource, self.context.processes, self.server)
        if not self.context.listens:
            owner.retry_nursery = self.context.nursery
        return owner

    def _is_held_by_caller(self, key: Key) -> bool:
        owner = self._owners.get(key)
        return owner is not None and self.work.task_in(owner.scope) is calling_task()

    async def _yield_to_peers(self, owner: LockOwner) -> None:
        """Pause briefly if local tasks have monopolized the lock.

        Peers are notified when the lock is released, but without the pause, a local task would
        always acquire it first.
        """
        await trio.lowlevel.checkpoint()
        now = trio.current_time()
        streak = self._streaks.pop(owner.key, _Streak(now, now))
        continues_streak = now - streak.ended_at < FAIRNESS_GAP
        owner.streak_start = streak.started_at if continues_streak else now

        if now - owner.streak_start > MAX_STREAK_DURATION and self._voters():
            await trio.sleep(FAIRNESS_GAP)
            owner.streak_start = trio.current_time()

    def _voters(self) -> Set[NodeName]:
        """Return the peers that must agree to a lock."""
        return {conn.peer.name for conn in self.context.peers if self.must_agree(conn)}

    def must_agree(self, connection: Connection) -> bool:
        """Return whether a peer must agree to locks. Only BEAM and Python nodes support them."""
        return not connection.capabilities.is_foreign and (
            self.context.hidden or not connection.hidden
        )

    def _other_contenders(self) -> Set[NodeName]:
        """Return the peers that do not have to grant our locks, but may be waiting for them.

        These are hidden Python nodes. Hidden BEAM nodes do not share our locks.
        """
        python_peers = {
            conn.peer.name for conn in self.context.peers if conn.capabilities.runs_library
        }
        return python_peers - self._voters()


async def _cancel_lost_blocks(task_by_scope: dict[trio.CancelScope, object]) -> None:
    """Cancel the blocks whose locks a client has lost, but let asyncio tasks finish cleaning up."""
    reason = "the client has lost every peer that granted its lock"
    with trio.move_on_after(LOST_LOCK_CLEANUP_TIMEOUT):
        await cancel_once(task_by_scope, reason)
    for scope in task_by_scope:
        scope.cancel(reason)


class LockOwner(Inbox):
    """The process that owns one lock. It requests the lock from all nodes, and releases it.

    ``requester`` is the requester id of ``global:set_lock``. It defaults to this process's pid.
    """

    def __init__(
        self, resource: Any, processes: Processes, server: LockServer, requester: Any = None
    ) -> None:
        super().__init__(processes.identifiers.make_pid(), max_length=0)
        if requester is None:
            requester = self.pid
        self._lock_id = (resource, requester)
        self.key = term_key(resource)
        self._requester_key = term_key(requester)

        self._processes = processes
        self._server = server
        self._local_name = NodeName(self.pid.node.name)

        # The node and the reply callback of each call in flight.
        self._calls: dict[Reference, tuple[NodeName, Callable[[NodeName, Any], None]]] = {}
        self._attempt: LockAttempt | None = None
        self._attempt_done = trio.Event()
        # The nodes that did not reply during the last attempt.
        self.unresponsive: Set[NodeName] = frozenset()
        # Encloses the code that runs under the lock.
        self.scope = trio.CancelScope()
        # The time since which local tasks have held the lock without a gap.
        self.streak_start = trio.current_time()
        # If this is set, a new peer that refuses the held lock is asked again. A client depends on
        # that peer once the older ones are replaced, and a waiter's attempt is enough to refuse it.
        self.retry_nursery: trio.Nursery | None = None
        self._refusals: dict[NodeName, int] = {}  # by each connected peer, while the lock is held
        # If this is set, `scope` is cancelled when the last peer that granted the lock is gone.
        self.needs_peer = False
        self.has_lost_all_peers = False

    @property
    def is_granted_by_peer(self) -> bool:
        return self._attempt is not None and self._attempt.is_granted_by_peer

    def stop(self) -> None:
        """Release the lock, and end the process."""
        self.release()
        self._processes.close(self)

    def exit(self, reason: Any) -> None:
        super().exit(reason)
        self.scope.cancel("the process that owns the lock received an exit signal")

    async def acquire(
        self,
        get_peers: Callable[[], Set[NodeName]],
        description: str,
        *,
        wait: bool = True,
        hidden: bool = False,
        slots: LockSlots | None = None,
    ) -> Set[NodeName] | None:
        """Acquire the lock, and return the peers that granted it.

        If ``wait`` is false, make one attempt and return None if it fails. A ``hidden`` node
        retries more often, because only Python nodes notify it when a lock is released. With
        ``slots``, each attempt waits for one of them.
        """

        async def attempt() -> Set[NodeName] | None:
            peers = get_peers()
            return peers if await self.try_acquire(peers) else None

        failures = 0
        rapid_retries = 0
        await trio.lowlevel.checkpoint()

        while True:
            if self._server.is_free(self.key):
                peers = await (attempt() if slots is None else slots.run(self, attempt, wait=wait))
                if peers is not None:
                    return peers
                if self.unresponsive:
                    self._server.log.warning(
                        "%s did not reply within %g s to a request for %s",
                        ", ".join(sorted(self.unresponsive)),
                        REPLY_TIMEOUT,
                        description,
                    )
                self.release()
                failures += 1
            if not wait:
                return None

            if self._server.is_free(self.key):
                timeout = retry_delay(failures // 4 if hidden else failures, random.random())
            else:
                # The local lock server monitors the current owner, so it will report the release.
                failures = 0
                timeout = math.inf
            wait_start = trio.current_time()
            with trio.move_on_after(timeout):
                await self._server.wait_free(self.key)

            # A failed attempt releases the lock immediately, which wakes the other contenders.
            # Back off, or they could keep waking each other forever.
            was_rapid = trio.current_time() - wait_start < RAPID_RETRY_INTERVAL
            rapid_retries = rapid_retries + 1 if was_rapid else 0
            if rapid_retries > MAX_RAPID_RETRIES:
                await trio.sleep(retry_delay(rapid_retries - MAX_RAPID_RETRIES, random.random()))

    async def try_acquire(self, peers: Set[NodeName]) -> bool:
        """Make one attempt to acquire the lock on this node and on ``peers``."""
        attempt = LockAttempt(self._local_name, peers, self.unresponsive)
        self._attempt = attempt
        self._attempt_done = trio.Event()

        self._request_lock(attempt.start())
        with trio.move_on_after(REPLY_TIMEOUT):
            await self._attempt_done.wait()

        timed_out = not self._attempt_done.is_set()
        self.unresponsive = frozenset(attempt.awaiting_reply) if timed_out else frozenset()
        return attempt.held is True

    def peer_up(self, node: NodeName) -> None:
        if self._attempt is not None:
            self._request_lock(self._attempt.peer_up(node))

    def peer_gone(self, node: NodeName) -> None:
        self._refusals.pop(node, None)
        if self._attempt is not None:
            self._request_lock(self._attempt.peer_gone(node))

    def release(self) -> None:
        """Release the lock on every node that may have granted it, without waiting for replies."""
        if self._attempt is None:
            return
        nodes = self._attempt.abort()
        self._attempt = None

        for ref in tuple(self._calls):
            self._processes.monitors.demonitor(ref)
        self._calls.clear()

        self.send_release(nodes - {self._local_name})
        if self._local_name in nodes:
            self._server.release(self.key, self._requester_key, self.pid)

    def send_release(self, nodes: Iterable[NodeName]) -> None:
        """Tell each node to release this lock (``del_lock``), without waiting for replies."""
        for node in nodes:
            ref = self._processes.identifiers.make_reference()
            self._send(node, ref, (DEL_LOCK, self._lock_id))

    async def multicall(
        self, nodes: Set[NodeName], request: Any
    ) -> tuple[dict[NodeName, Any], Set[NodeName]]:
        """Call ``global_name_server`` on each node.

        Returns the replies, and the nodes that timed out. Disconnected nodes appear in neither.
        """
        replies: dict[NodeName, Any] = {}
        pending = set(nodes)
        done = trio.Event()

        def on_reply(node: NodeName, reply: Any) -> None:
            pending.discard(node)
            if reply is not NO_REPLY:
                replies[node] = reply
            if not pending:
                done.set()

        for node in sorted(nodes):
            self._start_call(node, request, on_reply)

        await trio.lowlevel.checkpoint()
        if pending:
            with trio.move_on_after(REPLY_TIMEOUT):
                await done.wait()
        return replies, frozenset(pending)

    def _start_call(
        self, node: NodeName, request: Any, on_reply: Callable[[NodeName, Any], None]
    ) -> None:
        ref = self._processes.identifiers.make_reference()
        self._calls[ref] = node, on_reply
        self._processes.monitors.add(
            ref, node, GLOBAL_NAME_SERVER, self.pid, lambda _reason: self._end_call(ref, NO_REPLY)
        )
        # The monitor fires immediately if the node is already gone.
        if ref in self._calls:
            self._send(node, ref, request)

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
        if ref in self._calls:
            node, on_reply = self._calls.pop(ref)
            on_reply(node, reply)

    def _request_lock(self, nodes: Set[NodeName]) -> None:
        for node in nodes - {self._local_name}:
            self._start_call(node, (SET_LOCK, self._lock_id), self._on_lock_reply)

        if self._local_name in nodes:
            granted = self._server.acquire(self.key, self._requester_key, self.pid)
            self._on_lock_reply(self._local_name, granted)

        if self._attempt is not None and self._attempt.held is not None:
            self._attempt_done.set()

    def _on_lock_reply(self, node: NodeName, granted: Any) -> None:
        if not isinstance(granted, bool):
            # The node has disconnected, or does not support locks (a Go node, for example).
            self.peer_gone(node)
        elif self._attempt is not None:
            if self._attempt.held and not granted:
                self._on_late_refusal(node)
            self._request_lock(self._attempt.on_reply(node, granted))

    def _on_late_refusal(self, node: NodeName) -> None:
        refusals = self._refusals.get(node, 0)
        self._refusals[node] = refusals + 1
        if not refusals:
            self._server.log.warning(
                "[%s] has just connected and refused a lock that this node already holds: "
                "another process is trying to take it, or took it while they were disconnected",
                node,
            )
        if self.retry_nursery is not None:
            self.retry_nursery.start_soon(self._ask_again, node, refusals)

    async def _ask_again(self, node: NodeName, failures: int) -> None:
        await trio.sleep(retry_delay(failures, random.random()))
        if node in self._refusals:  # Otherwise the peer has disconnected.
            self.peer_up(node)


class LockServer(LockTable):
    """The part of ``global_name_server`` that grants locks and monitors their owners.

    It runs in callbacks, without a task, so a lock is free as soon as the release arrives.
    """

    def __init__(self, processes: Processes) -> None:
        super().__init__()
        self._processes = processes
        self._pid = processes.identifiers.make_pid()
        processes.serve(self._pid, lambda _peer, _message: None)
        self._monitors: dict[Pid, Reference] = {}
        self._waiters: dict[Key, trio.Event] = {}
        self.log = RateLimitedLogger(logger)
        self.has_granted = False

    def handle_call(self, peer: NodeName, caller: Pid, request: Any) -> bool:
        """Handle a ``set_lock`` or ``del_lock`` request from a peer, and return the reply."""
        match request:
            case (Atom(name=operation), (resource, requester)) if caller.node.name == peer:
                try:
                    resource_key = term_key(resource)
                    requester_key = term_key(requester)
                except EncodeError as error:
                    # Without a key, there is no way to know whether another process holds it.
                    self.log.warning("[%s] refusing a lock with an invalid name: %s", peer, error)
                    return False

                if operation == "set_lock":
                    return self.acquire(resource_key, requester_key, caller)
                if not self.release(resource_key, requester_key, caller):
                    # A hidden node is not asked for the lock, but its tasks may be waiting for it.
                    self._wake_waiter(resource_key)
                return True

        self.log.warning("[%s] refusing an invalid lock request", peer)
        return False

    def acquire(self, resource: Key, requester: Key, owner: Pid) -> bool:
        if not super().acquire(resource, requester, owner):
            return False

        self.has_granted = True
        if owner not in self._monitors:
            ref = self._processes.identifiers.make_reference()
            self._monitors[owner] = ref
            node = NodeName(owner.node.name)
            on_down = partial(self._on_owner_down, owner)
            self._processes.monitors.add(ref, node, owner, self._pid, on_down)
        return True

    def release(self, resource: Key, requester: Key, owner: Pid) -> bool:
        is_freed = super().release(resource, requester, owner)
        if is_freed:
            self._wake_waiter(resource)
        if owner in self._monitors and owner not in self._resources_by_owner:
            self._processes.monitors.demonitor(self._monitors.pop(owner))
        return is_freed

    async def wait_free(self, resource: Key) -> None:
        """Wait for the next release of a lock. Only one task at a time may wait for each lock."""
        freed = trio.Event()
        self._waiters[resource] = freed
        try:
            await freed.wait()
        finally:
            self._waiters.pop(resource, None)

    def _on_owner_down(self, owner: Pid, _reason: Any) -> None:
        del self._monitors[owner]
        for resource in self.release_all(owner):
            self._wake_waiter(resource)

    def _wake_waiter(self, resource: Key) -> None:
        event = self._waiters.pop(resource, None)
        if event is not None:
            event.set()
