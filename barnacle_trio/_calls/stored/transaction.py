"""One call for a stored key: its load before the function, and its save or check afterwards.

The function works on a row of some version. Its outcome stands if that version was current at some
moment during the call, and if its changes replace exactly that version. So each outcome rests on a
load, a save or a confirmation that began after the call had arrived. That includes exceptions,
because "too poor" from an old balance is a wrong answer too.
"""

import secrets
from collections.abc import Sequence
from typing import Any, Protocol

from barnacle_trio._calls.jobs.protocol import REPEATED, Payload
from barnacle_trio._calls.remote.function import Definition
from barnacle_trio._calls.remote.protocol import PLANNED
from barnacle_trio._calls.shards.holders import TRANSACTION, Holder
from barnacle_trio._calls.shards.protocol import KEY_CHANGED, MAX_CAUSE_CHARS, STORE_UNAVAILABLE
from barnacle_trio._calls.shards.steps import Lost, Next, OnOutcome, Outcome, Uncounted
from barnacle_trio._conversion.api import ConversionError
from barnacle_trio._execution.failure import Failure
from barnacle_trio.etf import DecodeError, decode, encode
from .cache import Cached
from .databases.interface import NO_ROW, Change, DueCall, Query, Row, StoreError
from .draft import Draft
from .receipts import Receipt
from .states import StateCodec
from .store import Store


class Keys(Protocol):
    """The part of `ServedKeys` that its transactions use."""

    name: str
    codec: StateCodec
    store: Store

    def locate(self, key: Any) -> tuple[object, bytes]: ...
    def on_saved(self, change: Change) -> None: ...


