"""What a node counts about its store, for the status and the metrics."""

from collections import Counter
from typing import Literal

from .databases.interface import Backlog


class StoreFigures:
    """They outlive the connections, so that counters never go back.

    Attributes:
      conflicts: for each `Stored`, the calls that have found another version in the database.
      backlogs: the planned calls of all `Stored` in the store, as of the last look.
    """

    def __init__(self) -> None:
        self.conflicts = Counter[str]()
        self.backlogs: list[Backlog] = []

    def record_statement(self, kind: Literal["load", "save"], seconds: float) -> None:
        """Record the time of a statement that has succeeded."""

    def record_conflict(self, name: str) -> None:
        self.conflicts[name] += 1
