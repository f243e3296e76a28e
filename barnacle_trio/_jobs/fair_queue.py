"""A queue that consists of sub-queues, called lanes, which are served round-robin."""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable, Iterator
from itertools import islice
from operator import attrgetter
from typing import Any, Generic, Protocol, TypeVar


class _HasDeadline(Hashable, Protocol):
    @property
    def lane(self) -> Any: ...
    @property
    def deadline(self) -> float: ...


_Lane = TypeVar("_Lane", bound=Hashable)
_Item = TypeVar("_Item", bound=Hashable)
_Timed = TypeVar("_Timed", bound=_HasDeadline)


class FairQueue(Generic[_Lane, _Item]):
    """A set of FIFO queues, called lanes. Adding and removing an item take constant time."""

    def __init__(self) -> None:
        self.length = 0
        self._lanes: OrderedDict[_Lane, OrderedDict[_Item, None]] = OrderedDict()
        # They have left their lanes, so that `choose` does not have to skip them every time.
        self._passed_over: dict[_Item, None] = {}
        # A lane with such items keeps its position, since it has not had its turn.
        self._passed_over_by_lane: Counter[_Lane] = Counter()

    def __iter__(self) -> Iterator[_Item]:
        yield from self._passed_over
        for items in self._lanes.values():
            yield from items

    @property
    def passed_over(self) -> int:
        """The number of waiting items that `choose` has passed over."""
        return len(self._passed_over)

    def add(self, lane: _Lane, item: _Item, *, first: bool = False) -> None:
        """Append an item to a lane (sub-queue), or prepend it if ``first`` is true.

        An item that is already in the lane keeps its position. One that was passed over returns.
        """
        items = self._lanes.get(lane)
        if items is None:
            items = OrderedDict()
            self._lanes[lane] = items
        elif item in items:
            return

        items[item] = None
        if first:
            items.move_to_end(item, last=False)
        if item in self._passed_over:
            self._forget_passed_over(lane, item)
        else:
            self.length += 1

    def discard(self, lane: _Lane, item: _Item) -> bool:
        """Remove an item, and return whether it was queued."""
        items = self._lanes.get(lane)
        if items is None:
            return False

        if item in items:
            del items[item]
        elif item in self._passed_over:
            self._forget_passed_over(lane, item)
        else:
            return False

        self.length -= 1
        if not items and lane not in self._passed_over_by_lane:
            del self._lanes[lane]
        return True

    def _forget_passed_over(self, lane: _Lane, item: _Item) -> None:
        del self._passed_over[item]
        self._passed_over_by_lane[lane] -= 1
        if not self._passed_over_by_lane[lane]:
            del self._passed_over_by_lane[lane]

    def rotate(self, lane: _Lane) -> None:
        """Move a lane (sub-queue) that was just served to the back of the round-robin order."""
        if lane in self._lanes:
            self._lanes.move_to_end(lane)

    def heads(self) -> Iterator[_Item]:
        """Yield the first item of each lane (sub-queue), and the first that was passed over."""
        for items in (self._passed_over, *self._lanes.values()):
            yield from islice(items, 1)

    def peek(
        self,
        is_eligible: Callable[[_Lane], bool] | None = None,
        accepts: Callable[[_Item], bool] | None = None,
    ) -> _Item | None:
        """Return the first item that passes ``accepts``, in a lane that passes ``is_eligible``."""
        for lane, items in self._lanes.items():
            if is_eligible is None or is_eligible(lane):
                for item in items:
                    if accepts is None or accepts(item):
                        return item
        return None

    def choose(
        self: FairQueue[_Lane, _Timed],
        cutoff: float,
        is_eligible: Callable[[_Lane], bool] | None = None,
        accepts: Callable[[_Timed], bool] | None = None,
    ) -> _Timed | None:
        """Like `peek`, but pass over the items whose deadline is before ``cutoff``.

        Under overload, the first item of a FIFO queue is always about to expire, so every slot
        would go to a call that times out. If there are only such items, return the one with the
        most time left.
        """
        while (item := self.peek(is_eligible, accepts)) is not None:
            if item.deadline >= cutoff:
                return item
            del self._lanes[item.lane][item]
            self._passed_over[item] = None
            self._passed_over_by_lane[item.lane] += 1

        candidates = filter(accepts, self._passed_over)
        eligible = (item for item in candidates if is_eligible is None or is_eligible(item.lane))
        return max(eligible, key=attrgetter("deadline"), default=None)
