"""Readers for the less common tags that contain no other terms, and the atom and pid caches.

A reader takes the data, the offset after the tag, and a `DecodeState`. It returns the value and the
offset after it. Reading past the end raises `IndexError` or `struct.error`, which the decoder turns
into `DecodeError`. The rules follow OTP's "External Term Format", and what OTP 25 and 28 accept.
"""

import re
from collections.abc import Callable, Sequence
from math import isfinite
from struct import Struct
from typing import Any

from . import _tags as tags
from ._errors import DecodeError, LimitExceeded, Limits
from ._terms import (
    MAX_ATOM_CHARACTERS,
    MAX_REFERENCE_WORDS,
    Atom,
    BitString,
    Export,
    Pid,
    Port,
    Reference,
    unchecked_reference,
)

unpack_u16 = Struct("!H").unpack_from
unpack_u32 = Struct("!I").unpack_from
unpack_i32 = Struct("!i").unpack_from
_unpack_u64 = Struct("!Q").unpack_from
_unpack_two_u32 = Struct("!II").unpack_from
_unpack_three_u32 = Struct("!III").unpack_from
_UNPACK_WORDS = {
    count: Struct(f"!{count}I").unpack_from for count in range(1, MAX_REFERENCE_WORDS + 1)
}

_FLOAT_TEXT = re.compile(rb"[+-]?[0-9]+\.[0-9]+(?:[eE][+-]?[0-9]+)?")
_FLOAT_TEXT_BYTES = 31

# The atoms that are decoded to Python constants.
_CONSTANTS: dict[Atom, Any] = {Atom("true"): True, Atom("false"): False, Atom("nil"): None}

# Atoms and pids recur, so they are cached by their encoded form, including the tag. Peers control
# the keys, so the size is bounded: a full cache is cleared, and then refills with recent entries.
MAX_CACHE_ENTRIES = 8192
atom_cache: dict[bytes, Any] = {}  # The values are an `Atom`, `True`, `False` or `None`.
pid_cache: dict[bytes, Pid] = {}


class DecodeState:
    """The limits and the distribution header's atoms that apply while one term is decoded."""

    __slots__ = ("header_atoms", "limits", "new_atoms_allowed")

    def __init__(self, limits: Limits, header_atoms: Sequence[Atom]) -> None:
        self.limits = limits
        self.new_atoms_allowed = limits.max_atoms
        # The atoms in the distribution header, which ATOM_CACHE_REF refers to by index.
        self.header_atoms = header_atoms


type ScalarReader = Callable[[bytes, int, DecodeState], tuple[Any, int]]


def read_exactly(data: bytes, start: int, size: int) -> bytes:
    """Return ``size`` bytes from ``start``, or raise `DecodeError` if there are fewer."""
    chunk = data[start : start + size]
    if len(chunk) != size:
        raise DecodeError(
            f"truncated data: expected {size} bytes at byte {start}, got {len(chunk)}"
        )
    return chunk


# -- atoms ----------------------------------------------------------------------------------------


def cache_atom(data: bytes, start: int, state: DecodeState) -> Any:
    """Decode the SMALL_ATOM_UTF8_EXT whose tag is at ``start``, and add it to the cache."""
    encoded = read_exactly(data, start, 2 + data[start + 1])
    atom = _utf8_atom(encoded[2:], state)
    value = _CONSTANTS.get(atom, atom)

    if len(atom_cache) >= MAX_CACHE_ENTRIES:
        atom_cache.clear()
    atom_cache[encoded] = value
    return value


def _utf8_atom(text: bytes, state: DecodeState) -> Atom:
    state.new_atoms_allowed -= 1
    if state.new_atoms_allowed < 0:
        raise LimitExceeded(
            f"term has more than {state.limits.max_atoms} new atoms (Limits.max_atoms)"
        )

    try:
        name = text.decode()
    except UnicodeDecodeError:
        raise DecodeError("atom name is not valid UTF-8") from None
    if len(name) > MAX_ATOM_CHARACTERS:
        raise DecodeError(f"atom name must have at most 255 characters, got {len(name)}")
    return Atom(name)


def _latin1_atom(text: bytes, state: DecodeState) -> Atom:
    return _utf8_atom(text.decode("latin-1").encode(), state)


