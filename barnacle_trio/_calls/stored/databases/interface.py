"""What the store needs from a database, and the values that they exchange.

The statements take the fields of `Query`, `Plan` and `Change` by position, so their order matters.
"""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from barnacle_trio._base.errors import BarnacleError

FORMAT = 1  # The version of the tables, and of the terms in them.
READY = "ready"  # The status of a store that workers may use.
MOVED = "moved"  # That of the source of a copy.
FILLING = "filling"  # That of its target, until the copy is complete.

NO_ROW = 0  # The version of a key that has no row.
DAY = 24 * 3600.0
# Seconds for which a row without state stays. Until then, a late copy of the save that has created
# the key finds another version, and so cannot create it again.
EMPTY_ROW_LIFETIME = 7 * DAY

type Value = bytes | str | int | float | bool | None


class StoreError(BarnacleError):
    """The database has failed. The message is one line, and has no password.

    ``is_lasting`` says that somebody must probably act, as with a wrong password.
    """

    def __init__(self, message: str, *, is_lasting: bool = False) -> None:
        super().__init__(message)
        self.is_lasting = is_lasting


class Collision(StoreError):
    """The database has undone a statement because of a concurrent one. The connection works."""


class WrongStore(StoreError):
    """The database has a store that this worker must not use, so waiting cannot help."""


class Description(NamedTuple):
    """The row that identifies a store. Of a newer format, only ``format`` is known."""

    format: int
    id: bytes = b""
    status: str = READY


class Query(NamedTuple):
    """Asks for everything that one call needs to know about a key, from one snapshot."""

    name: str
    key: bytes
    known: int = NO_ROW  # With this version, the state is left out.
    receipt_id: bytes | None = None
    due_by: float | None = None  # Asks for the next planned call that is due at this time.


class DueCall(NamedTuple):
    id: bytes
    function: str
    arguments: bytes
    is_timer: bool
    failures: int
    has_more: bool  # Whether the key may have further due calls.


class Row(NamedTuple):
    """The answer to a `Query`."""

    version: int
    state: bytes | None
    receipt: bytes | None = None
    due: DueCall | None = None

    @staticmethod
    def from_columns(columns: Sequence[Any]) -> Row:
        version, state, receipt, *due = columns
        return Row(version or NO_ROW, state, receipt, None if due[0] is None else DueCall(*due))


class Plan(NamedTuple):
    """A new planned call. ``due`` is 0 unless it is a timer. Times are those of `Database.now`."""

    id: bytes
    name: str
    key: bytes
    shard: int
    is_timer: bool
    due: float
    planned_at: float
    function: str
    arguments: bytes


class Change(NamedTuple):
    """All that one call saves, provided that its key still has the version ``old``."""

    name: str
    key: bytes
    old: int
    new: int
    state: bytes | None
    receipt_id: bytes | None = None
    receipt: bytes | None = None
    receipt_seconds: float = 0.0
    ends_timers: bool = False
    ended: Sequence[bytes] = ()  # The ids of planned calls of this key.
    plans: Sequence[Plan] = ()

    @property
    def size(self) -> int:
        planned = sum(len(plan.arguments) + len(plan.key) for plan in self.plans)
        return len(self.state or b"") + len(self.receipt or b"") + planned


class Backlog(NamedTuple):
    """The planned calls of one `Stored`. The counts stop at `statements.MAX_COUNTED`."""

    name: str
    first_due: float
    failing: int
    overdue: int


