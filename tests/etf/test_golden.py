"""Known encodings: the ones that this codec writes, and the alternatives that it reads."""

import gc
import sys
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import pairwise

import pytest

from barnacle_trio import Atom, BitString, DecodeError, Export, ImproperList, Pid, Port, Reference
from barnacle_trio.etf import Limits, Map, decode, decode_prefix, encode
from barnacle_trio.etf._decode import decode_bare
from tests.support.terms import normalize, random_terms, terms_equal

NODE = Atom("a@b")
NODE_HEX = "7703614062"
PID = Pid(NODE, 1, 2, 3)

# Terms and their encodings, without the version byte.
CANONICAL = [
    (0, "6100"), (255, "61ff"), (256, "6200000100"), (-1, "62ffffffff"), (2**31 - 1, "627fffffff"),
    (-(2**31), "6280000000"), (2**31, "6e040000000080"), (-(2**31) - 1, "6e040101000080"),
    (2**64, "6e0900000000000000000001"), (2**2040 - 1, "6eff00" + "ff" * 255),
    (2**2040, "6f0000010000" + "00" * 255 + "01"), (-(2**2040), "6f0000010001" + "00" * 255 + "01"),
    (1.5, "463ff8000000000000"), (-0.0, "468000000000000000"), (5e-324, "460000000000000001"),
    (None, "77036e696c"), (True, "770474727565"), (False, "770566616c7365"), (Atom(""), "7700"),
    (Atom("ok"), "77026f6b"), (Atom("undefined"), "7709756e646566696e6564"),
    (Atom("\N{LATIN SMALL LETTER E WITH ACUTE}"), "7702c3a9"),
    (Atom("a" * 255), "77ff" + "61" * 255), (Atom("\N{SNOWMAN}" * 255), "7602fd" + "e29883" * 255),
    (b"", "6d00000000"), (b"hi", "6d000000026869"), (b"\xff" * 256, "6d00000100" + "ff" * 256),
    (BitString(b"\xff\xe0", 3), "4d0000000203ffe0"), ((), "6800"), ((1, ()), "680261016800"),
    ((None,) * 255, "68ff" + "77036e696c" * 255), ((0,) * 256, "6900000100" + "6100" * 256),
    ([], "6a"), ([1, [2]], "6c0000000261016c0000000161026a6a"),
    (ImproperList([1, 2], 3), "6c00000002610161026103"),
    (ImproperList([104], b"i"), "6c0000000161686d0000000169"), ({}, "7400000000"),
    ({Atom("a"): 1, b"k": []}, "740000000277016161016d000000016b6a"),
    (Map([(1, 2), (1.0, 3)]), "740000000261016102463ff00000000000006103"),
    (Map([([], 1), ({}, 2)]), "74000000026a610174000000006102"),
    (PID, f"58{NODE_HEX}000000010000000200000003"),
    (Reference(NODE, 7, (1,)), f"5a0001{NODE_HEX}0000000700000001"),
    (Reference(NODE, 7, (1, 2, 3, 4, 5)), f"5a0005{NODE_HEX}00000007" + "0000000{}" * 5),
    (Port(NODE, 2**28 - 1, 7), f"59{NODE_HEX}0fffffff00000007"),
    (Port(NODE, 2**28, 7), f"78{NODE_HEX}000000001000000000000007"),
    (Export(Atom("m"), Atom("f"), 255), "7177016d77016661ff"),
]  # fmt: skip


def from_hex(text):
    return b"\x83" + bytes.fromhex(text.format(1, 2, 3, 4, 5))


@pytest.mark.parametrize(("term", "text"), CANONICAL, ids=lambda value: repr(value)[:24])
def test_canonical_encodings(term, text):
    data = from_hex(text)
    assert encode(term) == data
    assert terms_equal(decode(data), term)


# Alternative and legacy encodings, which are only decoded.
ALTERNATIVE = [
    ("6200000007", 7), ("6e010007", 7), ("6e0000", 0), ("6e0001", 0), ("6e02010500", -5),
    ("6e0102ff", -255),  # Any nonzero sign byte means negative.
    ("6f000000010107", -7), ("6f0000000000", 0),
    ("63" + b"1.50000000000000000000e+00\0\0\0\0\0".hex(), 1.5),
    ("63" + b"-0.0".ljust(31, b"\0").hex(), -0.0), ("6400026f6b", Atom("ok")),
    ("640001e9", Atom("\N{LATIN SMALL LETTER E WITH ACUTE}")), ("73026f6b", Atom("ok")),
    ("7301e9", Atom("\N{LATIN SMALL LETTER E WITH ACUTE}")), ("76000474727565", True),
    ("64000566616c7365", False), ("73036e696c", None), ("6b00026869", [104, 105]), ("6b0000", []),
    ("6c000000006a", []), ("6c000000006107", 7),  # A list without elements is its tail.
    ("6c0000000161016c0000000161026a", [1, 2]), ("6c0000000161016b00026869", [1, 104, 105]),
    ("6c0000000161016c0000000161026103", ImproperList([1, 2], 3)), ("69000000016107", (7,)),
    ("6900000000", ()), ("4d0000000108ff", b"\xff"), ("4d0000000101ff", BitString(b"\x80", 1)),
    (f"67{NODE_HEX}000000010000000203", PID), ("67640003614062000000010000000203", PID),
    ("58640003614062000000010000000200000003", PID),
    (f"65{NODE_HEX}0000000103", Reference(NODE, 3, (1,))),
    (f"720002{NODE_HEX}030000000100000002", Reference(NODE, 3, (1, 2))),
    (f"66{NODE_HEX}0000000503", Port(NODE, 5, 3)),
    (f"78{NODE_HEX}000000000000000500000003", Port(NODE, 5, 3)),
    ("716400016d73016662000000ff", Export(Atom("m"), Atom("f"), 255)),
    ("7177047472756577036e696c6e010003", Export(Atom("true"), Atom("nil"), 3)),
    ("58770474727565000000010000000200000003", Pid(Atom("true"), 1, 2, 3)),
]  # fmt: skip