def read_atom(data: bytes, offset: int, state: DecodeState) -> tuple[Atom, int]:
    """Read the atom whose tag is at ``offset``.

    Unlike `decode`, this also returns ``true``, ``false`` and ``nil`` as an `Atom`.
    """
    tag = data[offset]
    if tag == tags.SMALL_ATOM_UTF8_EXT:
        end = offset + 2 + data[offset + 1]
        # None is a valid cached value, so `state` serves as the marker for a miss.
        value = atom_cache.get(data[offset:end], state)
        if value is state:
            value = cache_atom(data, offset, state)
        if type(value) is Atom:
            return value, end
        return _utf8_atom(read_exactly(data, offset + 2, data[offset + 1]), state), end

    if tag == tags.ATOM_CACHE_REF:
        return _read_header_atom(data, offset + 1, state)

    if tag in (tags.ATOM_UTF8_EXT, tags.ATOM_EXT):
        (size,) = unpack_u16(data, offset + 1)
        start = offset + 3
    elif tag == tags.SMALL_ATOM_EXT:
        size = data[offset + 1]
        start = offset + 2
    else:
        raise DecodeError(f"expected an atom at byte {offset}, got tag {tag}")

    to_atom = _utf8_atom if tag == tags.ATOM_UTF8_EXT else _latin1_atom
    return to_atom(read_exactly(data, start, size), state), start + size


def _read_header_atom(data: bytes, offset: int, state: DecodeState) -> tuple[Atom, int]:
    index = data[offset]
    count = len(state.header_atoms)
    if index >= count:
        raise DecodeError(f"atom index {index} is out of range: the header has {count} atoms")
    return state.header_atoms[index], offset + 1


def _read_atom_value(data: bytes, offset: int, state: DecodeState) -> tuple[Any, int]:
    value: Any
    value, end = read_atom(data, offset - 1, state)
    # In a reassembled message, a header atom can stand for a large binary (see `fragments`).
    # Looking that up would hash the whole binary.
    if type(value) is Atom:
        value = _CONSTANTS.get(value, value)
    return value, end


# -- numbers and bit strings ----------------------------------------------------------------------


def _read_float_text(data: bytes, offset: int, _state: DecodeState) -> tuple[float, int]:
    text, terminator, _padding = read_exactly(data, offset, _FLOAT_TEXT_BYTES).partition(b"\0")
    if not terminator or not _FLOAT_TEXT.fullmatch(text):
        raise DecodeError("float text is malformed")

    value = float(text)
    if not isfinite(value):
        raise DecodeError("float text is out of range")
    return value, offset + _FLOAT_TEXT_BYTES


def _read_small_big(data: bytes, offset: int, state: DecodeState) -> tuple[int, int]:
    return _read_bignum(data, offset + 1, data[offset], state)


def _read_large_big(data: bytes, offset: int, state: DecodeState) -> tuple[int, int]:
    (size,) = unpack_u32(data, offset)
    return _read_bignum(data, offset + 4, size, state)


def _read_bignum(data: bytes, offset: int, size: int, state: DecodeState) -> tuple[int, int]:
    """Read the sign byte at ``offset``, and the ``size`` digits that follow it."""
    # A truncated integer is malformed rather than too large. `read_exactly` reports that.
    max_size = state.limits.max_bignum_bytes
    if max_size < size < len(data) - offset:
        raise LimitExceeded(
            f"integer has {size} bytes, but the limit is {max_size} (Limits.max_bignum_bytes)"
        )

    number = int.from_bytes(read_exactly(data, offset + 1, size), "little")
    is_negative = data[offset]
    return (-number if is_negative else number), offset + 1 + size


def _read_integer(data: bytes, offset: int, state: DecodeState) -> tuple[int, int]:
    """Read the integer whose tag is at ``offset``."""
    tag = data[offset]
    if tag == tags.SMALL_INTEGER_EXT:
        return data[offset + 1], offset + 2
    if tag == tags.INTEGER_EXT:
        return unpack_i32(data, offset + 1)[0], offset + 5
    if tag == tags.SMALL_BIG_EXT:
        return _read_small_big(data, offset + 1, state)
    raise DecodeError(f"expected an integer at byte {offset}, got tag {tag}")


def _read_bit_binary(
    data: bytes, offset: int, _state: DecodeState
) -> tuple[bytes | BitString, int]:
    (size,) = unpack_u32(data, offset)
    bits = data[offset + 4]
    # No runtime writes an empty bit string, and OTP 28 crashes if one is forwarded inside a fun.
    if not 1 <= bits <= 8 or not size:
        raise DecodeError(f"invalid bit string: {bits} bits in the last of {size} bytes")

    start = offset + 5
    content = read_exactly(data, start, size)
    return (content if bits == 8 else BitString(content, bits)), start + size


# -- pids, references, ports and exports ----------------------------------------------------------


def cache_pid(data: bytes, start: int, state: DecodeState) -> tuple[Pid, int]:
    """Decode and cache the NEW_PID_EXT at ``start``. Return the pid and the offset after it."""
    pid, end = _read_new_pid(data, start + 1, state)
    # Other encodings of the node name are rare, or are only valid with this frame's header.
    if data[start + 1] != tags.SMALL_ATOM_UTF8_EXT:
        return pid, end

    if len(pid_cache) >= MAX_CACHE_ENTRIES:
        pid_cache.clear()
    pid_cache[data[start:end]] = pid
    return pid, end


def _read_new_pid(data: bytes, offset: int, state: DecodeState) -> tuple[Pid, int]:
    node, offset = read_atom(data, offset, state)
    return Pid(node, *_unpack_three_u32(data, offset)), offset + 12