class Connection(ABC):
    """One task at a time may use it. All async methods raise `StoreError`.

    After a cancellation, or any error but a `Collision`, it must be closed. A statement may then
    still take effect.

    Attributes:
      store_id: `check`, `load`, `save`, `scan` and `look` fail unless the database has this store,
        in our format and ready, and is no standby.
    """

    store_id = b""

    @abstractmethod
    async def query(self, statement: str, *values: Value) -> list[tuple[Any, ...]]:
        """Execute one statement, whose parameters are written ``?1``, ``?2``, and so on."""

    @abstractmethod
    async def has_store(self) -> bool: ...

    @abstractmethod
    async def create(self, store_id: bytes) -> None:
        """Create the tables in one transaction, unless they exist or are being created."""

    @abstractmethod
    async def check(self) -> None: ...

    @abstractmethod
    async def load(self, queries: Sequence[Query]) -> list[Row]: ...

    @abstractmethod
    async def save(self, changes: Sequence[Change]) -> list[bool]:
        """Return whether each change is saved, by this statement or by an earlier copy of it.

        A change is also refused if its key already has its receipt.
        """

    @abstractmethod
    async def scan(
        self, name: str, after: bytes, max_rows: int, max_bytes: int
    ) -> list[tuple[Any, ...]]:
        """Return the keys after ``after`` with their states, in the order of the keys.

        The page ends with the row with which its states reach ``max_bytes``.
        """

    @abstractmethod
    async def search(
        self, name: str, after: tuple[float, int], until: float, shards: bytes, limit: int
    ) -> list[tuple[Any, ...]]:
        """Return the ``due``, ``number``, ``key`` and ``function`` of planned calls, in that order.

        ``after`` is a ``due`` and a ``number``. ``shards`` has a 1 or a 0 for each shard.
        """

    @abstractmethod
    async def look(
        self, overdue_at: float, watched: Sequence[Query]
    ) -> tuple[list[Backlog], list[int]]:
        """Return the backlogs, and the indexes of the watched keys that have another version."""

    @abstractmethod
    def close(self) -> None: ...

    async def describe(self) -> Description | None:
        """Return None if the database has no store."""
        if not await self.has_store():
            return None
        formats = await self.query("SELECT format FROM barnacle_store")
        if len(formats) != 1:
            return None
        if formats[0][0] != FORMAT:
            return Description(formats[0][0])
        return Description(*(await self.query("SELECT format, id, status FROM barnacle_store"))[0])


class Database(ABC):
    """Where a store is.

    Attributes:
      label: describes it for people, without a password.
      url_hint: stands for it in a command that a message suggests.
      is_file: whether only one machine can use it.
      poll_interval: the seconds after which a worker looks for the changes of others.
      subscribers: if there is no polling, these are called after each change instead.
    """

    label: str
    url_hint = "URL"
    is_file = False
    poll_interval = 1.0

    def __init__(self) -> None:
        self.subscribers: dict[Callable[[], None], None] = {}

    @abstractmethod
    async def connect(self, *, may_create: bool = False) -> Connection:
        """Raise `StoreError` if that fails. ``may_create`` allows a new, empty file."""

    def now(self) -> float:
        """Return the time for planned calls, in seconds since 1970. Any thread may ask."""
        return time.time()

    def time_in(self, seconds: float) -> float:
        return self.now() + seconds

    def time_of(self, timestamp: float) -> float:
        """Convert a time of the system's clock to that of `now`."""
        return timestamp

    @property
    def is_polled(self) -> bool:
        return self.poll_interval < math.inf


def require_usable(database: Database, description: Description | None) -> Description:
    """Return the description of a store that a worker can use, or raise `StoreError`."""
    if description is None:
        raise no_store_error(database, "it has no store")
    if description.format != FORMAT:
        raise WrongStore(
            f"its store has the format {description.format}, and this version of barnacle-trio "
            f"knows only {FORMAT}: upgrade the package",
            is_lasting=True,
        )
    if description.status == FILLING:
        raise WrongStore(
            "its store is an incomplete copy: let `barnacle store copy` finish, or run it again",
            is_lasting=True,
        )
    if description.status != READY:
        raise WrongStore(
            "its store has moved: start the workers with the store to which `barnacle store copy` "
            "has copied it, or undo that copy",
            is_lasting=True,
        )
    return description


def no_store_error(database: Database, problem: str) -> StoreError:
    return StoreError(
        f"{problem}. If this is the right place for a new store, run "
        f"`barnacle store create {database.url_hint}`",
        is_lasting=True,
    )
