"""`Block`, one run of the user's code for a key, and what it needs from its shard."""

from collections.abc import Callable
from threading import get_ident
from typing import Any, Protocol

import trio

from barnacle_trio._execution.failure import Failure
from .holders import Holder

# Seconds for the exit of a key that closes outside a hand-over. Later calls wait for it.
EXIT_TIMEOUT = 60.0
KEYS_PER_STEP = 100  # So many keys are handled between two checkpoints.


class Home(Protocol):
    """The part of `Shard` that the blocks of its keys use."""

    index: int
    blocks: dict[Block, None]

    @property
    def is_held(self) -> bool: ...
    @property
    def is_serving(self) -> bool: ...
    @property
    def is_pinned(self) -> bool: ...
    def is_in_use(self, key: Any) -> bool: ...
    def start_task(self, function: Callable[..., Any], *args: Any, name: str) -> None: ...
    async def outlast_shard(self) -> None: ...
    def block_opened(self, block: Block) -> None: ...
    def block_broke(self, block: Block) -> None: ...
    def block_ended(self, block: Block, entry_failure: Failure | None) -> None: ...
    def report_if_cancelled(self) -> None: ...


class Table(Protocol):
    """The part of `BlockTable` that a block uses."""

    serves_calls: bool

    def block_opened(self, block: Block, state: Any) -> None: ...
    def block_hidden(self, block: Block) -> None: ...


class Block(Holder):
    """One run of a key's block or task, from before its entry until its code has ended.

    Attributes:
      is_open: whether calls may use its state.
      is_retired: whether it takes no further calls, and closes when the running ones have ended.
      is_closing: whether it was asked to end, in any way.
      is_exiting: whether it was asked to run the code after its ``yield``.
    """

    is_block = True

    __slots__ = (
        "_entry_thread",
        "_request_exit",
        "is_closing",
        "is_exiting",
        "is_open",
        "is_retired",
        "scope",
        "shard",
        "table",
    )

    def __init__(self, table: Table, shard: Home, key: Any, token: bytes) -> None:
        super().__init__(token, key=key)
        self.table = table
        self.shard = shard
        self.scope = trio.CancelScope()
        self.is_open = self.is_retired = self.is_closing = self.is_exiting = False
        self._request_exit: Callable[[], object] | None = None
        self._entry_thread = 0

    @property
    def was_entered(self) -> bool:
        return self._request_exit is not None

    def enter(self) -> None:
        super().enter()
        self._entry_thread = get_ident()

    def _waits_across_threads(self, current_task: object) -> bool:
        if self._task is not None:
            return False  # The thread may belong to any of its tasks.
        # A plain exit probably joins the threads that its entry has started.
        return self.was_entered or current_task is not None or get_ident() == self._entry_thread

    def _waits_for(self, own: object, other: object) -> bool:
        return False  # The tasks of its nursery run beside its `yield`.

    @trio.lowlevel.enable_ki_protection
    def opened(self, state: Any, request_exit: Callable[[], object]) -> None:
        if self.scope.cancel_called and not self.is_closing:  # Its entry has timed out.
            return

        self._request_exit = request_exit
        if self.is_closing:  # The entry has ended before its cancellation could reach it.
            request_exit()
            return

        self.is_open = True
        self.table.block_opened(self, state)

    @trio.lowlevel.enable_ki_protection
    def ending(self) -> None:
        if self.is_open:
            self._hide()
            self.shard.block_broke(self)

    def close(self) -> None:
        """Let the block exit, or cancel its entry."""
        if self._request_exit is None:
            self.cancel("the key was closed while it was opening")
        elif not self.is_closing:
            self.is_closing = self.is_exiting = True
            self._hide()
            self._request_exit()

    def close_in_time(self) -> None:
        """Like `close`, where no hand-over limits the exit."""
        if self.table.serves_calls and not self.is_closing:
            self.scope.deadline = trio.current_time() + EXIT_TIMEOUT
        self.close()

    def cancel(self, reason: str) -> None:
        self.is_closing = True
        self._hide()
        self.scope.cancel(reason)

    def _hide(self) -> None:
        if self.is_open:
            self.is_open = False
            self.table.block_hidden(self)