def _read_legacy_pid(data: bytes, offset: int, state: DecodeState) -> tuple[Pid, int]:
    node, offset = read_atom(data, offset, state)
    number, serial = _unpack_two_u32(data, offset)
    return Pid(node, number, serial, _legacy_creation(data, offset + 8)), offset + 9


def _legacy_creation(data: bytes, offset: int) -> int:
    """Read the creation field of a legacy pid, port or reference: one byte, from 0 to 3."""
    creation = data[offset]
    if creation > 3:
        raise DecodeError(f"creation in a legacy encoding must be 0 to 3, got {creation}")
    return creation


def _read_newer_reference(data: bytes, offset: int, state: DecodeState) -> tuple[Reference, int]:
    node, start = read_atom(data, offset + 2, state)
    ids, end = _read_reference_words(data, offset, start + 4)
    (creation,) = unpack_u32(data, start)

    if data[offset + 2] == tags.SMALL_ATOM_UTF8_EXT:
        # This is the encoding that `Reference` would produce, so reuse the bytes.
        return unchecked_reference(node, creation, ids, data[offset - 1 : end]), end
    return Reference(node, creation, ids), end


def _read_new_reference(data: bytes, offset: int, state: DecodeState) -> tuple[Reference, int]:
    node, start = read_atom(data, offset + 2, state)
    ids, end = _read_reference_words(data, offset, start + 1)
    return _legacy_reference(node, _legacy_creation(data, start), ids), end


def _read_legacy_reference(data: bytes, offset: int, state: DecodeState) -> tuple[Reference, int]:
    node, offset = read_atom(data, offset, state)
    creation = _legacy_creation(data, offset + 4)
    return _legacy_reference(node, creation, unpack_u32(data, offset)), offset + 5


def _read_reference_words(data: bytes, count_at: int, start: int) -> tuple[tuple[int, ...], int]:
    """Read a reference's 32-bit ID words at ``start``. Return them and the offset after them.

    ``count_at`` is the offset of the field that says how many words there are.
    """
    (count,) = unpack_u16(data, count_at)
    if not 1 <= count <= MAX_REFERENCE_WORDS:
        raise DecodeError(f"reference must have 1 to 5 words, got {count}")
    return _UNPACK_WORDS[count](data, start), start + 4 * count


def _legacy_reference(node: Atom, creation: int, ids: tuple[int, ...]) -> Reference:
    if ids[0] >= 1 << 18:
        raise DecodeError("the first word of a legacy reference must fit in 18 bits")
    return Reference(node, creation, ids)


def _read_new_port(data: bytes, offset: int, state: DecodeState) -> tuple[Port, int]:
    node, offset = read_atom(data, offset, state)
    return Port(node, *_unpack_two_u32(data, offset)), offset + 8


def _read_v4_port(data: bytes, offset: int, state: DecodeState) -> tuple[Port, int]:
    node, offset = read_atom(data, offset, state)
    (number,) = _unpack_u64(data, offset)
    (creation,) = unpack_u32(data, offset + 8)
    return Port(node, number, creation), offset + 12


def _read_legacy_port(data: bytes, offset: int, state: DecodeState) -> tuple[Port, int]:
    node, offset = read_atom(data, offset, state)
    (number,) = unpack_u32(data, offset)
    return Port(node, number, _legacy_creation(data, offset + 4)), offset + 5


def _read_export(data: bytes, offset: int, state: DecodeState) -> tuple[Export, int]:
    module, offset = read_atom(data, offset, state)
    function, offset = read_atom(data, offset, state)
    arity, offset = _read_integer(data, offset, state)
    if not 0 <= arity <= 255:
        raise DecodeError("arity of an export must be 0 to 255")
    return Export(module, function, arity), offset


READERS: dict[int, ScalarReader] = {
    tags.ATOM_CACHE_REF: _read_atom_value,
    tags.ATOM_EXT: _read_atom_value,
    tags.SMALL_ATOM_EXT: _read_atom_value,
    tags.ATOM_UTF8_EXT: _read_atom_value,
    tags.FLOAT_EXT: _read_float_text,
    tags.SMALL_BIG_EXT: _read_small_big,
    tags.LARGE_BIG_EXT: _read_large_big,
    tags.BIT_BINARY_EXT: _read_bit_binary,
    tags.NEW_PID_EXT: _read_new_pid,
    tags.PID_EXT: _read_legacy_pid,
    tags.NEWER_REFERENCE_EXT: _read_newer_reference,
    tags.NEW_REFERENCE_EXT: _read_new_reference,
    tags.REFERENCE_EXT: _read_legacy_reference,
    tags.NEW_PORT_EXT: _read_new_port,
    tags.V4_PORT_EXT: _read_v4_port,
    tags.PORT_EXT: _read_legacy_port,
    tags.EXPORT_EXT: _read_export,
}
