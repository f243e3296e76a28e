"""One node's report on its remote functions, and its JSON form. See docs/internals/protocol.md."""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256
from typing import Any, NamedTuple

from .counters import BUCKET_BOUNDS

MAX_FUNCTIONS = 2000  # In a report, and in the table.
MAX_LOST_FUNCTIONS = 100  # In a report.
MAX_TEXT_CHARS = 1000  # The description of a deadlock has two paths before its remedy.
MAX_SIGNATURE_CHARS = 500  # Signatures are compared, so every release must cut them alike.
MAX_PROBLEMS = 10  # Of one function on one node.
MAX_NUMBER = 10**15
# A worker counts as failing after this many errors in a row, if another one has had a success in
# this many seconds. So an idle worker is reported for that long.
FAILING_STREAK = 5
SUCCESS_LIFETIME = 3600.0

_DIGEST = re.compile("[0-9a-f]{16}")


class Declared(NamedTuple):
    """A function that the node serves."""

    name: str
    signature: str
    slots: int


class KeyWaits(NamedTuple):
    """What the calls of a function with ``shards`` wait for, as one of its workers sees it."""

    lacks_slots: bool = False
    cause: str = ""  # Completes "calls wait for". It is that of the longest or the last wait.
    age: float = 0.0  # The seconds since that wait ended.
    lacking_owner: str = ""  # A node that has some of the shards, but not the function.


class Activity(NamedTuple):
    """The load of a function that the node serves. ``stuck_*`` describe the oldest stuck call.

    ``problems`` has the kind and the description of each problem that the worker has logged.
    ``timeouts`` includes ``waiting_timeouts``, which each caller reports to one worker. If those
    persist, it ``is_overloaded``. ``interrupted`` counts other cancellations of running calls.
    ``stall_seconds`` is the time for which calls have run without any ending, and
    ``stall_location`` the line of the oldest. Unlike ``errors``, ``consecutive_errors`` and
    ``failures`` count a batch once. The first and the last error are those of
    ``consecutive_errors``. Only a function with ``shards`` has ``key_waits``.
    """

    name: str
    used_slots: int
    rate: float
    run_times: Sequence[tuple[float, int]]
    errors: int
    cancelled: int
    stuck_calls: int = 0
    stuck_seconds: float = 0.0
    stuck_location: str = ""
    problems: Sequence[tuple[str, str]] = ()
    consecutive_errors: int = 0
    seconds_since_success: float = MAX_NUMBER
    timeouts: int = 0
    timeout_location: str = ""
    stall_seconds: float = 0.0
    stall_location: str = ""
    failures: int = 0
    successes: int = 0
    waiting_timeouts: int = 0
    interrupted: int = 0
    is_stream: bool = False
    is_overloaded: bool = False
    seconds_since_first_error: float = 0.0
    seconds_since_last_error: float = MAX_NUMBER
    key_waits: KeyWaits | None = None

    @property
    def runs(self) -> int:
        return sum(count for _mean, count in self.run_times)

    @property
    def calls(self) -> int:
        """The calls that have ended here. Unlike in ``runs``, a thread may still run one."""
        return max(self.runs, self.successes + self.errors + self.cancelled)

    @property
    def own_timeouts(self) -> int:
        """The calls that timed out after they had reached this worker."""
        return max(0, min(self.timeouts - self.waiting_timeouts, self.cancelled))

    def has_succeeded(self, seconds: float) -> bool:
        """Return whether a call has succeeded in the last ``seconds``, at least a minute."""
        return self.seconds_since_success <= seconds


class Queue(NamedTuple):
    """The calls that wait at one caller, which is the process ``caller`` on ``node``.

    A node reports its own calls as one queue for each function, with an empty ``caller``.
    ``waited`` is the age of the oldest. ``abandoned`` counts the calls of the last minute that were
    given up before they reached a worker.
    """

    name: str
    node: str
    caller: str
    length: int
    waited: float
    abandoned: int


class Lost(NamedTuple):
    """A function whose last worker, ``node``, was lost ``seconds`` ago."""

    name: str
    node: str
    seconds: float


