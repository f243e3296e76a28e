"""The message queue of a local process. `Mailbox` is its public interface."""

import logging
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import outcome
import trio

from barnacle_trio._base.callables import as_bool
from barnacle_trio._base.dataclasses import pickle_by_name
from barnacle_trio._base.errors import ProcessExit
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio.etf import Atom, Pid, Reference

logger = logging.getLogger("barnacle_trio.messages")

# The default limit on the number of messages in a mailbox.
MAX_MAILBOX = 100_000
# The limit on the total size of the large messages in a mailbox, measured on the wire.
MAX_MAILBOX_BYTES = 256 * 1024 * 1024
# Messages of at least this size count as large. The compiled code has the same constant.
LARGE_MESSAGE_BYTES = 4096

# A receiver that never has to wait yields to other tasks after each batch of messages. The batch
# size is the length of the queue, clamped to these bounds, so that the receiver can keep up.
MIN_RECEIVE_BATCH = 64
MAX_RECEIVE_BATCH = 10_000

NORMAL = Atom("normal")
KILL = Atom("kill")
KILLED = Atom("killed")

# Returned by `Inbox.take_nowait` if no message matches. It also marks a tombstone, which is a queue
# entry whose message was removed (see `TrackedMessage`).
NO_MESSAGE: Any = object()

type Match = Callable[[Any], bool]
type WakeCallback = Callable[[outcome.Outcome[Any]], object]


@pickle_by_name
@dataclass(frozen=True, slots=True)
class Down:
    """A monitored process ended, or cannot be reached.

    ``item`` is the destination that was passed to `Mailbox.monitor`. ``reason`` is ``noproc`` if
    the process did not exist, ``noconnection`` if the connection to its node was lost, and
    ``system_limit`` if this node already has 100,000 monitors on that node.
    """

    ref: Reference
    item: Any
    reason: Any


@pickle_by_name
@dataclass(frozen=True, slots=True)
class Exit:
    """A linked process ended. This is delivered only if ``trap_exits`` is set."""

    pid: Pid
    reason: Any


class NodeLeft(trio.ClosedResourceError):
    """Raised by a receive if the node was closed and no queued message matches."""


class TrackedMessage:
    """A queue entry that needs bookkeeping: a large message, or a `Down`.

    ``size`` is the size of a large message on the wire, in bytes. When a `Down` is removed,
    ``message`` becomes `NO_MESSAGE`, and the entry stays in the queue as a tombstone.
    """

    __slots__ = ("message", "size")

    def __init__(self, message: Any, size: int) -> None:
        self.message = message
        self.size = size


def _is_tombstone(entry: Any) -> bool:
    return type(entry) is TrackedMessage and entry.message is NO_MESSAGE


class BlockedReceiver:
    """A receiver that found no matching message in the queue, and waits for a new one."""

    __slots__ = ("match", "wake")

    def __init__(self, wake: WakeCallback, match: Match | None) -> None:
        self.wake = wake
        self.match = match