@pytest.mark.parametrize(("text", "term"), ALTERNATIVE, ids=lambda value: repr(value)[:24])
def test_alternative_encodings(text, term):
    assert terms_equal(decode(from_hex(text)), term)


@pytest.mark.parametrize("count", [50, pytest.param(300, marks=pytest.mark.slow)])
def test_random_terms_round_trip(count):
    """Also covers consecutive terms, other buffer types, and truncated data."""
    for number, (one, other) in enumerate(pairwise(random_terms(count))):
        data, following = encode(one), encode(other)
        term, offset = decode_prefix(b"\x70" + data + following, 1)
        assert terms_equal(term, normalize(one))
        assert encode(term) == data
        assert offset == 1 + len(data)
        assert decode_prefix(data + following, len(data))[1] == len(data + following)
        if number < 100:
            assert terms_equal(decode(bytearray(data)), term)
            assert terms_equal(decode(memoryview(data)), term)
            for end in range(len(data)):
                with pytest.raises(DecodeError):
                    decode(data[:end])


def closure(module, free):
    count = "00000001" if free else "00000000"
    head = "02" + "ab" * 16 + "00000005" + count + module + "6107" + "6200bc614e"
    wire = head + f"58{NODE_HEX}000000000000000000000000" + free
    return from_hex("70" + f"{len(wire) // 2 + 4:08x}" + wire)


def test_closure_round_trips_exactly():
    data = closure("77016d", "6c0000000161016a")
    fun = decode(data)
    assert encode(fun) == data
    assert decode(encode([fun, fun])) == [fun, fun]
    assert repr(fun) == f"<Fun of {len(data) - 1} bytes>"


def test_repeated_closures_count_towards_limit():
    one, other = closure("77016d", ""), closure("77016e", "")
    funs = [decode(encoded) for encoded in (one, one, other, other, one)]
    assert [encode(fun) for fun in funs] == [one, one, other, other, one]
    data = encode(funs)
    assert decode(data, limits=Limits(max_elements=20)) == funs  # Each has three elements.
    with pytest.raises(DecodeError, match="more than 19 elements"):
        decode(data, limits=Limits(max_elements=19))


def test_large_term_restores_gc_state():
    large = encode([(number,) for number in range(20_000)])
    for data in (large, large[:-1]):
        for enabled in (True, False):
            (gc.enable if enabled else gc.disable)()
            try:
                with suppress(DecodeError):
                    decode(data)
                assert gc.isenabled() == enabled
            finally:
                gc.enable()


def test_header_atom_references():
    refs = (Atom("a@b"), Atom("ok"), Atom("true"))
    data = b"h\x04R\x01R\x02XR\0" + PID.wire[-12:] + b"w\x02ok"
    assert decode_bare(data, refs=refs) == ((Atom("ok"), True, PID, Atom("ok")), len(data))
    other = (Atom("c@d"), Atom("no"), Atom("x"))
    assert decode_bare(data, refs=other)[0][2].node == Atom("c@d")
    with pytest.raises(DecodeError, match="index 2 is out of range: the header has 2"):
        decode_bare(data, refs=refs[:2])
    with pytest.raises(DecodeError, match="index 1 is out of range: the header has 0"):
        decode(b"\x83" + data)


def test_large_header_value_is_not_hashed():
    class Large(bytes):
        def __hash__(self):
            raise AssertionError("hashing reads all of it")

    large = Large(b"much")
    assert decode_bare(b"h\2a\1R\0", refs=(large,)) == ((1, large), 6)


def test_closure_with_header_atoms_is_rejected():
    refs = (Atom("m"),)
    whole = closure("77016d", "6a")[1:]
    assert decode_bare(whole, refs=refs)[0] == decode(b"\x83" + whole)
    for dependent in (closure("5200", "6a"), closure("77016d", "5200")):
        with pytest.raises(DecodeError, match="the header has 0 atoms"):
            decode_bare(dependent[1:], refs=refs)


def test_compressed_terms_are_opt_in():
    plain = encode([b"x" * 1000] * 3)[1:]
    data = b"\x83P" + len(plain).to_bytes(4) + zlib.compress(plain)
    assert decode(data, compressed=True) == [b"x" * 1000] * 3
    assert decode(b"\x83" + plain, compressed=True) == [b"x" * 1000] * 3
    assert decode(data + b"more", compressed=True, trailing=True) == [b"x" * 1000] * 3
    with pytest.raises(DecodeError, match="4 bytes after the term"):
        decode(data + b"more", compressed=True)
    for decoder in (decode, decode_prefix):
        with pytest.raises(DecodeError, match=r"is compressed: decode\(\.\.\., compressed=True\)"):
            decoder(data)


def test_threads_share_new_atoms():
    names = [f"shared_{number}" for number in range(10_000)]

    def decode_all(_thread):
        return [decode(b"\x83w" + bytes([len(name)]) + name.encode()) for name in names]

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(2) as pool:
            ours, theirs = pool.map(decode_all, range(2))
    finally:
        sys.setswitchinterval(interval)
    assert [atom.name for atom in ours] == names
    assert all(one is other for one, other in zip(ours, theirs, strict=True))
