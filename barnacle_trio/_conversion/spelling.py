"""Recognizes misspelled names, whose values a default would otherwise replace silently."""

from collections.abc import Collection, Container, Iterable
from typing import Any

from barnacle_trio._base.formatting import shorten
from barnacle_trio.etf import Atom
from .base import STRUCT
from .errors import ConversionError

# Shorter names that differ in one letter are often different words, like `county` and `country`.
MIN_TYPO_CHARS = 8
MAX_KEY_CHARS = 255  # As for an atom.
MAX_REMEMBERED_KEYS = 500  # For each record class.


def intended_name(typed: str, names: Iterable[str]) -> str | None:
    """Return the name that differs from ``typed`` only in case, ``-`` and ``_``, or None."""

    def letters(name: str) -> str:
        return name.replace("-", "").replace("_", "").lower()

    if typed.startswith("_"):  # Exported data often has an ``_id``, which is no typo for ``id``.
        names = (name for name in names if name.startswith("_"))
    wanted = letters(typed)
    return next((name for name in names if letters(name) == wanted), None)


def _is_typo(typed: str, name: str) -> bool:
    """Return whether two long names differ only in one further letter, or in two swapped ones.

    A replaced letter or a further digit does not count: `offset_x`, `offset_y`, `address` and
    `address2` are all different fields.
    """
    short, long = sorted((typed, name), key=len)
    if len(short) < MIN_TYPO_CHARS or len(long) - len(short) > 1:
        return False

    index = next((i for i, letter in enumerate(short) if letter != long[i]), len(short))
    short, long = short[index:], long[index:]
    is_inserted = long[:1].isalpha() and long[1:] == short
    is_swapped = long[:2].isalpha() and long[:2][::-1] + long[2:] == short
    return is_inserted or is_swapped


class KeyChecker:
    """Refuses a map that has a field of a record under a misspelled key.

    Other unknown keys are accepted, because the sender may have a wider version of the record.
    """

    def __init__(self, record_name: str, fields: Collection[str], *, is_typed_dict: bool) -> None:
        self._record_name = record_name
        self._fields = fields
        self._is_typed_dict = is_typed_dict
        self._harmless_keys: set[Any] = set()  # They resemble no other field.

    def check(self, term: Any, received: Container[str]) -> None:
        """Raise `ConversionError` if a key of ``term`` misspells a field not in ``received``."""
        if type(term) is dict and self._harmless_keys.issuperset(term):
            return

        # Elixir's compiler checks the keys of a struct. A newer version of a `TypedDict` may send
        # a new key, and omit a similar old one.
        may_have_typos = STRUCT not in term and not self._is_typed_dict
        for key in term:
            if type(key) not in (Atom, bytes, str) or key in self._harmless_keys:
                continue
            name = key.name if type(key) is Atom else key
            if len(name) > MAX_KEY_CHARS:
                continue
            name = name.decode(errors="replace") if type(name) is bytes else name

            similar = self._similar_fields(name)
            if not similar and len(self._harmless_keys) < MAX_REMEMBERED_KEYS:
                self._harmless_keys.add(key)
            for field in similar:
                if field not in received and (may_have_typos or intended_name(name, [field])):
                    raise ConversionError(
                        f"{self._record_name} has no field {shorten(name)}: write {field}"
                    )

    def _similar_fields(self, name: str) -> list[str]:
        if name in self._fields:
            return []
        return [f for f in self._fields if intended_name(name, [f]) or _is_typo(name, f)]
