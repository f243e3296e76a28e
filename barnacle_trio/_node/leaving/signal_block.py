"""Implements `Node.drain_on_signal`.

1. A signal drains the barnacles, in a task that the block can neither delay nor end.
2. The start of the node's drain cancels the block, whoever has started that drain. The servers in
   the block are shielded from the cancellation.
3. When the running calls have finished, the servers lose their shields.
4. The node leaves the cluster. It stays open until the block has ended, so that the program can
   cancel its other tasks before they fail.

Each node can have one block, and the blocks may be nested. A signal reaches all of them, and they
take steps 2 and 3 together, because a call that one node serves may need another node.
"""

import logging
import math
import signal
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Protocol

import trio

from barnacle_trio._base.background import open_background
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.phase import Phase
from barnacle_trio._base.stop_signals import REPEATED_SIGNAL_SECONDS
from barnacle_trio._base.user_code import (
    DRAIN_CANCEL_DELAY,
    calling_task,
    let_cancellations_spread,
    proxied_task,
)
from barnacle_trio._base.validation import check_seconds
from barnacle_trio._beam.processes.active_calls import ActiveCalls
from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._core.supervision.supervised import NodeLifetime, enclosing_children
from barnacle_trio._owners.cluster import ClusterServices
from .signal_listeners import listen_for_signals

logger = logging.getLogger("barnacle_trio.node")

# The blocks that the current task has entered, or in which it was started. Some may have ended.
_entered_blocks: ContextVar[tuple[SignalBlock, ...]] = ContextVar("signal blocks", default=())


class Host(Protocol):
    """The parts of `Runtime` that a signal block uses."""

    name: NodeName
    phase: Phase
    cluster: ClusterServices
    lifetime: NodeLifetime
    processes: Processes
    signal_block: SignalBlock | None

    def check_open(self) -> None: ...
    async def drain(self, grace: float) -> None: ...
    async def drain_with_barnacles(self, grace: float) -> None: ...
    def end_grace(self) -> None: ...
    def mark_drained(self) -> None: ...


@dataclass(slots=True, eq=False)
class _Server:
    """A running call of `Node.serve`, or of a similar method."""

    node: Host
    task: object
    scope: trio.CancelScope
    blocks: set[SignalBlock]  # the blocks that may contain it
    is_on_asyncio: bool


class _Registry:
    """The open blocks and the running servers of all nodes in one Trio run."""

    def __init__(self) -> None:
        self.blocks: list[SignalBlock] = []
        self.servers: set[_Server] = set()


_registries = trio.lowlevel.RunVar[_Registry]("signal blocks and servers")


def _registry() -> _Registry:
    try:
        return _registries.get()
    except LookupError:
        _registries.set(_Registry())
        return _registries.get()


@contextmanager
def protect_server(node: Host) -> Iterator[None]:
    """Run a server that a block's cancellation does not reach until its calls have finished."""
    blocks = set(_entered_blocks.get())
    if node.signal_block is not None:  # Any task can start a server in a nursery of the block.
        blocks.add(node.signal_block)

    servers = _registry().servers
    with trio.CancelScope() as scope:  # noqa: ASYNC100 - the block has the checkpoints
        is_on_asyncio = proxied_task.get() is not None
        server = _Server(node, calling_task(), scope, blocks, is_on_asyncio)
        servers.add(server)
        try:
            yield
        finally:
            servers.remove(server)


