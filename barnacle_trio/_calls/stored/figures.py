"""What a node counts about its store, for the status and the metrics."""

from collections import Counter, defaultdict
from typing import Literal

import trio

from barnacle_trio._calls.table.counters import WINDOW_SECONDS, RecentCount
from .databases.interface import Backlog

type StatementKind = Literal["load", "save"]

MIN_LASTING_CONFLICTS = 10  # in a minute


class StatementTimes:
    """The number and the total time of the statements of one kind that have succeeded."""

    def __init__(self) -> None:
        self.count = 0
        self.seconds = 0.0
        self._recent_count = RecentCount()
        self._recent_microseconds = RecentCount()

    def record(self, now: float, seconds: float) -> None:
        self.count += 1
        self.seconds += seconds
        self._recent_count.add(now, 1)
        self._recent_microseconds.add(now, int(seconds * 1e6))

    def recent_mean(self, now: float) -> float | None:
        """Return the mean seconds in the last minute, or None if it had no statement."""
        count = self._recent_count.recent(now)
        return self._recent_microseconds.recent(now) / 1e6 / count if count else None


class StoreFigures:
    """They outlive the connections, so that counters never go back.

    Attributes:
      statements: by kind. One statement serves all calls that were waiting for it.
      conflicts: for each `Stored`, the calls that have found another version in the database.
      backlogs: the planned calls of all `Stored` in the store, as of the last look.
    """

    def __init__(self) -> None:
        self.statements = {"load": StatementTimes(), "save": StatementTimes()}
        self.conflicts = Counter[str]()
        self.backlogs: list[Backlog] = []
        self._recent_conflicts = defaultdict[str, RecentCount](RecentCount)

    def record_statement(self, kind: StatementKind, seconds: float) -> None:
        """Record the time of a statement that has succeeded."""
        self.statements[kind].record(trio.current_time(), seconds)

    def record_conflict(self, name: str) -> None:
        self.conflicts[name] += 1
        self._recent_conflicts[name].add(trio.current_time(), 1)

    def keeps_conflicting(self, name: str, now: float) -> bool:
        """Return whether conflicts go on. A takeover may cause many, but all at the same time."""
        conflicts = self._recent_conflicts[name]
        count = conflicts.recent(now)
        latest = conflicts.recent(now, WINDOW_SECONDS / 2)
        return count >= MIN_LASTING_CONFLICTS and 0 < latest < count
