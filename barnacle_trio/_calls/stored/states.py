"""Converts a state to the bytes in its row and back, and refuses whatever would lose data."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from barnacle_trio._base.formatting import shorten
from barnacle_trio._conversion.api import ConversionError, converter_for, within_limits
from barnacle_trio._conversion.base import STRUCT, decoded_atom
from barnacle_trio._conversion.containers import MAP_SET
from barnacle_trio._conversion.hints import class_of, is_typed_dict, unwrap
from barnacle_trio._conversion.unset_fields import UNSET, flags_of_map, without_flags
from barnacle_trio.etf import Atom, DecodeError, EncodeError, Limits, Map, decode, encode
from barnacle_trio.etf._encode import canonical

MAX_BYTES = 256 * 1024  # of a state, a receipt or a planned call, since conversion blocks the loop
LIMITS = Limits(max_bytes=MAX_BYTES)
_MEMBERS = Atom("map")

# By the key of each field: its term, and whether pydantic regards it as not set.
type Fields = dict[Any, tuple[Any, int]]


class StateCodec:
    """Any thread may use it. Its methods raise `ConversionError`, which names the field."""

    def __init__(self, annotation: Any) -> None:
        self._converter = converter_for(annotation, is_strict=True, for_python=True, for_store=True)
        self._fields = {decoded_atom(name): name for name in self._converter.fields}
        self._keys = {*self._fields, UNSET}
        self._may_omit_fields = is_typed_dict(class_of(unwrap(annotation)))

    def decode(self, data: bytes) -> tuple[Any, Fields]:
        """Return a state, and the fields that only a newer version of its class has."""
        try:
            term = decode(data)
        except DecodeError as error:
            raise ConversionError(f"the row is damaged: {error}") from None
        if not self._fields or type(term) is not dict or term.keys() <= self._keys:
            return self._converter.load(term), {}

        fields = _split(term)
        unknown = {key: fields.pop(key) for key in list(fields) if key not in self._fields}
        missing = [name for key, name in self._fields.items() if key not in fields]
        if missing and not self._may_omit_fields:
            key = next(iter(unknown))
            name = shorten(key.name if type(key) is Atom else key)
            raise ConversionError(
                f"the stored value has the field {name}, and the class has {missing[0]!r} instead, "
                "so a value would be lost: keep the old field, and only add fields"
            )
        return self._converter.load(_join(fields)), unknown

    def encode(self, state: Any, unknown: Fields, stored: bytes | None) -> bytes:
        """Return the bytes for a state. ``stored`` are those that it was loaded from, if any."""
        with limited("split it among several keys"):
            term, data = self.dump(state, unknown)
        if data != stored:
            # A change in place passes no validator, but the next load does. It must not fail then.
            self._converter.load(term)
        return data

    def dump(self, state: Any, unknown: Fields) -> tuple[Any, bytes]:
        """Return a state's term, and its bytes, unchecked. This may also raise `EncodeError`."""
        term = within_limits(LIMITS, self._converter.dump, state)
        return term, encode_stably(_join(_split(term) | unknown) if unknown else term)


def _split(record: dict[Any, Any]) -> Fields:
    terms = without_flags(record)
    flags = flags_of_map(record) or bytes(len(terms))
    return {key: (terms[key], flag) for key, flag in zip(terms, flags, strict=True)}


def _join(fields: Fields) -> dict[Any, Any]:
    record = {key: term for key, (term, _flag) in fields.items()}
    flags = bytes(flag for _term, flag in fields.values())
    return record | {UNSET: flags} if any(flags) else record


@contextmanager
def limited(remedy: str) -> Iterator[None]:
    """Explain the error for a value that exceeds `LIMITS`."""
    try:
        yield
    except EncodeError as error:
        # The text for too many bytes refers to `max_message`, which does not change this limit.
        detail = f" ({error})" if error._counted_bytes is None else ""
        raise ConversionError(
            f"it cannot be stored in {MAX_BYTES // 1024} KiB{detail}: {remedy}"
        ) from None


def encode_stably(term: Any) -> bytes:
    """Encode a term within `LIMITS`. Equal sets give equal bytes."""
    data = encode(term, limits=LIMITS)
    # The order of a set differs between processes, so each new owner's first read would be a write.
    return encode(_sort_sets(term)) if MAP_SET.wire in data else data


def _sort_sets(term: Any) -> Any:
    kind = type(term)
    if kind is list or kind is tuple:
        return kind(map(_sort_sets, term))
    if kind is not dict and kind is not Map:
        return term

    if kind is dict and term.get(STRUCT) is MAP_SET and type(term.get(_MEMBERS)) in (dict, Map):
        members = sorted(map(_sort_sets, term[_MEMBERS]), key=canonical)
        return {STRUCT: MAP_SET, _MEMBERS: type(term[_MEMBERS])((key, []) for key in members)}
    return kind((_sort_sets(key), _sort_sets(item)) for key, item in term.items())
