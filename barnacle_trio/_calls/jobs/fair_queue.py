"""The order in which jobs wait, at submitters and at workers."""

import math
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from itertools import islice


class FairQueue[Lane: Hashable, Item: Hashable]:
    """A set of FIFO queues, called lanes, which are served round-robin.

    Adding and removing an item take constant time. ``deadline_of`` returns an item's deadline.
    """

    def __init__(self, deadline_of: Callable[[Item], float] = lambda _item: math.inf) -> None:
        self.length = 0
        self._deadline_of = deadline_of
        self._lanes: OrderedDict[Lane, OrderedDict[Item, None]] = OrderedDict()

    def __iter__(self) -> Iterator[Item]:
        for items in self._lanes.values():
            yield from items

    def add(self, lane: Lane, item: Item, *, first: bool = False) -> None:
        """Append an item to a lane, or prepend it if ``first`` is true.

        An item that is already in the lane keeps its position.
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
        self.length += 1

    def discard(self, lane: Lane, item: Item) -> bool:
        """Remove an item, and return whether it was queued."""
        items = self._lanes.get(lane)
        if items is None or item not in items:
            return False

        del items[item]
        self.length -= 1
        if not items:
            del self._lanes[lane]
        return True

    def rotate(self, lane: Lane) -> None:
        """Move a lane that has had its turn to the back of the round-robin order."""
        if lane in self._lanes:
            self._lanes.move_to_end(lane)

    def ends(self) -> Iterator[Item]:
        """Yield the first and the last item of each lane."""
        for items in self._lanes.values():
            yield next(iter(items))
            yield next(reversed(items))

    def newest(self, count: int) -> Iterator[Item]:
        """Yield the last ``count`` items of each lane."""
        for items in self._lanes.values():
            yield from islice(reversed(items), count)

    def choose(
        self,
        cutoff: float = -math.inf,
        is_eligible: Callable[[Lane], bool] | None = None,
        accepts: Callable[[Item], bool] | None = None,
    ) -> Item | None:
        """Return the next item without removing it, or None if no item qualifies.

        Lanes that fail ``is_eligible`` and items that fail ``accepts`` are skipped. If the next
        item's deadline is before ``cutoff``, an item with more time left is preferred, and the lane
        moves to the back.
        """
        for lane, items in self._lanes.items():
            if is_eligible is None or is_eligible(lane):
                for item in items:
                    if accepts is not None and not accepts(item):
                        continue
                    if cutoff > -math.inf and self._deadline_of(item) < cutoff:
                        item = self._find_fresher(item, cutoff, is_eligible, accepts)
                        self.rotate(lane)
                    return item
        return None

    def _find_fresher(
        self,
        best: Item,
        cutoff: float,
        is_eligible: Callable[[Lane], bool] | None,
        accepts: Callable[[Item], bool] | None,
    ) -> Item:
        """Return an item to serve instead of ``best``, whose deadline is before ``cutoff``.

        This checks the newest item of each lane, and returns the first whose deadline is ``cutoff``
        or later. Failing that, it returns the item with the latest deadline, which may be ``best``.
        Items without a deadline are ignored, because they can afford to wait.
        """
        deadline_of = self._deadline_of
        for lane in filter(is_eligible or (lambda _lane: True), self._lanes):
            for item in reversed(self._lanes[lane]):
                if deadline_of(item) < math.inf and (accepts is None or accepts(item)):
                    best = max(best, item, key=deadline_of)
                    break
            if deadline_of(best) >= cutoff:
                break
        return best
