"""What a function sees of its key, and all that it changes. Only a save makes any of it real."""

from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from functools import cached_property
from typing import Any

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._calls.shards.holders import Holder, current_holder
from barnacle_trio._calls.shards.keys import describe_key
from barnacle_trio._conversion.api import ConversionError
from .databases.interface import Database, Plan
from .states import Fields, StateCodec

ABSENT: Any = object()  # The state of a key that has none.
_UNREAD: Any = object()

MAX_PLANS = 10_000  # of one call
MAX_PLANNED_BYTES = 16 * 1024 * 1024


class Draft:
    """The function's thread or task uses it, and the event loop only before and afterwards.

    Attributes:
      stored: the state in the database, as far as this worker knows.
      encoded: the state to save. `seal` sets it.
      ended: the ids of the key's planned calls that the save deletes.
      is_unreadable: whether the function has met a state that its class cannot load.
      is_unidentified_retry: whether an earlier attempt may have been saved without a receipt.
      savepoints: those of the direct calls that are running.
    """

    def __init__(
        self, name: str, holder: Holder, codec: StateCodec, database: Database, *, is_nested: bool
    ) -> None:
        self.name = name
        self.key = holder.key
        self.database = database
        self.stored: bytes | None = None
        self.encoded: bytes | None  # No default, which could pass for a deletion.
        self.plans: dict[bytes, Plan] = {}
        self.ended: list[bytes] = []
        self.ends_timers = False
        self.is_unreadable = False
        self.is_unidentified_retry = False
        self.is_over = False
        self.savepoints: list[Savepoint] = []

        self._codec = codec
        self._is_nested = is_nested
        self._state = _UNREAD
        self._unknown: Fields = {}
        self._planned_bytes = 0
        self._as_loaded: bytes | None = None  # Only for a nested call.
        self._spoiled_by: str | None = None  # The function whose changes could not be undone.

    # -- the state --------------------------------------------------------------------------------

    @property
    def has_state(self) -> bool:
        return self.stored is not None if self._state is _UNREAD else self._state is not ABSENT

    def read(self) -> Any:
        """Return the state, which this call does not share with any other, or `ABSENT`."""
        if self._state is _UNREAD:
            self._state = ABSENT if self.stored is None else self._load(self.stored)
        return self._state

    def _load(self, data: bytes) -> Any:
        try:
            state, self._unknown = self._codec.decode(data)
            if self._is_nested:  # Filling in a new field's default is no change of the function's.
                self._as_loaded = self._codec.encode(state, self._unknown, data)
        except ConversionError as error:
            self.is_unreadable = True
            raise self._locate(error) from None
        return state

    def write(self, state: Any) -> None:
        self.read()  # The old state may have fields that this version must keep.
        self._state = state

    def delete(self) -> None:
        """This needs no load, so it also removes a state that the class cannot read."""
        self._state, self._unknown = ABSENT, {}
        self.ends_timers = True
        self.plans = {plan.id: plan for plan in self.plans.values() if not plan.is_timer}

    # -- planned calls ----------------------------------------------------------------------------

    @cached_property
    def clock_offset(self) -> float:
        """Add it to a timestamp. It is read once, so that equal times give equal results."""
        return self.database.time_of(0.0)

    def plan(self, plan: Plan) -> None:
        size = self._planned_bytes + len(plan.arguments)
        if len(self.plans) >= MAX_PLANS or size > MAX_PLANNED_BYTES:
            raise ConfigurationError(
                f"one call can plan {MAX_PLANS} calls, with {MAX_PLANNED_BYTES // 2**20} MiB of "
                "arguments: plan a part, and a call that continues with the rest"
            )
        self._planned_bytes = size
        self.plans[plan.id] = plan

    def cancel(self, timer: bytes) -> None:
        if self.plans.pop(timer, None) is None:
            self.ended.append(timer)

    # -- direct calls -----------------------------------------------------------------------------

    def mark(self) -> tuple[Any, ...]:
        """Return what `undo` needs."""
        plans = dict(self.plans), list(self.ended), self.ends_timers, self._planned_bytes
        return self._snapshot(), (self._state, self._unknown, self._spoiled_by), plans

    def undo(self, mark: tuple[Any, ...], label: str, *, is_shared: bool) -> None:
        """Go back to a mark. If that is impossible, make sure that nothing is saved.

        A copy cannot replace a state that was changed in place, because the caller may go on
        changing the original. Nor can we tell the function's changes from those of another task.
        """
        snapshot, state, plans = mark
        if not is_shared:
            self._state, self._unknown, self._spoiled_by = state
            self.plans, self.ended, self.ends_timers, self._planned_bytes = plans
        if self._snapshot() != snapshot:
            self._spoiled_by = label

    def _snapshot(self) -> object:
        """Return a value that differs after any change."""
        data = self.stored if self._state is _UNREAD else None
        if self._state is not _UNREAD and self._state is not ABSENT:
            try:
                _term, data = self._codec.dump(self._state, self._unknown)
            except Exception:  # It need not be valid before the end.
                return object()
        return data, len(self.plans), self._planned_bytes, len(self.ended), self.ends_timers

    # -- the end ----------------------------------------------------------------------------------

    def seal(self) -> None:
        """Encode the state, now that the function has returned. An error fails the call."""
        self.is_over = True
        if self._spoiled_by is not None:
            raise RuntimeError(
                f"{self._spoiled_by}() has raised after a change to the key "
                f"{describe_key(self.key)} of {self.name!r} that cannot be undone by itself, and "
                "its caller has caught that, so nothing has changed: let the function check before "
                "it changes the state in place, and make such direct calls one at a time"
            )
        if self._state is _UNREAD:
            self.encoded, is_changed = self.stored, False
        else:
            self.encoded = None if self._state is ABSENT else self._encode()
            is_changed = self.encoded != self._as_loaded

        if self.is_unidentified_retry and (self.encoded != self.stored or self.has_effects):
            raise RuntimeError(
                f"a caller has sent a call for the key {describe_key(self.key)} of {self.name!r} "
                "again without an id, as version 3.0.0 does. An earlier attempt may have been "
                "saved, so this one has changed nothing: upgrade the caller"
            )
        if self._is_nested and (is_changed or self.has_effects):
            raise RuntimeError(
                f"a call that would change the key {describe_key(self.key)} of {self.name!r} was "
                "made from a transaction, which could still fail or be repeated, so nothing has "
                "changed: plan the call with call_soon(), which is saved with that transaction"
            )

    @property
    def has_effects(self) -> bool:
        """Whether there is anything to save besides the state."""
        return bool(self.plans or self.ended or self.ends_timers)

    def _encode(self) -> bytes:
        try:
            return self._codec.encode(self._state, self._unknown, self.stored)
        except ConversionError as error:
            raise self._locate(error) from None

    def _locate(self, error: ConversionError) -> ConversionError:
        return error._prepend_name(f"{self.name}[{describe_key(self.key)}]").with_traceback(None)


