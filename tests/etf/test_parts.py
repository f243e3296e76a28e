"""Terms with large binaries: both codecs agree on them, and neither copies those binaries."""

import tracemalloc
from random import Random

import pytest

from barnacle_trio.etf import Atom, EncodeError, ImproperList, Limits, Map, _speed, decode, encode
from barnacle_trio.etf._encode import LARGE_BINARY_BYTES, encode_bare
from barnacle_trio.etf._split import decode_split
from tests.fuzz.mutation import mutated
from tests.fuzz.parts import BINARIES, assert_same_decoding, assert_same_encoding
from tests.fuzz.terms import EXAMPLES
from tests.support.scale import scaled

LARGE = b"L" * LARGE_BINARY_BYTES
MEDIUM = b"M" * 5000
SCALARS = (1, -300, 2**40, 2.5, None, Atom("one"), Atom("two"), "é", b"", (), [], {})

each_seed = pytest.mark.parametrize("seed", range(scaled(20, 1000)))


def random_term(rng, leaves):
    """Return a term that has `LARGE` in one place, among a random choice of ``leaves``."""
    term = LARGE
    for _ in range(rng.randrange(1, 4)):
        items = rng.choices(leaves, k=rng.randrange(4))
        items.insert(rng.randrange(len(items) + 1), term)
        term = rng.choice([items, tuple(items), dict(enumerate(items)), ImproperList(items, 0)])
    return term


def limits_around(size):
    """Yield limits below, at and above what a `random_term` of ``size`` bytes needs."""
    ranges = {
        "max_bytes": (100, size // 2, size - 1, size, size + 1),
        "max_elements": range(26),
        "max_depth": range(5),
        "max_atoms": range(5),
        "max_bignum_bytes": range(5, 9),
    }
    for name, values in ranges.items():
        for value in values:
            yield Limits(**{name: value})


@each_seed
def test_codecs_encode_alike_at_each_limit(seed):
    rng = Random(seed)
    term = random_term(rng, [*SCALARS, *BINARIES[:-1], rng.choice(EXAMPLES)])

    for limits in limits_around(len(encode(term))):
        assert_same_encoding(term, limits)


@each_seed
def test_codecs_decode_alike_at_each_limit(seed):
    data = encode(random_term(Random(seed), SCALARS))
    before, after = data.split(LARGE)

    assert decode_split(before, LARGE, after, Limits()) == decode(data)
    for limits in limits_around(len(data)):
        assert_same_decoding(before, LARGE, after, limits)


@each_seed
def test_codecs_decode_damaged_terms_alike(seed):
    rng = Random(seed)
    before, after = encode(random_term(rng, SCALARS)).split(LARGE)

    for _ in range(20):
        assert_same_decoding(mutated(before, rng), LARGE, after, Limits())
        assert_same_decoding(before, LARGE, mutated(after, rng), Limits())


@pytest.mark.parametrize("large", BINARIES[:4], ids=["bytes", "bytearray", "ASCII", "other text"])
def test_large_binary_stays_in_the_compiled_codec(large, monkeypatch):
    content = large.encode() if isinstance(large, str) else bytes(large)
    scores = [0.5] * 1000
    if _speed.COMPILED:
        monkeypatch.delattr("barnacle_trio.etf._encode.encode_in_python")
        monkeypatch.delattr("barnacle_trio.etf._split.decode_bare")

    before, after = encode((large, scores)).split(content)
    decoded = decode_split(before, content, after, Limits())

    assert decoded == (content, scores)
    assert decoded[0] is content


@pytest.mark.parametrize("position", [0, 10, 20])
def test_medium_binaries_beside_a_large_one_are_not_copied(position):
    term = [MEDIUM] * 20
    term.insert(position, LARGE)

    assert sum(part is MEDIUM for part in encode_bare(term).parts) == 20


def test_large_binary_can_be_in_the_key_of_a_map():
    term = {(LARGE,): 1}

    assert decode(encode(term)) == term
    assert Map({LARGE: 1})[LARGE] == 1


def test_term_without_a_large_binary_is_not_split():
    assert type(encode_bare([MEDIUM] * 100)) is bytes


@pytest.mark.parametrize(
    "term",
    [("x" * 10**6, "é" * 10**6, 2**64), {(0, 0): bytearray(10**6)}],
    ids=["large integer", "tuple key"],
)
def test_compiled_codec_declines_before_it_copies_large_items(term):
    tracemalloc.start()
    try:
        assert _speed.write_term(b"", term, Limits()) is None
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 10**6


def test_large_text_with_a_surrogate_is_refused():
    with pytest.raises(EncodeError, match="lone surrogates"):
        encode(BINARIES[-1])
