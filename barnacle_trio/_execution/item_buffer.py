"""The buffer between a user's generator and the task that sends its items."""

from collections import deque
from collections.abc import Callable
from typing import Any

import trio

MAX_BUFFER_BYTES = 32 * 1024  # A generator pauses while its unread items are larger than this.
ITEM_OVERHEAD_BYTES = 32  # Added to the size of each item, so that about 1000 small ones fit.


class ItemBuffer:
    """A queue of encoded items that is bounded in bytes.

    It has one producer, which may be a thread. Consumers are Trio tasks.

    Args:
      encode: converts an item to bytes. Executors call it as soon as the generator has yielded,
        because the generator may change the item later. It must be picklable.
    """

    def __init__(self, encode: Callable[[Any], bytes]) -> None:
        self.encode = encode
        self.is_closed = False
        # A producer that pauses sets this. It is called when items were taken, or on `close`.
        self.wake_producer: Callable[[], object] = lambda: None

        self._items: deque[bytes] = deque()
        # Each side writes only one of the two counters, so they need no lock.
        self._bytes_put = 0
        self._bytes_taken = 0
        self._is_finished = False
        self._consumers = trio.lowlevel.ParkingLot()
        self._consumer_needs_wakeup = False
        self._token = trio.lowlevel.current_trio_token()

    @property
    def is_full(self) -> bool:
        """Whether the buffer has exceeded its size limit, so that the producer must wait."""
        return self._bytes_put - self._bytes_taken > MAX_BUFFER_BYTES

    def put(self, data: bytes, *, from_thread: bool = False) -> bool:
        """Add an encoded item, and return whether the buffer is full now."""
        self._bytes_put += len(data) + ITEM_OVERHEAD_BYTES
        self._items.append(data)

        if self._consumer_needs_wakeup:
            self._consumer_needs_wakeup = False
            if from_thread:
                self._token.run_sync_soon(self._consumers.unpark_all)
            else:
                self._consumers.unpark_all()

        return self._bytes_put - self._bytes_taken > MAX_BUFFER_BYTES

    @trio.lowlevel.enable_ki_protection
    async def wait_for_space(self) -> None:
        """Let other tasks run, and wait while the buffer is full. This is for Trio producers."""
        await trio.lowlevel.checkpoint()
        while self.is_full and not self.is_closed:
            has_changed = trio.Event()
            self.wake_producer = has_changed.set
            await has_changed.wait()

    def finish(self) -> None:
        """Record that no more items will be added."""
        self._is_finished = True
        self._consumers.unpark_all()

    @trio.lowlevel.enable_ki_protection
    def close(self) -> None:
        """Record that no more items are wanted. The producer should also be cancelled."""
        self.is_closed = True
        self.wake_producer()

    @trio.lowlevel.enable_ki_protection  # Ctrl-C must not leave a thread's lock held.
    async def take(self) -> tuple[list[bytes], int]:
        """Wait for items, and return a batch of them with its size in bytes.

        The batch is empty once the producer has finished and all items have been taken.
        """
        while True:
            # The flag is set before the check, because a thread can add an item at any moment.
            self._consumer_needs_wakeup = True
            if self._items or self._is_finished:
                break
            await self._consumers.park()

        items: list[bytes] = []
        size = 0
        while self._items:
            if items and size + len(self._items[0]) > MAX_BUFFER_BYTES:
                break  # A large item travels on its own.
            items.append(self._items.popleft())
            size += len(items[-1]) + ITEM_OVERHEAD_BYTES

        self._bytes_taken += size
        self.wake_producer()
        return items, size


class LatestItemBuffer(ItemBuffer):
    """A buffer in which each item replaces the last. Its producer must be a Trio task."""

    def put(self, data: bytes, *, from_thread: bool = False) -> bool:
        self._items.clear()
        self._bytes_put = self._bytes_taken
        super().put(data)
        return False

    @property
    def is_full(self) -> bool:
        return False


def check_yields_items(result: object) -> None:
    """Raise `TypeError` if a stream function returned a string or bytes.

    Iterating over such a result would send it one character or byte at a time.
    """
    if isinstance(result, (str, bytes, bytearray)):
        raise TypeError(
            "a stream function must yield its items or return an iterable of them, but it "
            f"returned a {type(result).__name__} object: use `yield` instead of `return`"
        )