class SignalBlock:
    """One ``async with node.drain_on_signal()`` statement. Its code must run inside `scope`."""

    def __init__(self, runtime: Host, grace: float) -> None:
        check_seconds("grace", grace, allow_zero=True, finite=True)
        runtime.check_open()
        self.scope = trio.CancelScope()
        self._runtime = runtime
        self._grace = grace
        self._supervised_children = enclosing_children()
        self._outer_blocks = tuple(block for block in _entered_blocks.get() if block.is_running)
        self._shielded_servers: list[_Server] = []
        self._got_signal = False
        self._is_cancelled = False
        self._has_drained = False
        self._repeats_end_at = -math.inf  # Until then, the last signal may arrive again.

        self._drain_requested = trio.Event()
        self._grace_ended = trio.Event()
        self._drained = trio.Event()
        self._block_ended = trio.Event()
        # On asyncio, only the constructor runs in the caller's context.
        _entered_blocks.set((*self._outer_blocks, self))

    @property
    def is_running(self) -> bool:
        """Whether the code in the block has yet to end, including its cleanup."""
        return self._runtime.signal_block is self and not self._block_ended.is_set()

    @property
    def is_nested(self) -> bool:
        """Whether this block was opened inside the block of another node."""
        return bool(self._outer_blocks)

    @property
    def has_requested_drain(self) -> bool:
        return self._drain_requested.is_set()

    def encloses_caller(self) -> bool:
        """Return whether the calling task has entered the block, or was started inside it."""
        return self in _entered_blocks.get()

    # -- The statement -----------------------------------------------------------------------------

    @asynccontextmanager
    async def open_with_scope(self) -> AsyncIterator[trio.CancelScope]:
        """Like `open`, but also enter `scope`, which an asyncio task cannot do."""
        with self.marking_drained():
            async with self.open():
                with self.scope:  # noqa: ASYNC100 - the block has the checkpoints
                    try:
                        yield self.scope
                    finally:
                        # Users may check `cancelled_caught` of any block. With a shield, this scope
                        # catches the cancellation, and that of an outer block resumes in `open`.
                        self.scope.shield = self._got_signal

    @contextmanager
    def marking_drained(self) -> Iterator[None]:
        """Enclose the statement in the user's task, to which a drained node then appears closed."""
        try:
            yield
        finally:
            if self._has_drained:
                self._runtime.mark_drained()

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Handle the signals during the block, and wait for the drain afterwards."""
        await trio.lowlevel.checkpoint_if_cancelled()
        # The signal also cancels the outer blocks, which must not end this drain.
        async with open_background("drain_on_signal", outlive_body=self.is_nested) as nursery:
            self._check_can_open()
            nursery.start_soon(self._drain_on_request)
            nursery.start_soon(self._end_grace_on_request)
            with self._attached(), listen_for_signals(self._on_signal):
                try:
                    yield
                    # After a crash, there is no drain: peers should report the node as lost.
                    self._drain_requested.set()
                finally:
                    self._block_ended.set()
                    if self._drain_requested.is_set():
                        await self._wait_for_drain()  # noqa: ASYNC102 - the drain is bounded
        await trio.lowlevel.checkpoint_if_cancelled()  # The outer blocks end too.

    async def _wait_for_drain(self) -> None:
        # The cancellation of an outer block must not replace an exception of this block's cleanup.
        with trio.CancelScope(shield=self.is_nested), self._runtime.phase.as_drain_caller():
            await self._drained.wait()
            # Without our handler, a repeat of the signal would kill the program.
            await trio.sleep_until(self._repeats_end_at)

    def _check_can_open(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            raise RuntimeError(
                "drain_on_signal works only in the main thread, where Python handles signals. In "
                "another thread, call `await barnacle.drain()` when the program stops"
            )
        if self._runtime.signal_block is not None:
            raise RuntimeError(
                "a block of drain_on_signal is already open for this node: use one block, and run "
                "all tasks inside it"
            )
        if self._runtime.cluster.work.is_run_by(calling_task()):
            raise RuntimeError(
                "this task holds a lock or runs a singleton, which the drain would cancel: enter "
                "drain_on_signal first, and take the lock or run the singleton inside its block"
            )

    @contextmanager
    def _attached(self) -> Iterator[None]:
        blocks = _registry().blocks
        blocks.append(self)
        self._runtime.signal_block = self
        try:
            if self._runtime.phase.is_draining:
                self.cancel()
            yield
        finally:
            blocks.remove(self)
            self._runtime.signal_block = None

    def _on_signal(self, number: signal.Signals, count: int) -> None:
        logger.info("%s got %s", self._runtime.name, number.name)
        self._repeats_end_at = trio.current_time() + REPEATED_SIGNAL_SECONDS
        self._got_signal = True
        self._runtime.lifetime.is_stopped_by_signal = True
        for child in self._supervised_children:
            child.is_stopped_by_signal = True
        self._drain_requested.set()
        if count > 1:
            self._grace_ended.set()

    def request_drain(self) -> None:
        """Start the drain, with this block's grace period, in a task that outlasts the block."""
        self._drain_requested.set()

    async def _drain_on_request(self) -> None:
        try:
            await self._drain_requested.wait()
            await self._runtime.drain_with_barnacles(self._grace)
            self._has_drained = True
        finally:
            # If the statement was cancelled from outside, nothing may delay its end.
            self._runtime.end_grace()
            self._release_servers()
            self._drained.set()

    async def _end_grace_on_request(self) -> None:
        await self._grace_ended.wait()
        await self._runtime.drain(0)

    def _stopping_blocks(self) -> list[SignalBlock]:
        """Return the blocks that stop together with this one, including itself."""
        return _registry().blocks if self._got_signal else [self]

    # -- The servers in the block ------------------------------------------------------------------

    def _must_shield(self, server: _Server) -> bool:
        blocks = self._stopping_blocks()
        if server.node is not self._runtime:  # Its own block knows best when to release it.
            return self in server.blocks and server.node.signal_block not in blocks
        # An asyncio task passes its cancellation on to any task that it awaits. On Trio, only the
        # program itself can cancel a server outside the blocks, and it may do so to exit sooner.
        return server.is_on_asyncio or not server.blocks.isdisjoint(blocks)

    def _shield_servers(self) -> None:
        self._shielded_servers = [*filter(self._must_shield, _registry().servers)]
        for server in self._shielded_servers:
            server.scope.shield = True

    def _calls_without_drain(self) -> set[ActiveCalls]:
        """After a signal, return the calls of the nodes that serve in this block, but have none."""
        nodes = [server.node for server in self._remaining_servers()] if self._got_signal else []
        return {node.processes.work for node in nodes if node.signal_block is None}

    def _remaining_servers(self) -> list[_Server]:
        return [server for server in self._shielded_servers if server in _registry().servers]

    def release_exclusive_servers(self) -> None:
        """Let a cancellation reach the servers that run under a lock or as a singleton."""
        for server in self._remaining_servers():
            if self._runtime.cluster.work.encloses(server.task):
                server.scope.shield = False

    def _release_servers(self) -> None:
        while self._shielded_servers:
            self._shielded_servers.pop().scope.shield = False

    # -- The steps of the node's drain -------------------------------------------------------------

    def cancel(self) -> None:
        """Cancel the block, except for its servers. The drain calls this as it starts."""
        blocks = [block for block in self._stopping_blocks() if not block._is_cancelled]
        for block in blocks:  # A block can contain the servers of the others, so these come first.
            block._shield_servers()

        for block in blocks:
            block._is_cancelled = True
            block.scope.cancel("the node is draining")
            block.request_drain()
            for calls in block._calls_without_drain():
                calls.start_drain()

    def awaited_calls(self) -> set[ActiveCalls]:
        """Return the calls of each node that stops with this block, or has a server in it."""
        nodes = [block._runtime for block in self._stopping_blocks()]
        nodes += (server.node for server in self._remaining_servers())
        return {node.processes.work for node in nodes}

    def refuse_calls_to_other_nodes(self) -> None:
        """Refuse new calls to the nodes that serve in the block, and have no drain to do so."""
        for calls in self._calls_without_drain():
            calls.refuse()

    async def stop_servers(self) -> None:
        """Cancel the servers too, and give the block a moment to end.

        On asyncio, a cancellation needs several passes of the event loop to reach all tasks. Their
        calls must not fail before then, because the connections were closed.
        """
        self._release_servers()
        await let_cancellations_spread()
        with trio.move_on_after(DRAIN_CANCEL_DELAY):
            await self._block_ended.wait()

    async def wait_for_end(self, grace_scope: trio.CancelScope) -> None:
        """Wait until the statement is about to end, or its cleanup outlasts the grace period."""
        with grace_scope:
            await self._block_ended.wait()
            for block in self._outer_blocks if self._got_signal else ():
                await block._block_ended.wait()
                await block._drained.wait()
        await trio.sleep_until(self._repeats_end_at)
