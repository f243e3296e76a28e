"""What the barnacles of a node have discovered, for the node's decisions about locks."""

from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from barnacle_trio._base.errors import DiscoveryError
from barnacle_trio._base.names import NodeName
from barnacle_trio._core.strategy import Discovery, is_answer


class _Listing(NamedTuple):
    """The last result of one barnacle."""

    nodes: frozenset[NodeName] = frozenset()
    is_conclusive: bool = False  # whether a node that it omits no longer belongs to the cluster
    prune_after: float = 0.0
    is_paused: bool = False


class Listings:
    """The last discovery result of each running barnacle.

    Args:
      on_result: is called with the nodes of each complete or partial result, and with whether
        discovery had not answered before.
      on_change: is called when `is_unanswered` may have changed for another reason.
    """

    def __init__(
        self,
        on_result: Callable[[frozenset[NodeName], bool], None] = lambda _nodes, _is_first: None,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_result = on_result
        self._on_change = on_change
        self._listings: dict[Hashable, _Listing] = {}
        self._has_answered = False

    @property
    def is_unanswered(self) -> bool:
        """Whether the node has a barnacle, but discovery has never answered."""
        return bool(self._listings) and not self._has_answered

    @property
    def is_paused(self) -> bool:
        """Whether every barnacle is paused."""
        return all(listing.is_paused for listing in self._listings.values())

    @property
    def prune_after(self) -> float:
        return max((listing.prune_after for listing in self._listings.values()), default=0.0)

    def omits(self, name: NodeName) -> bool:
        """Return whether discovery works in every barnacle, and none lists a node."""
        listings = self._listings.values()
        return bool(listings) and all(
            listing.is_conclusive and name not in listing.nodes for listing in listings
        )

    def lists_exactly(self, names: set[NodeName]) -> bool:
        """Return whether discovery works in every barnacle, and each lists just these nodes."""
        listings = self._listings.values()
        return bool(listings) and all(
            listing.is_conclusive and listing.nodes == names for listing in listings
        )

    @contextmanager
    def include(self, barnacle: Hashable) -> Iterator[None]:
        self._listings[barnacle] = _Listing()
        self._on_change()
        try:
            yield
        finally:
            del self._listings[barnacle]
            self._on_change()

    def record_result(
        self, barnacle: Hashable, result: Discovery, *, prune_after: float, is_registry: bool
    ) -> None:
        """Record a result. Unless ``is_registry``, the source lists only nodes that it reaches."""
        if barnacle not in self._listings:
            return

        is_complete = result.kind == "complete"
        self._listings[barnacle] = _Listing(result.nodes, is_complete and is_registry, prune_after)
        is_first = not self._has_answered
        if is_answer(result):
            self._has_answered = True
        self._on_result(result.nodes, is_first)

    def record_pause(self, barnacle: Hashable, *, is_paused: bool) -> None:
        if barnacle in self._listings:
            self._listings[barnacle] = self._listings[barnacle]._replace(is_paused=is_paused)

    def record_failure(self, barnacle: Hashable, error: Exception) -> None:
        if barnacle not in self._listings:
            return

        self._listings[barnacle] = self._listings[barnacle]._replace(is_conclusive=False)
        if isinstance(error, DiscoveryError) and is_answer(Discovery(kind="failed", error=error)):
            self._has_answered = True
            self._on_change()
