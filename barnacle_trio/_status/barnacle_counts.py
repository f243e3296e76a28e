"""Adds up the counts of a node's barnacles by name, for the metrics."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from barnacle_trio._base.containers import BoundedDict
from .model import AnswerKind

# How many names keep their counts after their last barnacle has closed. Many more would not help:
# each name has three series of rounds, and OpenTelemetry's default limit is 2,000 for a metric.
MAX_CLOSED_NAMES = 500


@dataclass(frozen=True, slots=True)
class BarnacleCounts:
    """What one barnacle has counted, or several barnacles together."""

    rounds: Counter[AnswerKind] = field(default_factory=Counter)
    restarts: int = 0
    missed_events: int = 0

    def __add__(self, other: BarnacleCounts) -> BarnacleCounts:
        return BarnacleCounts(
            self.rounds + other.rounds,
            self.restarts + other.restarts,
            self.missed_events + other.missed_events,
        )


@dataclass(slots=True, eq=False)
class _NameInUse:
    """The barnacles that share a name, while at least one of them is open."""

    closed_total: BarnacleCounts
    readers: list[Callable[[], BarnacleCounts]] = field(default_factory=list)  # of the open ones

    def total(self) -> BarnacleCounts:
        return sum((read() for read in self.readers), self.closed_total)


class BarnacleTotals:
    """The total counts for each name. They include closed barnacles, so that they do not fall."""

    def __init__(self) -> None:
        # These are separate, so that the limit never drops the counts of a name that is in use.
        self._in_use: dict[str, _NameInUse] = {}
        self._closed: BoundedDict[str, BarnacleCounts] = BoundedDict(MAX_CLOSED_NAMES)

    @contextmanager
    def counting(self, name: str, read: Callable[[], BarnacleCounts]) -> Iterator[None]:
        """Include a barnacle's current counts during the block, and its last counts afterwards."""
        if name not in self._in_use:
            self._in_use[name] = _NameInUse(self._closed.pop(name, BarnacleCounts()))
        entry = self._in_use[name]
        entry.readers.append(read)
        try:
            yield
        finally:
            entry.readers.remove(read)
            entry.closed_total += read()
            if not entry.readers:
                del self._in_use[name]
                self._closed[name] = entry.closed_total

    def by_name(self, *, include_closed: bool) -> dict[str, BarnacleCounts]:
        """Return the totals of the names in use, optionally after the others, oldest first."""
        in_use = {name: entry.total() for name, entry in self._in_use.items()}
        return {**self._closed, **in_use} if include_closed else in_use
