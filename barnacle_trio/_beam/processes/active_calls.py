"""Counts the calls that this node is serving, so that a graceful shutdown can wait for them."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import trio

from barnacle_trio._base.phase import Phase


class ActiveCalls:
    """The number of incoming calls that are running or queued. ``len()`` returns it.

    Each server keeps its own count and registers a function that returns it.
    """

    def __init__(self, local: str, phase: Phase) -> None:
        self._local = local
        self._phase = phase
        self._counters: dict[Callable[[], int], bool] = {}  # With whether each counts calls.
        self._cordon_counters: dict[Callable[[], int], None] = {}
        self._progress: trio.Event | None = None  # Exists only once a task has to wait.
        self.refusing = False  # Whether new calls from peers are refused.
        self.drain_callbacks: dict[Callable[[], object], None] = {}  # Called by `start_drain`.

    def __len__(self) -> int:
        return sum(counter() for counter in self._counters)

    def count_calls(self) -> int:
        """Like ``len()``, but without other work for which a drain waits, such as shards."""
        return sum(counter() for counter, are_calls in self._counters.items() if are_calls)

    def add_counter(self, counter: Callable[[], int], *, are_calls: bool = True) -> None:
        """Include the result of ``counter`` in the number of active calls from now on."""
        self._counters[counter] = are_calls

    @contextmanager
    def counted(self, counter: Callable[[], int], *, are_calls: bool = True) -> Iterator[None]:
        """Include the result of ``counter`` in the number of active calls until the block exits."""
        self.add_counter(counter, are_calls=are_calls)
        try:
            yield
        finally:
            del self._counters[counter]
            self.progressed()

    @contextmanager
    def counted_for_cordon(self, counter: Callable[[], int]) -> Iterator[None]:
        """Like `counted`, for `count_for_cordon`."""
        self._cordon_counters[counter] = None
        try:
            yield
        finally:
            del self._cordon_counters[counter]
            self.progressed()

    def count_for_cordon(self) -> int:
        """Return the number of jobs and streams. Other calls keep arriving at a cordoned node."""
        return sum(counter() for counter in self._cordon_counters)

    def start_drain(self) -> None:
        """Tell the servers that the node is leaving, while they can still reach their callers."""
        self._phase.start_handing_over()
        for callback in tuple(self.drain_callbacks):
            callback()

    def progressed(self) -> None:
        """Report that a call may have finished, so that `wait_done` counts the calls again."""
        if self._progress is not None:
            self._progress.set()
            self._progress = None

    def refuses(self, caller: str) -> bool:
        """Return whether a new call from the node ``caller`` must be refused.

        Calls from this node itself are never refused.
        """
        return self.refusing and caller != self._local

    def refuse(self) -> None:
        """Refuse all further calls from peers."""
        self.refusing = True
        self.progressed()

    async def wait_done(self) -> None:
        """Wait until no call is active."""
        await trio.lowlevel.checkpoint()
        while len(self):
            await self.wait_for_progress()

    async def wait_for_progress(self) -> None:
        """Wait for the next call of `progressed`."""
        if self._progress is None:  # The drains of several nodes can share it.
            self._progress = trio.Event()
        await self._progress.wait()
