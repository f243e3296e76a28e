"""Records who owns what and when, and finds the times with two running owners, or with none."""

import math
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise


@dataclass(eq=False)
class Tenure:
    """The time for which one node ran the code that owns a resource."""

    owner: str
    resource: object
    begin: float
    end: float = math.inf
    ending: str = ""  # "finished", "cancelled" or "killed"

    def __str__(self):
        span = f"from {self.begin:.3f} to {self.end:.3f}"
        return f"{self.owner} owns {self.resource} {span} {self.ending}".strip()


@dataclass(frozen=True)
class Overlap:
    """A time in which two owners of a resource were running. ``second`` is the newer owner."""

    first: Tenure
    second: Tenure
    begin: float
    end: float

    @property
    def seconds(self):
        return self.end - self.begin

    def __str__(self):
        return (
            f"two owners for {self.seconds:.3f} s at {self.begin:.3f}: {self.first}; {self.second}"
        )


class Witness:
    """An observer outside the cluster. A frozen or dead owner does not count as running."""

    def __init__(self, clock):
        self.tenures = []
        self._clock = clock
        self._freezes = defaultdict(list)
        self._closed_at = math.inf

    @property
    def now(self):
        return min(self._clock(), self._closed_at)

    @property
    def is_closed(self):
        return self._closed_at < math.inf

    def close(self):
        """Stop recording, so that the cluster's shutdown does not count."""
        self._closed_at = self.now

    # -- Recording --

    @contextmanager
    def owning(self, owner, resource):
        """Enclose the code that must run on only one node at a time."""
        tenure = self.record_begin(owner, resource, self.now)
        ending = "cancelled"
        try:
            yield
            ending = "finished"
        finally:
            self._end(tenure, ending, self.now)

    def record_begin(self, owner, resource, at):
        tenure = Tenure(owner, resource, at)
        if not self.is_closed:
            self.tenures.append(tenure)
        return tenure

    def record_cancellation(self, owner, resource, at):
        for tenure in self.of(resource):
            if tenure.owner == owner:
                self._end(tenure, "cancelled", at)

    def record_death(self, owner):
        for tenure in self.tenures:
            if tenure.owner == owner:
                self._end(tenure, "killed", self.now)

    def _end(self, tenure, ending, at):
        if not tenure.ending and not self.is_closed:
            tenure.end, tenure.ending = at, ending

    @contextmanager
    def frozen(self, owner):
        freeze = [self.now, math.inf]
        self._freezes[owner].append(freeze)
        try:
            yield
        finally:
            freeze[1] = self.now

    # -- Questions --

    def of(self, resource):
        return [tenure for tenure in self.tenures if tenure.resource == resource]

    def owners(self, resource):
        """Return the nodes that own a resource now, even if they are frozen."""
        return [tenure.owner for tenure in self.of(resource) if not tenure.ending]

    def cancelled(self):
        return [tenure for tenure in self.tenures if tenure.ending == "cancelled"]

    def overlaps(self):
        found = []
        earlier = defaultdict(list)
        for second in sorted(self.tenures, key=lambda tenure: tenure.begin):
            unfinished = [first for first in earlier[second.resource] if first.end > second.begin]
            for first in unfinished:
                found += self._overlaps_of(first, second)
            earlier[second.resource] = [*unfinished, second]
        return found

    def _overlaps_of(self, first, second):
        begin, end = second.begin, min(first.end, second.end, self.now)
        freezes = self._freezes[first.owner] + self._freezes[second.owner]
        changes = {at for freeze in freezes for at in freeze if begin < at < end}
        return [
            Overlap(first, second, since, until)
            for since, until in pairwise(sorted({begin, end, *changes}))
            if not any(frozen_at <= since < thawed_at for frozen_at, thawed_at in freezes)
        ]

    def gaps(self, resource):
        """Yield the beginning and the end of each time without an owner."""
        free_since = 0.0
        for tenure in sorted(self.of(resource), key=lambda tenure: tenure.begin):
            if free_since < tenure.begin:
                yield free_since, tenure.begin
            free_since = max(free_since, tenure.end)
        if free_since < self.now:
            yield free_since, self.now

    def takeover_seconds(self, resource, since):
        """Return the time from ``since`` until the next owner began, or infinity if none has."""
        begins = (tenure.begin for tenure in self.of(resource) if tenure.begin >= since)
        return min(begins, default=math.inf) - since

    def __repr__(self):
        return "\n".join(map(str, self.tenures))
