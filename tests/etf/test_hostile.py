"""Decoding hostile terms: resource limits and malformed encodings."""

import ast
import gc
import sys
import time
import tracemalloc
import zlib
from contextlib import contextmanager
from functools import cache
from itertools import product
from pathlib import Path

import pytest

from barnacle_trio import Atom, DecodeError, etf
from barnacle_trio.etf import (
    ImproperList,
    Limits,
    Map,
    Pid,
    _scalars,
    _terms,
    decode,
    decode_prefix,
    encode,
)

VERSION = b"\x83"
MIB = 1024 * 1024


def assert_rejected(data, match=None, **options):
    with pytest.raises(DecodeError, match=match):
        decode(data, **options)


@contextmanager
def memory_limit(memory=2 * MIB):
    """Check that the block's peak memory use stays below ``memory`` bytes."""
    gc.collect()
    tracemalloc.start()
    try:
        yield
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < memory


@pytest.mark.parametrize(
    "opening",
    [b"h\1", b"i\0\0\0\1", b"l\0\0\0\1", b"l\0\0\0\1a\1h\1", b"t\0\0\0\1a\1", b"t\0\0\0\1"],
    ids=["tuple", "large tuple", "list", "tail", "map value", "map key"],
)
def test_million_nesting_levels(opening):
    data = VERSION + opening * 1_000_000
    with memory_limit():
        assert_rejected(data, "deeper than 512")


def test_nesting_ignores_recursion_limit():
    depth = 100_000
    limits = Limits(max_depth=depth)
    data = VERSION + b"h\1" * depth + b"a\7"
    term = decode(data, limits=limits)
    assert encode(term, limits=limits) == data
    for _ in range(depth):  # Unwrap it here, or its destructor would recurse as deeply.
        (term,) = term
    assert term == 7


def test_depth_limit_is_exact():
    data = VERSION + b"h\1" * 512 + b"a\7"
    assert encode(decode(data)) == data
    assert_rejected(VERSION + b"h\1" + data[1:], "deeper than 512")


def test_deep_map_keys_round_trip():
    key = Atom("bottom")
    for _ in range(500):
        key = ImproperList([key], 0)
    limit = sys.getrecursionlimit()
    data = encode(Map([(key, 1)]))
    assert encode(decode(data)) == data
    assert sys.getrecursionlimit() == limit
    assert repr(decode(data))


def test_chained_list_tails_form_one_list():
    count = 50_000
    assert decode(VERSION + b"l\0\0\0\1a\1" * count + b"j") == [1] * count
    assert_rejected(VERSION + b"l\0\0\0\0" * count + b"h", "end inside")


def compressed(plain, declared=None):
    size = len(plain) if declared is None else declared
    return VERSION + b"P" + size.to_bytes(4) + zlib.compress(plain, 9)


