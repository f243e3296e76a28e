"""Decides when the calls for the keys of one shard run.

A ticket passes two gates. It waits in the shard until this node serves the shard, and then in its
key's queue until the key is open, and the calls ahead of it have ended.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from enum import Enum, auto
from typing import Any, Protocol

import trio

from barnacle_trio._execution.failure import Failure
from barnacle_trio.etf import Atom
from .block import Block
from .blocks import BlockTable
from .key_queue import KeyQueue
from .protocol import KEY_CLOSED, KEY_MOVED
from .tickets import Pin, Ticket

# Seconds in which the streams of a key that a call has closed may deliver that call's last news.
STREAM_GRACE = 1.0
# Seconds for its other calls. One may be waiting for a later call, which is not admitted.
CALL_GRACE = 10.0


class Stage(Enum):
    ABSENT = auto()  # This node does not hold the lock.
    SERVING = auto()
    FINISHING = auto()  # The running calls finish. Only nested work is admitted.
    CLOSING = auto()  # The keys close, or were cancelled. Nothing is admitted.


class Lock(Protocol):
    is_used: bool  # Whether any code has run under it.


class Owner(Protocol):
    """The part of `ShardOwner` that admission uses."""

    concurrency: int
    call_table: BlockTable | None
    pins: dict[Pin, None]
    served: set[int]

    def redirect(self, ticket: Ticket) -> bool: ...


class Admission:
    """The tickets of one shard on this node. ``wake`` is called when a hand-over may continue.

    Attributes:
      changed_at: when the acquisition or the hand-over of the shard began.
      lock: valid while the shard is held.
      running: the admitted tickets.
      last_calls: when these have ended, the stage becomes `Stage.FINISHING`.
      admits_all_nested: see `may_wait_for`.
    """

    def __init__(self, index: int, owner: Owner, wake: Callable[[], None]) -> None:
        self.stage = Stage.ABSENT
        self.changed_at = 0.0
        self.lock: Lock
        self.running: dict[Ticket, None] = {}
        self.last_calls: set[Ticket] = set()
        self.admits_all_nested = False

        self._index = index
        self._owner = owner
        self._wake = wake
        self._waiting: OrderedDict[Ticket, None] = OrderedDict()
        # A key that is in use is in one of these two. Most have one running call, and no queue.
        self._lone_calls: dict[Any, Ticket] = {}
        self._queues: dict[Any, KeyQueue] = {}

    # -- Queries -----------------------------------------------------------------------------------

    @property
    def pins(self) -> list[Pin]:
        return [pin for pin in self._owner.pins if self._index in pin.shards]

    @property
    def awaited(self) -> list[Ticket]:
        """The running tickets for which a hand-over waits. It does not let a stream finish."""
        return [ticket for ticket in self.running if not ticket.is_stream or ticket.is_cancelled]

    def is_in_use(self, key: Any) -> bool:
        return key in self._lone_calls or key in self._queues

    def running_tickets(self, key: Any) -> Iterable[Ticket]:
        if key in self._lone_calls:
            return (self._lone_calls[key],)
        return self._queues[key].running if key in self._queues else ()

    def may_wait_for(self, depth: int) -> bool:
        """Return whether a hand-over lets in nested work, because it may be waiting for its caller.

        ``depth`` is the number of calls by key and pins that wait for that work.
        """
        if self.stage is not Stage.FINISHING or not depth:
            return False

        depths = [len(ticket.callers) for ticket in self.awaited]
        depths += (pin.depth for pin in self.pins)
        # A steady load of nested calls must not keep the shard busy. If each shard admits the calls
        # that are deeper than one of its own, shards cannot wait for each other in a circle. They
        # still can through a busy key, so a hand-over that takes long admits all.
        return bool(depths) and (self.admits_all_nested or min(depths) < depth)

    # -- The first gate: the shard -----------------------------------------------------------------

    def admit(self, ticket: Ticket) -> None:
        if self.stage is not Stage.SERVING and not self._admits_nested(ticket):
            if self.stage is not Stage.ABSENT or not self._owner.redirect(ticket):
                self._waiting[ticket] = None
            return

        key, table = ticket.key, self._owner.call_table
        is_open = table is None or table.mark_busy(key, ticket.callers)
        if is_open and key not in self._lone_calls and key not in self._queues:
            self._lone_calls[key] = ticket
            self._start(ticket)
            return

        queue = self._queues.get(key)
        if queue is None:
            running = self._lone_calls.pop(key, None)
            queue = self._queues[key] = KeyQueue(self._owner.concurrency, running)
        queue.add(ticket)
        self._advance(key, queue)

    def _admits_nested(self, ticket: Ticket) -> bool:
        if self.stage is not Stage.FINISHING or not ticket.callers:
            return False
        return bool(self.pins) or self.may_wait_for(len(ticket.callers))

    def _start(self, ticket: Ticket) -> None:
        self.lock.is_used = True
        self.running[ticket] = None
        ticket.on_admit()

    def release(self, ticket: Ticket) -> None:
        key = ticket.key
        ticket.holder.is_over = True
        if ticket in self.running:
            del self.running[ticket]
            if ticket.holder.closes_key:
                self._retire(ticket)
        if self.last_calls and ticket in self.last_calls:
            self.last_calls.remove(ticket)
            # This cannot be left to the shard's task, since the key's next call is about to start.
            if not self.last_calls:
                self.begin(Stage.FINISHING)
        if self.stage is not Stage.SERVING:
            self._waiting.pop(ticket, None)
            self._wake()

        if self._lone_calls.get(key) is ticket:
            del self._lone_calls[key]
            self._on_unused(key)
        elif (queue := self._queues.get(key)) is not None:
            queue.remove(ticket)
            self._advance(key, queue)

    def readmit(self, ticket: Ticket) -> None:
        """Decide again about a ticket, if it waits for the shard."""
        if ticket in self._waiting:
            del self._waiting[ticket]
            self.admit(ticket)

    def readmit_waiting(self) -> None:
        for ticket in tuple(self._waiting):  # The callback of one may withdraw another.
            self.readmit(ticket)

    def begin(self, stage: Stage) -> None:
        """Enter a stage. The tickets that wait for keys go back to the shard."""
        if stage is Stage.ABSENT or self.stage in (Stage.ABSENT, Stage.SERVING):
            self.changed_at = trio.current_time()
        self.stage = stage
        self.last_calls.clear()
        self.admits_all_nested = False
        if stage is Stage.SERVING:
            self._owner.served.add(self._index)
        else:
            self._owner.served.discard(self._index)

        if self._queues:
            older = [ticket for queue in self._queues.values() for ticket in queue.take_waiting()]
            self._waiting = OrderedDict.fromkeys([*older, *self._waiting])
            self.advance_all()

    # -- The second gate: the key ------------------------------------------------------------------

    def advance_all(self) -> None:
        for key in tuple(self._queues):
            self.advance_key(key)

    def advance_key(self, key: Any, entry_failure: Failure | None = None) -> None:
        """Continue after a key's block has opened or ended."""
        if entry_failure is not None and key in self._queues:
            _fail_waiting(self._queues[key], entry_failure)
        if (queue := self._queues.get(key)) is not None:
            self._advance(key, queue)

    def _advance(self, key: Any, queue: KeyQueue) -> None:
        """Admit the tickets of a key that may run now, and open the key if they need that."""
        if queue.is_advancing:
            return

        queue.is_advancing = True
        while queue.has_waiting and self._prepare(key, queue):
            if (ticket := queue.start_next()) is None:
                break
            self._start(ticket)
        queue.is_advancing = False

        if not queue.running and not queue.has_waiting:
            del self._queues[key]
            self._on_unused(key)

    def _prepare(self, key: Any, queue: KeyQueue) -> bool:
        """Return whether a key's waiting tickets can run. If not, take the next step to that."""
        table = self._owner.call_table
        if table is None:
            return True
        if (block := table.blocks.get(key)) is not None:
            if block.is_retired and not queue.running:
                self._close_retired(table, block)
            return block.is_open and not block.is_retired

        # A call that still runs may have the state of the previous block.
        while queue.has_waiting and not queue.running:
            if (failure := table.open_for_call(self._index, key)) is None:
                break
            _fail_waiting(queue, failure)
        return False

    def _on_unused(self, key: Any) -> None:
        table = self._owner.call_table
        if table is None or (block := table.blocks.get(key)) is None:
            return
        if self.stage is Stage.CLOSING:
            block.close()
        elif block.is_retired:
            self._close_retired(table, block)
        else:
            table.mark_idle(block)

    def _retire(self, ticket: Ticket) -> None:
        """Let a key close as soon as it is unused. Its waiting calls then open it again."""
        table = self._owner.call_table
        block = None if table is None else table.blocks.get(ticket.key)
        if block is not None and block.is_open and not block.is_retired:
            block.is_retired = True
            if any(other is not ticket for other in self.running_tickets(ticket.key)):
                block.shard.start_task(self._clear, block, name="clear a key that closes")

    def _close_retired(self, table: BlockTable, block: Block) -> None:
        if block.is_open:
            for pin in self.pins:
                pin.closed[block.key] = table.entries.by_key[block.key]
            block.close_in_time()

    async def _clear(self, block: Block) -> None:
        """Cancel the streams of a retired key, and later its calls."""
        await trio.sleep(STREAM_GRACE)
        if block.is_open:
            self.cancel([t for t in self.running_tickets(block.key) if t.is_stream], KEY_CLOSED)
        await trio.sleep(CALL_GRACE - STREAM_GRACE)
        if block.is_open:
            self.cancel(self.running_tickets(block.key), KEY_CLOSED)

    # -- Cancellation ------------------------------------------------------------------------------

    def cancel(self, tickets: Iterable[Ticket], reason: Atom) -> None:
        for ticket in tuple(tickets):
            if ticket in self.running and not ticket.is_cancelled:
                ticket.is_cancelled = True
                ticket.on_cancel(reason)

    def break_pins(self, reason: Atom) -> None:
        for pin in self.pins:
            pin.mark_broken(reason)

    def shut(self) -> None:
        """Admit nothing any more, and cancel all running tickets and pins."""
        self.begin(Stage.CLOSING)
        self.cancel(self.running, KEY_MOVED)
        self.break_pins(KEY_MOVED)


def _fail_waiting(queue: KeyQueue, failure: Failure) -> None:
    for ticket in queue.take_waiting():
        ticket.on_failure(failure)
