"""Stops a conversion as soon as its term exceeds the node's limits.

A small value can have a huge term: it may refer to one object many times, or be a `range`. The
budget counts less than the encoder does, so it refuses nothing that the encoder would accept.
"""

from collections.abc import Callable, Iterable, Iterator, Sized
from contextvars import ContextVar
from typing import Any

from barnacle_trio.etf import EncodeError, Limits
from barnacle_trio.etf._encode import too_large_error
from barnacle_trio.etf._errors import NO_LIMITS, too_many_elements
from .errors import ConversionError

# Shorter binaries are not counted, to save time. The limit on elements bounds their number.
MIN_COUNTED_BYTES = 64
# Smaller terms are converted again for each reference, which is cheaper than keeping them all.
_MIN_REUSED_ELEMENTS = 1000


class _Budget:
    """How many more elements and bytes the terms of one message may use.

    It has no ``__init__``: `within_limits` sets the attributes, which saves a function call.
    """

    __slots__ = ("bytes", "elements", "limits", "references")

    limits: Limits
    elements: int
    bytes: int
    references: _References | None  # Created only for recursive types.


class _References:
    """The values that are being converted, and large values that have already been converted.

    `tracking_references` uses them to detect cycles and to reuse terms. Each key is ``(dump
    function, id(value))``.
    """

    __slots__ = ("finished", "in_progress")

    def __init__(self) -> None:
        self.in_progress: set[tuple[object, int]] = set()
        # (value, term, element count, byte count). Holding the value prevents reuse of its id.
        self.finished: dict[tuple[object, int], tuple[Any, Any, int, int]] = {}


current_budget: ContextVar[_Budget | None] = ContextVar("conversion budget", default=None)


def within_limits[T](limits: Limits, function: Callable[..., T], /, *args: Any) -> T:
    """Call ``function(*args)``, and limit the total size of the terms that it creates.

    Raises:
      EncodeError: the terms together exceed the limits.
    """
    budget = _Budget()
    budget.limits = limits
    budget.elements = limits.max_elements
    budget.bytes = limits.max_bytes
    budget.references = None
    token = current_budget.set(budget)
    try:
        return function(*args)
    finally:
        current_budget.reset(token)


def without_limits[T](function: Callable[..., T], /, *args: Any) -> T:
    """Call ``function(*args)``, and do not count the terms that it creates."""
    token = current_budget.set(None)
    try:
        return function(*args)
    finally:
        current_budget.reset(token)


def spend_elements(count: int) -> None:
    if (budget := current_budget.get()) is not None:
        budget.elements -= count
        if budget.elements < 0:
            raise EncodeError(too_many_elements(budget.limits))


def spend_bytes(count: int) -> None:
    if (budget := current_budget.get()) is not None:
        budget.bytes -= count
        if budget.bytes < 0:
            raise too_large_error(budget.limits, budget.limits.max_bytes - budget.bytes)


def pack_within_budget(pack: Callable[[Any, int, int], tuple[Any, int, int]], items: Any) -> Any:
    """Let a compiled loop encode as many ``items`` as fit the budget, and return its result.

    The loop reports what to spend, because it discards the item at which it stops.
    """
    if (budget := current_budget.get()) is None:
        return None
    packed, elements, size = without_limits(pack, items, budget.elements, budget.bytes)
    budget.elements -= elements
    budget.bytes -= size
    return packed


def counted[T](items: Iterable[T]) -> Iterable[T]:
    """Return ``items``, and charge one element per item to the current message's size budget.

    If ``items`` has no length, each item is charged when the caller iterates over it.
    """
    if type(items) is list or type(items) is tuple or isinstance(items, Sized):
        spend_elements(len(items))
        return items
    return _counted_one_by_one(items)


def _counted_one_by_one[T](items: Iterable[T]) -> Iterator[T]:
    for item in items:
        spend_elements(1)
        yield item


def tracking_references(dump: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wrap the ``dump`` function of a recursive type, to handle cycles and shared values.

    A value that contains itself raises `ConversionError`. A large value that occurs several times
    is converted only once, or the work could double with each level of a value such as ``[x, x]``.
    """

    def tracked_dump(value: Any) -> Any:
        budget = current_budget.get()
        if budget is None:
            return within_limits(NO_LIMITS, tracked_dump, value)

        seen = budget.references
        if seen is None:
            seen = budget.references = _References()

        key = (dump, id(value))
        if key in seen.in_progress:
            raise ConversionError("the value contains itself")
        if seen.finished and key in seen.finished:
            _value, term, elements, size = seen.finished[key]
            spend_elements(elements)
            spend_bytes(size)
            return term

        elements, size = budget.elements, budget.bytes
        seen.in_progress.add(key)
        try:
            term = dump(value)
        finally:
            seen.in_progress.discard(key)
        if elements - budget.elements >= _MIN_REUSED_ELEMENTS:
            seen.finished[key] = (value, term, elements - budget.elements, size - budget.bytes)
        return term

    return tracked_dump