@cache
def bomb(size):
    """Return ``size`` compressed zero bytes, without allocating them all."""
    deflater = zlib.compressobj(9)
    block = bytes(MIB)
    return b"".join(deflater.compress(block) for _ in range(size // MIB)) + deflater.flush()


def test_huge_declared_compressed_size():
    with memory_limit():
        assert_rejected(VERSION + b"P\xff\xff\xff\xff" + bomb(MIB), "at most", compressed=True)


@pytest.mark.parametrize("declared", [2, 10_000, MIB])
def test_compression_bomb(declared):
    data = VERSION + b"P" + declared.to_bytes(4) + bomb(32 * MIB)
    with memory_limit(8 * MIB):
        assert_rejected(data, "declared size", compressed=True)


def test_malformed_compressed_terms():
    good = compressed(b"a\1")
    assert decode(good, compressed=True) == 1
    assert_rejected(compressed(b"a\1", 3), "declared size", compressed=True)
    assert_rejected(compressed(b"a\1", 1), "declared size", compressed=True)
    assert_rejected(compressed(b"a\1a\1"), "after the term", compressed=True)
    assert_rejected(VERSION + b"P\0\0\0\2junk", "damaged", compressed=True)
    for end in range(len(good)):
        assert_rejected(good[:end], compressed=True)
    inner = good[1:]
    for around in (compressed(inner), VERSION + b"h\1" + inner, VERSION + b"l\0\0\0\1a\1" + inner):
        assert_rejected(around, "tag 80", compressed=True)


@pytest.mark.parametrize(
    "start", [b"l", b"i", b"t", b"m", b"o", b"M", b"h\xff", b"k\xff\xff", b"w\xff", b"v\xff\xff"]
)
@pytest.mark.parametrize("rest", [b"", b"\0", b"a\1" * 10])
def test_declared_length_exceeds_data(start, rest):
    declared = b"\xff\xff\xff\xff" if len(start) == 1 else b""
    with memory_limit(MIB // 4):
        assert_rejected(VERSION + start + declared + rest)


def test_element_limit():
    limits = Limits(max_elements=1000)
    many = (1001).to_bytes(4)
    for data in (
        b"l" + many + b"j" * 1002,
        b"i" + many + b"j" * 1001,
        b"t" + (501).to_bytes(4) + b"j" * 1002,
        b"l\0\0\0\1j" + b"l" + many + b"j" * 1002,
        b"k\3\xe9" + bytes(1001),
        b"l\0\0\0\1a\1" + b"k\3\xe9" + bytes(1001),
        b"h\5" + (b"k\1\0" + bytes(256)) * 5,
        b"l\0\0\0\1j" * 1001 + b"j",
        b"h\1" * 400 + b"l\0\0\3\0" + b"j" * 0x301,
    ):
        assert_rejected(VERSION + data, "more than 1000 elements", limits=limits)


def test_default_element_limit_is_exact():
    assert (
        len(decode(VERSION + b"l" + (1_000_000).to_bytes(4) + b"a\1" * 1_000_000 + b"j"))
        == 1_000_000
    )
    data = VERSION + b"l" + (1_000_001).to_bytes(4) + b"a\1" * 1_000_001 + b"j"
    with memory_limit():
        assert_rejected(data, "more than 1000000 elements")


def test_byte_limit():
    limits = Limits(max_bytes=100)
    assert decode(encode(b"x" * 94), limits=limits) == b"x" * 94
    assert_rejected(encode(b"x" * 95), "more than 100 bytes", limits=limits)


def test_largest_integer_can_be_printed():
    size = Limits().max_bignum_bytes
    number = decode(VERSION + b"o" + size.to_bytes(4) + b"\1" + b"\xff" * size)
    assert number == -(256**size) + 1
    assert len(repr(number)) > 4000
    assert_rejected(
        VERSION + b"o" + (size + 1).to_bytes(4) + b"\1" + b"\xff" * (size + 1), "integer has"
    )
    data = VERSION + b"o" + (10 * MIB).to_bytes(4) + bytes(10 * MIB + 1)
    with memory_limit():
        assert_rejected(data, "integer has")


def distinct_atoms(count, start=0):
    atoms = b"".join(b"w\x08%08d" % number for number in range(start, start + count))
    return VERSION + b"l" + count.to_bytes(4) + atoms + b"j"


def test_new_atom_limit():
    limits = Limits(max_atoms=1000)
    assert len(decode(distinct_atoms(1000, 1_000_000), limits=limits)) == 1000
    assert_rejected(distinct_atoms(1001, 2_000_000), "more than 1000 new atoms", limits=limits)
    assert Limits().max_atoms == 65_536


def test_atom_and_pid_caches_are_bounded():
    held = Atom("held on to")
    for start in range(0, 30_000, 10_000):
        decode(distinct_atoms(10_000, start))
        pids = b"".join(b"Xw\3a@b" + (start + n).to_bytes(12) for n in range(10_000))
        decode(VERSION + b"l" + (10_000).to_bytes(4) + pids + b"j")
    assert len(_scalars.atom_cache) <= _scalars.MAX_CACHE_ENTRIES
    assert len(_scalars.pid_cache) <= _scalars.MAX_CACHE_ENTRIES
    gc.collect()
    assert len(_terms._atoms) < 3 * _scalars.MAX_CACHE_ENTRIES
    assert Atom("held on to") is held
    assert decode(encode(held)) is held


def test_nested_map_keys_are_cheap():
    def nested(levels, inside):
        for _ in range(levels):
            inside = b"t\0\0\0\1" + inside + b"a\0"
        return VERSION + inside

    filling = b"l" + (20_000).to_bytes(4) + b"a\7" * 20_000 + b"j"
    started = time.process_time()
    for levels in range(1, 8):
        decode(nested(levels, filling))
    assert_rejected(nested(300, filling), "maps nested more than 8 deep")
    assert time.process_time() - started < 5


def test_colliding_integer_keys():
    modulus = sys.hash_info.modulus
    count = 30_000  # Inserting these into a dict would take minutes.
    colliding = b"".join(encode(number * modulus)[1:] + b"a\0" for number in range(1, count + 1))
    data = VERSION + b"t" + count.to_bytes(4) + colliding
    started = time.process_time()
    term = decode(data)
    assert time.process_time() - started < 5
    assert isinstance(term, Map)
    assert len(term) == count
    assert term[5 * modulus] == 0
    assert encode(term) == data


def test_few_collisions_still_give_dict():
    term = dict.fromkeys(product((-1, -2), range(1000)), 0)  # hash(-1) == hash(-2)
    assert type(decode(encode(term))) is dict


INFINITE, NEGATIVE, NAN = "7ff0000000000000", "fff0000000000000", "7ff8000000000000"
OUT_OF_RANGE_FIELDS = {
    b"gw\3a@b" + bytes(8) + b"\4": "creation",
    b"fw\3a@b" + bytes(4) + b"\4": "creation",
    b"ew\3a@b" + bytes(4) + b"\4": "creation",
    b"r\0\1w\3a@b\4" + bytes(4): "creation",
    b"ew\3a@b\0\4\0\0\0": "18 bits",
    b"r\0\1w\3a@b\0\0\4\0\0": "18 bits",
}
MALFORMED = {
    **{b"F" + bytes.fromhex(text): "float" for text in (INFINITE, NEGATIVE, NAN)},
    **{
        b"c" + text.encode().ljust(31, b"\0"): "float"
        for text in ("nan", "inf", "-inf", "", "1", "1.", ".5", "1e5", "1.0e", " 1.0", "1.0 ",
                     "1_0.0", "1.0e400")
    },
    b"c1." + b"3" * 29: "float",  # The text is not terminated.
    b"c1.5\0": "truncated data: expected",
    **{
        b"M" + size.to_bytes(4) + bytes([bits]) + bytes(size): "bits in the last"
        for size, bits in ((1, 0), (1, 9), (1, 255), (0, 0), (0, 1), (0, 8))
    },
    **{
        tag + words.to_bytes(2) + b"w\3a@b" + bytes(rest + 4 * words): "words"
        for tag, rest in ((b"Z", 4), (b"r", 1))
        for words in (0, 6, 7, 65535)
    },
    b"Z\0\5w\3a@b" + bytes(23): "end inside",
    b"qw\1mw\1fb\0\0\1\0": "arity",
    b"qw\1mw\1fb\xff\xff\xff\xff": "arity",
    b"qw\1mw\1fw\1a": "expected an integer",
    b"qw\1ma\1a\1": "expected an atom",
    **OUT_OF_RANGE_FIELDS,
    b"l\0\0\0\1ah": "end inside",
    b"k\0\3hi": "truncated data: expected",
}  # fmt: skip


@pytest.mark.parametrize("data", MALFORMED, ids=lambda data: ascii(data)[2:30])
def test_malformed_term_reports_reason(data):
    assert_rejected(VERSION + data, MALFORMED[data])


@pytest.mark.parametrize(
    "data",
    [
        b"v\1\0" + b"a" * 256,
        b"d\1\0" + b"a" * 256,
        b"v\3\0" + "\N{SNOWMAN}".encode() * 256,
        b"w\1\xff",
        b"w\2\xc0\x80",
        b"w\3\xed\xa0\x80",
        b"w\4\xf4\x90\x80\x80",
    ],
    ids=["long", "long latin-1", "long wide", "not utf-8", "overlong", "surrogate", "beyond"],
)
@pytest.mark.parametrize("inside", [b"", b"X", b"Y", b"q", b"Z\0\1"])
def test_invalid_atoms(data, inside):
    assert_rejected(VERSION + inside + data + bytes(20), "atom")


def test_unsupported_tags():
    known = {67, 70, 77, 82, 88, 89, 90, *range(97, 117), 118, 119, 120}
    for tag in range(256):
        if tag not in known:  # This includes 121, LOCAL_EXT.
            reason = "compressed" if tag == 80 else f"unexpected tag {tag} at byte 1$"
            assert_rejected(VERSION + bytes([tag]) + bytes(60), reason)


@pytest.mark.parametrize("data", [b"", b"\x82a\1", b"\0", b"a\1", b"\x83", b"\x84a\1"])
def test_missing_version_byte(data):
    assert_rejected(data)


def test_trailing_bytes():
    data = encode((1, 2)) + b"\0"
    assert_rejected(data, "1 bytes after the term")
    assert decode(data, trailing=True) == (1, 2)
    assert decode_prefix(data) == ((1, 2), len(data) - 1)


FLOAT_ONE = b"F" + bytes.fromhex("3ff0000000000000")


def map_with_keys(*keys):
    return VERSION + b"t" + len(keys).to_bytes(4) + b"".join(key + b"a\0" for key in keys)


@pytest.mark.parametrize(
    ("key", "again"),
    [
        *(
            (key, key)
            for key in (b"a\1", b"w\1a", b"j", b"m\0\0\0\0", b"l\0\0\0\1a\1j", b"h\1t\0\0\0\0")
        ),
        (b"a\1", b"b\0\0\0\1"),
        (b"w\1a", b"d\0\1a"),
        (b"k\0\1a", b"l\0\0\0\1aaj"),
        (b"t\0\0\0\0", b"t\0\0\0\0"),
        (b"t\0\0\0\2a\1jw\1aj", b"t\0\0\0\2w\1aja\1j"),  # The same map in two orders.
    ],
)
def test_duplicate_map_keys(key, again):
    assert len(decode(map_with_keys(key))) == 1
    assert_rejected(map_with_keys(key, again), "same term")
    assert_rejected(map_with_keys(b"w\1x", key, b"a\2", again), "same term")


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ((b"a\1", FLOAT_ONE, b"w\4true"), [1, 1.0, True]),
        ((b"h\1a\1", b"h\1" + FLOAT_ONE), [(1,), (1.0,)]),
        (
            (b"j", b"t\0\0\0\0", b"h\1j", b"l\0\0\0\1jw\1t"),
            [[], {}, ([],), ImproperList([[]], Atom("t"))],
        ),
    ],
    ids=["equal", "equal inside", "without a hash"],
)
def test_keys_that_need_map(keys, expected):
    term = decode(map_with_keys(*keys))
    assert isinstance(term, Map)
    assert repr(list(term)) == repr(expected)
    assert all(term[key] == 0 for key in expected)


PID = Pid(Atom("a@b"), 1, 0, 0).wire


def fun(free=b"", count=0, size=None, *, pid=PID):
    rest = bytes(21) + count.to_bytes(4) + b"w\1m" + b"a\0" + b"a\0" + pid + free
    return VERSION + b"p" + (len(rest) + 4 if size is None else size).to_bytes(4) + rest


FUN_SIZE = len(fun()) - 2


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        *((fun(size=size), "size") for size in (FUN_SIZE - 1, FUN_SIZE + 1, 2**32 - 1, 0)),
        (fun(count=1), "end inside"),
        (fun(count=256), "256 free variables"),
        (fun(count=2**32 - 1), "free variables"),
        (fun(pid=b"a\0"), "wrong type"),
        (fun(fun(b"j", 1)[1:-1], 1), "end inside|size"),
        # A fun's bytes are forwarded unchanged, and OTP 28 crashes on an empty BIT_BINARY_EXT.
        (fun(b"M\0\0\0\0\0", 1), "bits in the last"),
    ],
)
def test_malformed_funs(data, reason):
    assert_rejected(data, reason)


def test_nested_funs_round_trip():
    inner = fun(b"j", 1)[1:]
    for whole in (fun(), fun(b"a\1j", 2), fun(inner + inner + b"a\1", 3)):
        assert encode(decode(whole)) == whole


def test_codec_cannot_execute_code():
    for module in Path(etf.__file__).parent.glob("*.py"):
        for node in ast.walk(ast.parse(module.read_text())):
            if isinstance(node, ast.Import | ast.ImportFrom):
                names = {alias.name for alias in node.names} | {getattr(node, "module", None)}
                assert not names & {"pickle", "marshal", "shelve", "importlib"}, module
            elif isinstance(node, ast.Name):
                assert node.id not in {"eval", "exec", "compile", "__import__"}, module
