"""Finds where in a term a value is, for the message of an `EncodeError`."""

from collections.abc import Iterator, Mapping
from typing import Any

from barnacle_trio._base.formatting import safe_repr
from ._errors import EncodeError
from ._terms import Atom

MAX_SEARCHED_DEPTH = 20
MAX_SEARCHED_ELEMENTS = 100_000
MAX_KEY_CHARS = 40

# For each container around a value, outermost first: its type, and the value's key or index.
type _Path = list[tuple[type, Any]]


def with_position(error: EncodeError, term: Any, value: Any) -> EncodeError:
    """Return the error for a value that cannot be encoded, with its position in ``term``.

    Only the end of the position is shown, because the outer tuples and lists of a term often belong
    to a protocol and not to the user's data.
    """
    path = _find(term, value, MAX_SEARCHED_DEPTH, iter(range(MAX_SEARCHED_ELEMENTS))) or []
    kinds = [kind for kind, _key in path]
    if dict in kinds:
        path = path[kinds.index(dict) :]
    elif kinds[-1:] == [list]:
        path = path[-1:]
    else:
        return error

    position = "".join(f"[{_format_key(key)}]" for _kind, key in path)
    return EncodeError(f"{error} (found in ...{position})")


def _find(term: Any, value: Any, depth: int, budget: Iterator[int]) -> _Path | None:
    if term is value:
        return []
    kind = dict if isinstance(term, Mapping) else type(term)
    if not depth or kind not in (dict, list, tuple):
        return None

    elements = term.items() if kind is dict else enumerate(term)
    for (key, element), _ in zip(elements, budget, strict=False):
        path = _find(element, value, depth - 1, budget)
        if path is not None:
            return [(kind, key), *path]
    return None


def _format_key(key: Any) -> str:
    return safe_repr(key, MAX_KEY_CHARS) if type(key) in (str, bytes, int, Atom) else "..."
