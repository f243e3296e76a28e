"""Compare the two codecs on terms with large binaries: their bytes, their values and their errors.

An input has two bytes that select a limit and its value, followed by a small term. If the compiled
extension is not built, both sides run the same code.
"""

import re
from unittest.mock import patch

from barnacle_trio.etf import (
    Atom,
    DecodeError,
    EncodeError,
    ImproperList,
    Limits,
    Pid,
    _speed,
    decode,
    decode_prefix,
    encode,
)
from barnacle_trio.etf._decode import decode_in_python
from barnacle_trio.etf._encode import LARGE_BINARY_BYTES, encode_bare
from barnacle_trio.etf._scalars import atom_cache, pid_cache
from barnacle_trio.etf._split import _ends_with_header, decode_around_binary, decode_split
from tests.fuzz.checks import attempt
from tests.fuzz.terms import EXAMPLES, FOREIGN_ENCODINGS

LIMIT_NAMES = ("max_bytes", "max_elements", "max_depth", "max_atoms", "max_bignum_bytes")
MAX_SPLITS = 4
"""The number of places at which one input is split. This keeps the cost of an input linear."""


def _binaries_of(size):
    """Return each kind of value that is encoded as a binary of ``size`` bytes."""
    data = (bytes(range(251)) * (size // 251 + 1))[:size]
    return data, bytearray(data), "x" * size, "é" * (size // 2) + "x" * (size % 2)


BINARIES = (
    *_binaries_of(LARGE_BINARY_BYTES),
    *_binaries_of(LARGE_BINARY_BYTES - 1),
    *_binaries_of(4096),
    *_binaries_of(4095),
    "x" * LARGE_BINARY_BYTES + "\N{SNOWMAN}",
    "x" * LARGE_BINARY_BYTES + "\ud800",
)
"""Values on both sides of the sizes at which a binary becomes a part. The last one is invalid."""


def python_codec():
    """Return a context manager in which the compiled codec declines every term."""
    return patch.multiple(
        _speed,
        read_around=lambda *_: None,
        read_term=lambda *_: None,
        read_whole=lambda *_: _speed.NO_TERM,
        write_term=lambda *_: None,
    )


def outcome(function, *args, **options):
    """Return the result of a call, or the type and the message of its error."""
    try:
        return function(*args, **options)
    except (DecodeError, EncodeError) as error:
        return type(error), str(error)


def encode_fun(*free_variables, module="m", size_error=0):
    """Return the encoding of a fun, whose declared size is off by ``size_error`` bytes."""
    terms = (Atom(module), 1, 2, Pid(Atom(f"{module}@h"), 1, 2, 3), *free_variables)
    body = bytes(21) + len(free_variables).to_bytes(4)
    body += b"".join(encode(term)[1:] for term in terms)
    return b"\x83p" + (4 + len(body) + size_error).to_bytes(4) + body


_UNUSED_FUN = encode_fun(module="unused")


def _forget_atoms():
    """Make each atom of the next term count towards ``max_atoms``, in both codecs."""
    # The compiled codec remembers its last fun. It also keeps atoms until it sees the cache shrink,
    # so it must see a cache that is not empty first.
    decode_in_python(_UNUSED_FUN, 1, Limits(), ())
    decode(_UNUSED_FUN)
    atom_cache.clear()
    pid_cache.clear()


def assert_same_encoding(term, limits):
    def encode_message():
        body = encode_bare(term, limits=limits, head=b"head")
        return type(body), len(body), bytes(body)

    def outcomes():
        return outcome(encode, term, limits=limits), outcome(encode_message)

    with python_codec():
        expected = outcomes()
    assert outcomes() == expected


def assert_same_decoding(before, binary, after, limits):
    def outcomes():
        _forget_atoms()
        yield outcome(decode_split, before, binary, after, limits)
        if _ends_with_header(before, len(binary), Limits()):
            _forget_atoms()
            yield outcome(decode_around_binary, before[1:], binary, after, limits)

    # Unlike the values, their reprs distinguish 1 from 1.0 and True.
    with python_codec():
        expected = repr(list(outcomes()))
    assert repr(list(outcomes())) == expected


def _choose_limits(data, size):
    """Return the limits that an input selects for its term, which has ``size`` bytes."""
    name = LIMIT_NAMES[data[0] % len(LIMIT_NAMES)]
    return Limits(**{name: size + 1 - data[1] if name == "max_bytes" else data[1]})


def _enlarge(term, depth=8):
    """Replace each binary of one byte with the one of `BINARIES` that this byte selects."""

    def enlarge_all(items):
        return [_enlarge(item, depth - 1) for item in items]

    match term:
        case bytes() if len(term) == 1:
            return BINARIES[term[0] % len(BINARIES)]
        case list() | tuple() if depth:
            return type(term)(enlarge_all(term))
        case dict() if depth:
            return dict(zip(term, enlarge_all(term.values()), strict=True))
        case ImproperList() if depth:
            return ImproperList(enlarge_all(term.elements), _enlarge(term.tail, depth - 1))
    return term


def encoding(data):
    """Enlarge the binaries of a term, and encode it with both codecs."""
    found = attempt(decode_prefix, data, 2)
    if found is not None:
        term = _enlarge(found[0])
        encoded = attempt(encode, term, error=EncodeError)
        assert_same_encoding(term, _choose_limits(data, len(encoded)) if encoded else Limits())


def decoding(data):
    """Split a term wherever it seems to have a binary, and decode it with both codecs.

    The binary stays small, because the decoders never read its content.
    """
    term = data[2:]
    for header in list(re.finditer(b"m\0\0\0(.)", term, re.DOTALL))[:MAX_SPLITS]:
        start = header.end()
        end = start + ord(header[1])
        limits = _choose_limits(data, len(term))
        assert_same_decoding(term[:start], term[start:end], term[end:], limits)


def _seeds_at_each_limit():
    """Return inputs that reach one limit exactly, in the order of `LIMIT_NAMES`."""
    term = encode((Atom("a"), b"\0", [Atom("b"), 2**60, b"\x10", ()]))
    return [bytes(limit) + term for limit in enumerate((1, 7, 2, 2, 8))]


def encoding_seeds():
    binaries = [bytes([index]) for index in range(len(BINARIES))]
    terms = [
        binaries[:-1],
        binaries[-2::-1],
        binaries[-1],
        ([1.5] * 80, binaries[8], binaries[2], 1),
        {1: binaries[6], 2: ImproperList([binaries[3]], binaries[11])},
        *[(binaries[0], example, binaries[10]) for example in EXAMPLES[:4]],
    ]
    return [*_seeds_at_each_limit(), *[b"\0\1" + encode(term) for term in terms]]


def decoding_seeds():
    pair = encode((b"binary", []))[:-1]  # It lacks its second element.
    terms = [
        *[encode((example, b"binary", example)) for example in EXAMPLES[::2]],
        *[pair + foreign[1:] for foreign in FOREIGN_ENCODINGS[5:]],
        encode({b"key": b"m\0\0\0\1a", b"kez": ImproperList([1], b"tail")}),
        pair + b"R\0",
        pair + encode_fun()[1:],
        encode_fun(b"binary"),
        encode_fun(b"binary", size_error=-9),  # This size is right once the binary is replaced.
    ]
    at_max_depth = b"\2\1" + pair + b"i\0\0\0\0"  # An empty tuple, in its long form.
    return [*_seeds_at_each_limit(), at_max_depth, *[b"\0\1" + term for term in terms]]
