"""The claims that keep a shard on its node while user code runs: tickets and pins."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from barnacle_trio._base.names import NodeName
    from barnacle_trio._execution.failure import Failure
    from barnacle_trio._execution.running import RunningCall
    from barnacle_trio.etf import Atom
    from .holders import Holder

# The `ShardOwner`s, by name, of the node that runs the current call.
current_owners: ContextVar[Mapping[str, object] | None] = ContextVar("shard owners", default=None)
# The pin under which the current call runs.
current_pin: ContextVar[Pin | None] = ContextVar("pin", default=None)


class Ticket(ABC):
    """One call's or stream's request to run for a key. A server subclasses it.

    `ShardOwner.admit` leads to exactly one call of `on_admit`, `on_redirect` or `on_failure`,
    unless the ticket is withdrawn first. The callbacks run in the event loop, in any task and
    context, and must not raise.

    Args:
      holder: stands for the call while it runs, and has its key; see `holders.py`.
      callers: the token of each holder that has led to this call.
      is_stream: whether to hold up neither the key's calls nor a hand-over.
    """

    __slots__ = ("callers", "holder", "is_cancelled", "is_stream", "key", "shard")

    def __init__(
        self, holder: Holder, callers: Sequence[bytes] = (), is_stream: bool = False
    ) -> None:
        self.holder = holder
        self.key: Any = holder.key
        self.callers = callers
        self.is_stream = is_stream
        # The owner sets these two.
        self.shard = 0
        self.is_cancelled = False

    @property
    @abstractmethod
    def label(self) -> str:
        """The name of the call's function."""

    @property
    def delay(self) -> str | None:
        """What an admitted call waits for outside its function. It completes "it waits for"."""
        return None

    @abstractmethod
    def running_call(self) -> RunningCall | None:
        """Return the run of an admitted call, unless that still waits for a slot."""

    @abstractmethod
    def on_admit(self) -> None:
        """Start the call, and pass this ticket to `ShardOwner.release` when its code has ended."""

    @abstractmethod
    def on_redirect(self, node: NodeName | None) -> None:
        """Send the call to the node with this name. None means that no worker is in service."""

    @abstractmethod
    def on_failure(self, failure: Failure) -> None:
        """Fail the call without running it. The failure is logged, and other calls share it."""

    @abstractmethod
    def on_cancel(self, reason: Atom) -> None:
        """Cancel the admitted call, and tell its caller why. The shard waits for its release."""


class Pin:
    """Keeps some shards on this node, and their keys open, like a running call in each of them.

    Attributes:
      owner: the `ShardOwner` of the shards.
      shards: their numbers.
      depth: the number of calls by key and pins that wait for this one.
      is_intact: false once a shard or an open key was lost. Any thread may read it.
      closed: the shard and the state of each key that a call has closed meanwhile. Such a close
        cannot wait for the pin, whose own calls may be waiting for the key.
    """

    def __init__(
        self,
        owner: object,
        shards: frozenset[int],
        depth: int,
        on_release: Callable[[Pin], None],
        on_broken: Callable[[Atom], object],
    ) -> None:
        self.owner = owner
        self.shards = shards
        self.depth = depth
        self.is_intact = True
        self.closed: dict[Any, tuple[int, Any]] = {}
        self._on_release = on_release
        self._on_broken = on_broken

    def release(self) -> None:
        """Let the shards move again. Further calls do nothing."""
        self._on_release(self)

    @contextmanager
    def shown(self) -> Iterator[None]:
        """Make the mapping of open keys show only these shards in the block, in any thread."""
        token = current_pin.set(self)
        try:
            yield
        finally:
            current_pin.reset(token)

    def mark_broken(self, reason: Atom) -> None:
        if self.is_intact:
            self.is_intact = False
            self._on_broken(reason)