class Inbox:
    """The messages and the state of a local process.

    Most attributes have class-level defaults to save memory: they rarely change, and there may be
    very many processes.
    """

    spare_bytes = 0  # Added to `MAX_MAILBOX_BYTES`, for a process that expects huge messages.
    ended = False  # Whether the process has ended. Nothing can be received after that.
    left = False  # Whether the node was closed. Queued messages can still be received.
    exit_reason: Any = None  # Set only if another process ended this one.
    rejected = 0  # The number of messages that were too large or found the mailbox full.
    # Whether the sender's node learns of such a message. The library's own protocols have other
    # ways to notice a loss.
    reports_drops = False
    receives_oversized = False  # Whether an `OversizedPayload` replaces too large a message.
    put_back_count = 0  # The number of messages that `put_back` has inserted.

    # Called when another process ends this one, which may happen while no task is receiving.
    on_exit: Callable[[], object] | None = None
    # Called when a watcher removes its monitor on this process, or the watcher's node is lost.
    on_demonitor: Callable[[Reference], object] | None = None
    # Called with each message that is rejected because the mailbox is full.
    on_reject: Callable[[Inbox, Any], object] | None = None

    _large_bytes = 0  # The total size of the large messages in the queue.
    _tracked = 0  # The number of `TrackedMessage` entries in the queue, including tombstones.
    _tombstones = 0  # The first entry of the queue is never a tombstone.
    _queued_downs: dict[Reference, TrackedMessage] | None = None
    _batch_remaining = 0  # How many more messages `receive` returns before it yields.
    _make_ended_error: Callable[[], Exception] | None = None
    _log: RateLimitedLogger | None = None

    def __init__(
        self, pid: Pid, *, name: str | None = None, trap_exits: bool = False, max_length: int
    ) -> None:
        self.pid = pid
        self.name = name
        self.trap_exits = trap_exits
        self._max_length = max_length
        # Small messages are stored directly: most are small, and a wrapper would cost memory.
        self._messages: deque[Any] = deque()
        self._waiters: dict[BlockedReceiver, None] = {}

    def __repr__(self) -> str:
        named = f" named {self.name!r}" if self.name else ""
        return f"<Mailbox{named}, {len(self)} messages queued>"

    def __len__(self) -> int:
        return len(self._messages) - self._tombstones

    # -- receiving --------------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def receive(self, match: Match | None = None) -> Any:
        """Implement `Mailbox.receive`."""
        # Check for cancellation on every call, but yield to other tasks only once per batch.
        self._batch_remaining -= 1
        if self._batch_remaining > 0:
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            await trio.lowlevel.checkpoint()
            batch_size = max(len(self._messages), MIN_RECEIVE_BATCH)
            self._batch_remaining = min(batch_size, MAX_RECEIVE_BATCH)

        message = self.take_nowait(match)
        if message is not NO_MESSAGE:
            return message

        wake = partial(trio.lowlevel.reschedule, trio.lowlevel.current_task())
        waiter = self.add_waiter(wake, match)

        def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
            self.remove_waiter(waiter)
            return trio.lowlevel.Abort.SUCCEEDED

        return await trio.lowlevel.wait_task_rescheduled(abort)

    def take_nowait(self, match: Match | None = None) -> Any:
        """Remove and return the oldest matching message, or return `NO_MESSAGE`."""
        if self._make_ended_error is not None:
            raise self._make_ended_error()

        messages = self._messages
        if match is None:
            if messages:
                entry = messages.popleft()
                return self._release(entry) if self._tracked else entry
        else:
            candidates = self._enumerate() if self._tracked else enumerate(messages)
            for index, message in candidates:
                # Most messages do not match, and skip the call of `as_bool`.
                if (result := match(message)) and as_bool(result):
                    entry = messages[index]
                    del messages[index]
                    return self._release(entry)

        if self.left:
            raise _node_left_error()
        return NO_MESSAGE

    def add_waiter(self, wake: WakeCallback, match: Match | None) -> BlockedReceiver:
        """Call ``wake`` once, with the next matching message or the error that ends the wait."""
        waiter = BlockedReceiver(wake, match)
        self._waiters[waiter] = None
        return waiter

    def remove_waiter(self, waiter: BlockedReceiver) -> None:
        self._waiters.pop(waiter, None)

    def put_back(self, message: Any, position: int) -> None:
        """Requeue a message whose receiver was cancelled before it could take it.

        ``position`` is ``len(inbox) - inbox.put_back_count`` at the time when the message arrived.
        Messages that were put back since then are older, so this one is inserted after them.
        """
        if self.ended or self._offer_to_waiters(message):
            return

        if self._tombstones:
            self._compact()
        entry = self._track_down(message) if type(message) is Down else message
        self._messages.insert(position + self.put_back_count, entry)
        self.put_back_count += 1

    # -- delivering -------------------------------------------------------------------------------

    def deliver(self, message: Any, size: int = 0, /) -> None:
        """Pass a message of ``size`` bytes to a waiting receiver, queue it, or reject it."""
        if self.ended:
            return
        if self._waiters and self._offer_to_waiters(message):
            return

        # The first comparison is cheaper, but also counts the tombstones.
        if len(self._messages) < self._max_length or len(self) < self._max_length:
            if size < LARGE_MESSAGE_BYTES:
                self._messages.append(message)
                return
            if self._large_bytes + size <= MAX_MAILBOX_BYTES + self.spare_bytes:
                self._large_bytes += size
                self._tracked += 1
                self._messages.append(TrackedMessage(message, size))
                return

        self.rejected += 1
        if self._log is None:
            self._log = RateLimitedLogger(logger)
        self._log.warning("%r is full: a message was rejected", self)
        if self.on_reject is not None:
            self.on_reject(self, message)

    def deliver_small(self, messages: list[Any]) -> None:
        """Like `deliver`, for a batch of small messages. The compiled code calls this."""
        if not self._waiters and len(self._messages) + len(messages) <= self._max_length:
            if not self.ended:
                self._messages += messages
            return

        for message in messages:
            self.deliver(message)

    def deliver_event(self, event: object) -> None:
        """Deliver a `Down` or a similar event even to a full mailbox: it is sent only once."""
        if self.ended:
            return
        if self._waiters and self._offer_to_waiters(event):
            return
        self._messages.append(self._track_down(event) if type(event) is Down else event)

    def forget_down(self, ref: Reference) -> None:
        """Remove the `Down` of a monitor from the queue, if it is there. Amortized O(1)."""
        entry = self._queued_downs.pop(ref, None) if self._queued_downs else None
        if entry is not None:
            entry.message = NO_MESSAGE
            self._tombstones += 1
            self._prune()

    # -- ending -----------------------------------------------------------------------------------

    def exit(self, reason: Any) -> None:
        """End the process because of an exit signal. Receivers get a `ProcessExit`."""
        if not self.ended:
            self.exit_reason = reason
            self._end(lambda: ProcessExit(reason))
            if self.on_exit is not None:
                self.on_exit()

    def leave(self) -> None:
        """Mark the node as closed. From now on, a receiver gets `NodeLeft` instead of waiting."""
        self.left = True
        for waiter in tuple(self._waiters):
            self._wake(waiter, outcome.Error(_node_left_error()))

    def close(self) -> None:
        """End the process. Receivers get a `trio.ClosedResourceError`."""
        self._end(lambda: trio.ClosedResourceError("the mailbox was closed"))

    def _end(self, make_error: Callable[[], Exception]) -> None:
        if self.ended:
            return
        self.ended = True
        self._make_ended_error = make_error

        self._messages.clear()
        self._large_bytes = 0
        self._tracked = 0
        self._tombstones = 0
        self._queued_downs = None

        for waiter in tuple(self._waiters):
            self._wake(waiter, outcome.Error(make_error()))

    # -- bookkeeping ------------------------------------------------------------------------------

    def _release(self, entry: Any) -> Any:
        """Update the counters for an entry that has left the queue, and return its message."""
        if self._tombstones:
            self._prune()
        if type(entry) is not TrackedMessage:
            return entry

        self._tracked -= 1
        self._large_bytes -= entry.size
        if self._queued_downs and type(entry.message) is Down:
            self._queued_downs.pop(entry.message.ref, None)
        return entry.message

    def _track_down(self, down: Down) -> TrackedMessage:
        """Wrap a `Down` in a queue entry, and index it so that `forget_down` need not search."""
        if self._queued_downs is None:
            self._queued_downs = {}
        entry = TrackedMessage(down, 0)
        self._queued_downs[down.ref] = entry
        self._tracked += 1
        return entry

    def _enumerate(self) -> Iterator[tuple[int, Any]]:
        """Yield the queued messages with their indexes, skipping tombstones."""
        for index, entry in enumerate(self._messages):
            message = entry.message if type(entry) is TrackedMessage else entry
            if message is not NO_MESSAGE:
                yield index, message

    def _prune(self) -> None:
        """Drop the tombstones (entries of removed messages) at the head of the queue.

        If more than half of the remaining entries are tombstones, drop those as well.
        """
        while self._tombstones and _is_tombstone(self._messages[0]):
            self._messages.popleft()
            self._tombstones -= 1
            self._tracked -= 1

        if 2 * self._tombstones > len(self._messages):
            self._compact()

    def _compact(self) -> None:
        self._messages = deque(entry for entry in self._messages if not _is_tombstone(entry))
        self._tracked -= self._tombstones
        self._tombstones = 0

    def _offer_to_waiters(self, message: Any) -> bool:
        """Pass a message to the first waiter that accepts it. Returns False if none does."""
        for waiter in tuple(self._waiters):
            try:
                accepted = waiter.match is None or as_bool(waiter.match(message))
            except Exception as error:
                self._wake(waiter, outcome.Error(error))
                continue  # Another receiver may take the message, or it is queued.
            if accepted:
                self._wake(waiter, outcome.Value(message))
                return True
        return False

    def _wake(self, waiter: BlockedReceiver, result: outcome.Outcome[Any]) -> None:
        waiter.wake(result)
        del self._waiters[waiter]


def _node_left_error() -> Exception:
    return NodeLeft("the mailbox's node was closed")