class Savepoint:
    """Encloses a direct call of a stored function, and undoes its changes if it raises.

    Attributes:
      is_shared: whether code outside that call has used the draft meanwhile.
    """

    def __init__(self, draft: Draft, label: str) -> None:
        self.is_shared = False
        self._draft = draft
        self._label = label
        self._mark = draft.mark()
        self._outer = _enclosing.get()

    def __enter__(self) -> None:
        self._draft.savepoints.append(self)
        _enclosing.set((*self._outer, self))

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        _enclosing.set(self._outer)
        self._draft.savepoints.remove(self)
        if error is not None and not self._draft.is_over:
            self._draft.undo(self._mark, self._label, is_shared=self.is_shared)


_enclosing: ContextVar[tuple[Savepoint, ...]] = ContextVar("enclosing savepoints", default=())


def savepoint(label: str) -> AbstractContextManager[None]:
    """Return a `Savepoint` if the current code belongs to a transaction."""
    draft = current_draft()
    return nullcontext() if draft is None else Savepoint(draft, label)


def current_draft() -> Draft | None:
    """Return the draft of the transaction to which the current code belongs, while that runs."""
    holder = current_holder.get()
    steps = None if holder is None else holder.steps
    if steps is None or steps.draft.is_over:
        return None

    draft: Draft = steps.draft
    for running in draft.savepoints:
        running.is_shared |= running not in _enclosing.get()
    return draft
