"""The figures of one `Shards` on one worker, for the status. All times are on Trio's clock."""

from typing import NamedTuple

MAX_LISTED_KEYS = 5


class Blocker(NamedTuple):
    """A key whose code has held up a hand-over, or the key's own calls, since this time."""

    key: str
    since: float


class FailedExit(NamedTuple):
    key: str
    error: str  # the name of the exception's class
    at: float


class CrashLoop(NamedTuple):
    """A listed key whose block or task keeps failing."""

    key: str
    failures: int  # in a row
    error: str  # the name of the last exception's class


class ShardsSnapshot(NamedTuple):
    name: str
    workers: dict[str, int]  # the number of shards that each worker should own
    wanted: int  # shards that this node should own
    owned: int  # shards whose lock it holds
    open_keys: int
    releasing: int  # shards that it owns, but is giving up
    acquiring: int  # shards that it wants, but does not own yet
    acquiring_since: float | None  # of the oldest among them
    blockers: list[Blocker]  # the oldest `MAX_LISTED_KEYS`
    opening: list[Blocker]  # the oldest `MAX_LISTED_KEYS` entries, if they are slow
    failed_exits: int
    last_failed_exit: FailedExit | None
    crashing: list[CrashLoop]  # at most `MAX_LISTED_KEYS`
    crashing_count: int
    crashes: int  # all failures of entries, open blocks and tasks