class Transaction:
    """The `Steps` of a call for a stored key."""

    # These exist from `begin` on, because a call's shard may not be here before.
    _tenure: object
    _key: bytes
    _on_outcome: OnOutcome
    _outcome: Payload | Failure  # The function's, from `end` until the database has agreed.

    def __init__(
        self,
        keys: Keys,
        definition: Definition,
        request: dict[Any, Any],
        holder: Holder,
        callers: Sequence[bytes],
    ) -> None:
        is_nested = any(token.endswith(TRANSACTION) for token in callers)
        self.draft = Draft(keys.name, holder, keys.codec, keys.store.database, is_nested=is_nested)
        self._keys = keys
        self._store = keys.store
        self._function = definition.name
        self._request = request
        self._holder = holder
        self._receipt = Receipt.of(definition, request)
        # An earlier attempt may have saved, or may still do so.
        self._is_repeat = self._receipt is not None and REPEATED in request
        self.draft.is_unidentified_retry = self._receipt is None and REPEATED in request

        self._version = NO_ROW
        self._is_loaded = False  # Otherwise, the version comes from the cache.
        self._planned: DueCall | None = None  # The planned call that this is.
        self._is_waiting = False

    @property
    def delay(self) -> str | None:
        if not self._is_waiting:
            return None
        problem = self._store.problem
        return "the database" if problem is None else f"the database ({problem.text})"

    @property
    def has_unreadable_state(self) -> bool:
        return self.draft.is_unreadable

    def _query(self, due_by: float | None = None) -> Query:
        receipt_id = None if self._receipt is None else self._receipt.id
        return Query(self._keys.name, self._key, self._version, receipt_id, due_by)

    # -- before the function ----------------------------------------------------------------------

    def begin(self, on_outcome: OnOutcome) -> bool:
        self._tenure, self._key = self._keys.locate(self._holder.key)
        cached = self._store.cache.get((self._keys.name, self._key), self._tenure)
        is_planned = PLANNED in self._request
        if cached is not None:
            self._version, self.draft.stored = cached.version, cached.state
            may_have_receipt = self._is_repeat or (self._receipt and self._receipt.is_explicit)
            if not (may_have_receipt or is_planned):
                return True

        self._on_outcome, self._is_waiting = on_outcome, True
        due_by = self._store.database.now() if is_planned else None
        self._store.loads.submit(self._query(due_by), self._on_loaded)
        return False

    def _on_loaded(self, row: Row | StoreError) -> None:
        if self._holder.is_over:  # The call was withdrawn, and the key's next call may have begun.
            return
        if isinstance(row, StoreError):
            self._fail(row)
            return

        if row.version != self._version:
            self._version, self.draft.stored = row.version, row.state
            self._remember(row.version, row.state)
        self._is_loaded = True
        if row.receipt is not None:
            self._replay(row.receipt)
        elif PLANNED in self._request:
            self._take_planned_call(row.due)
        else:
            self._finish(Next.RUN)

    def _take_planned_call(self, due: DueCall | None) -> None:
        """Take the arguments of the key's next planned call, if it is one of this function.

        The result of a planned call is the name of the function to call next, or None.
        """
        if due is None or due.function != self._function:
            self._finish(Uncounted(encode(None if due is None else due.function)))
            return
        try:
            self._request.update(decode(due.arguments))
        except (DecodeError, TypeError, ValueError) as error:
            self._finish(Failure.capture(ConversionError(f"the arguments are damaged: {error}")))
        else:
            self._planned = due
            self.draft.ended.append(due.id)
            self._finish(Next.RUN)

    def _replay(self, data: bytes) -> None:
        assert self._receipt is not None  # noqa: S101 - only such a query finds one
        try:
            outcome = self._receipt.decode(data)
        except (DecodeError, TypeError, ValueError) as error:
            outcome = Failure.capture(ConversionError(f"the receipt is damaged: {error}"))
        self._finish(outcome)

    # -- after the function -----------------------------------------------------------------------

    def seal(self) -> None:
        self.draft.seal()

    def end(self, result: Payload | Failure, on_outcome: OnOutcome) -> bool:
        self.draft.is_over = True
        self._outcome = result
        try:
            change = self._change_for(result)
        except ConversionError as error:
            self._outcome = Failure.capture(error)
            change = self._unchanged() if self._is_repeat else None
        if change is None and self._is_loaded and self._outcome is result:
            return True

        self._on_outcome, self._is_waiting = on_outcome, True
        if change is None:
            self._store.loads.submit(self._query(), self._on_confirmed)
        else:
            # If this call is abandoned, nobody will know which version the key has.
            self._store.cache.drop((change.name, change.key))
            self._store.saves.submit(
                change, lambda answer: self._on_saved(change, answer), change.size
            )
        return False

    def _unchanged(self) -> Change:
        """Return a change of only the version. No earlier attempt can be saved after it."""
        new = secrets.randbits(63) | 1
        return Change(self._keys.name, self._key, self._version, new, self.draft.stored)

    def _change_for(self, result: Payload | Failure) -> Change | None:
        """Return what to save, or None if it is enough to confirm the version."""
        draft, receipt = self.draft, self._receipt
        is_changed = False
        if not isinstance(result, Failure):
            is_changed = draft.encoded != draft.stored or draft.has_effects
        elif receipt and receipt.is_explicit and (draft.is_unreadable or not result.is_listed):
            receipt = None  # Once the bug is fixed, a repeat with this key should run.

        if not (is_changed or self._is_repeat or (receipt is not None and receipt.is_explicit)):
            return None
        change = self._unchanged()
        if is_changed:
            change = change._replace(
                state=draft.encoded,
                ends_timers=draft.ends_timers,
                ended=draft.ended,
                plans=list(draft.plans.values()),
            )
        if receipt is None:
            return change
        return change._replace(
            receipt_id=receipt.id, receipt=receipt.encode(result), receipt_seconds=receipt.lifetime
        )

    def _on_confirmed(self, row: Row | StoreError) -> None:
        if isinstance(row, StoreError):
            self._fail(row)
        elif row.receipt is not None:  # This is the first attempt, which a retry has overtaken.
            self._replay(row.receipt)
        elif row.version != self._version:
            self._conflict()
        else:
            self._finish(self._outcome)

    def _on_saved(self, change: Change, is_saved: bool | StoreError) -> None:
        if isinstance(is_saved, StoreError):
            self._fail(is_saved)
        elif not is_saved:
            self._conflict()
        else:
            self._remember(change.new, change.state)
            self._keys.on_saved(change)
            if self._planned is None:
                self._finish(self._outcome)
            else:
                self._finish(encode(self._function if self._planned.has_more else None))

    def _remember(self, version: int, state: bytes | None) -> None:
        # A row without state expires, so its version can change although no call has saved.
        if state is None or self._holder.is_over:
            self._store.cache.drop((self._keys.name, self._key))
        else:
            entry = Cached(version, state, self._tenure)
            self._store.cache.put((self._keys.name, self._key), entry)

    def _conflict(self) -> None:
        self._store.figures.record_conflict(self._keys.name)
        self._store.cache.drop((self._keys.name, self._key))
        # The last save of a crashed owner can arrive after its successor's load. That is the same
        # crash, so it must not cost a call that has already been retried another of its retries.
        self._finish(Next.AGAIN if self._is_repeat else Lost(KEY_CHANGED))

    def _fail(self, error: StoreError) -> None:
        self._store.cache.drop((self._keys.name, self._key))
        text = f"{self._store.database.label}: {error}"
        self._finish(Lost((STORE_UNAVAILABLE, text[:MAX_CAUSE_CHARS])))

    def _finish(self, outcome: Outcome) -> None:
        self._is_waiting = False
        self._on_outcome(outcome)