class Report(NamedTuple):
    """``digest`` identifies ``declared``, which rarely changes and is the same on many nodes.

    ``is_complete`` is false if rows of activity or of queues were left out. ``left_out`` counts the
    functions that are missing from ``declared``.
    """

    digest: str
    declared: Sequence[Declared]
    activity: Sequence[Activity]
    queues: Sequence[Queue]
    is_complete: bool = True
    left_out: int = 0
    is_draining: bool = False
    lost: Sequence[Lost] = ()

    @classmethod
    def create(
        cls, declared: Sequence[Declared], activity: Sequence[Activity], queues: Sequence[Queue]
    ) -> Report:
        """Return a report with the most important rows first, so that `shortened` keeps them."""
        in_use = {row.name for row in activity} | {row.name for row in queues}
        by_importance = sorted(declared, key=lambda row: (row.name not in in_use, row.name))
        kept = sorted(by_importance[:MAX_FUNCTIONS])
        return cls(
            sha256(json.dumps(kept).encode()).hexdigest()[:16],
            kept,
            sorted(activity, key=_importance, reverse=True),
            sorted(queues, key=lambda row: -row.waited),
            left_out=len(declared) - len(kept),
        )

    def shortened(self, max_rows: int) -> Report:
        """Return the report with at most ``max_rows`` rows in each list but ``declared``."""
        return self._replace(
            activity=self.activity[:max_rows],
            queues=self.queues[:max_rows],
            lost=self.lost[:max_rows],
            is_complete=self.is_complete and max(len(self.activity), len(self.queues)) <= max_rows,
        )


def _importance(row: Activity) -> tuple[float, ...]:
    return row.stuck_calls, row.consecutive_errors >= FAILING_STREAK, row.used_slots, row.rate


def encode_report(report: Report, *, with_declared: bool) -> bytes:
    fields = {
        "digest": report.digest,
        "declared": report.declared if with_declared else None,
        "activity": report.activity,
        "queues": report.queues,
        "complete": report.is_complete,
        "left_out": report.left_out,
        "draining": report.is_draining,
        "lost": report.lost,
    }
    return json.dumps(fields, separators=(",", ":")).encode()


def decode_report(data: bytes, known: Mapping[str, Sequence[Declared]], max_rows: int) -> Report:
    """Parse a peer's report. ``known`` has the declarations that it was told to omit, by digest.

    Raises:
      ValueError: the report is malformed, or has too many rows.
    """
    try:
        fields = json.loads(data)
        digest = _text(fields["digest"])
        if not _DIGEST.fullmatch(digest):  # It is sent on to other peers.
            raise ValueError("expected a hexadecimal digest")
        if fields["declared"] is None:
            declared = known[digest]
        else:
            rows = _rows(fields["declared"], MAX_FUNCTIONS, _text, _text, _count)
            declared = [Declared(*row) for row in rows]

        rows = _rows(fields["activity"], max_rows, *_ACTIVITY_COLUMNS, optional=1)
        activity = [Activity(*row) for row in rows]
        rows = _rows(fields["queues"], max_rows, _text, _text, _text, _count, _number, _count)
        queues = [Queue(*row) for row in rows]
        rows = _rows(fields["lost"], MAX_LOST_FUNCTIONS, _text, _text, _number)
        lost = tuple(Lost(*row) for row in rows)
        return Report(
            digest,
            declared,
            activity,
            queues,
            is_complete=fields["complete"] is True,
            left_out=_count(fields["left_out"]),
            is_draining=fields["draining"] is True,
            lost=lost,
        )
    except (LookupError, TypeError, RecursionError) as error:
        raise ValueError("malformed report") from error


def _rows(rows: Any, max_rows: int, *columns: Callable[[Any], Any], optional: int = 0) -> list[Any]:
    """Check each value with the function for its column.

    A later release may add columns, and an earlier one lacks the last ``optional`` ones.
    """
    if type(rows) is not list or len(rows) > max_rows:
        raise ValueError(f"expected a list of at most {max_rows} rows")
    required = len(columns) - optional
    if any(len(row) < required for row in rows):
        raise ValueError(f"expected {required} values in each row")
    return [[check(value) for check, value in zip(columns, row, strict=False)] for row in rows]


def _run_times(rows: Any) -> list[tuple[float, int]]:
    return [(mean, count) for mean, count in _rows(rows, len(BUCKET_BOUNDS) + 1, _number, _count)]


def _problems(rows: Any) -> tuple[tuple[str, str], ...]:
    return tuple((kind, text) for kind, text in _rows(rows, MAX_PROBLEMS, _text, _text))


def _key_waits(row: Any) -> KeyWaits | None:
    return None if row is None else KeyWaits(*_rows([row], 1, bool, _text, _number, _text)[0])


def _text(value: Any) -> str:
    if type(value) is not str:
        raise ValueError("expected a string")
    return value[:MAX_TEXT_CHARS]


def _number(value: Any) -> float:
    if not 0 <= value <= MAX_NUMBER:
        raise ValueError(f"expected a number from 0 to {MAX_NUMBER}")
    return float(value)


def _count(value: Any) -> int:
    return int(_number(value))


# The check for each field of `Activity`.
_ACTIVITY_COLUMNS = (
    *(_text, _count, _number, _run_times, _count, _count),  # name to cancelled
    *(_count, _number, _text, _problems),  # stuck_calls to problems
    *(_count, _number, _count, _text, _number, _text),  # consecutive_errors to stall_location
    *(_count, _count, _count, _count, bool, bool),  # failures to is_overloaded
    *(_number, _number),  # seconds_since_first_error and seconds_since_last_error
    _key_waits,
)
