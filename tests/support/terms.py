"""Generate random terms, and compare terms as strictly as Erlang's ``=:=`` does."""

import struct
from functools import cache

from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from barnacle_trio.etf import Atom, BitString, Export, ImproperList, Map, Pid, Port, Reference
from barnacle_trio.etf._encode import canonical
from tests.support.scale import LONG

_U32 = st.integers(0, 2**32 - 1)
_CREATION = st.integers(1, 2**32 - 1)
_TEXT = st.text(st.characters(exclude_categories=["Cs"]))
_ATOMS = (
    st.sampled_from(["ok", "error", "undefined", "", "Elixir.Math", "a b", "\N{SNOWMAN}"])
    | _TEXT.map(lambda text: text[:255])
    | st.just("\N{SNOWMAN}" * 255)  # This needs the long atom encoding.
).map(Atom)
_NODES = st.sampled_from(["a@127.0.0.1", "b@fdaa:0:1::3", "c@host"]).map(Atom)
_BOUNDARY_BITS = st.sampled_from([8, 16, 28, 31, 32, 59, 63, 64, 2040, 2048, 5000])
_LEAVES = st.one_of(
    st.none(),
    st.booleans(),
    st.builds(
        lambda bits, offset, sign: sign * (2**bits + offset),
        *(_BOUNDARY_BITS, st.integers(-2, 2), st.sampled_from([1, -1])),
    ),
    st.integers(),
    st.floats(allow_nan=False, allow_infinity=False),
    _ATOMS,
    st.binary(),
    _TEXT,
    st.builds(BitString, st.binary(min_size=1), st.integers(1, 7)),
    st.builds(Pid, _NODES, _U32, _U32, _CREATION),
    st.builds(Reference, _NODES, _CREATION, st.lists(_U32, min_size=1, max_size=5).map(tuple)),
    st.builds(Port, _NODES, st.integers(0, 2**28 - 1) | st.integers(0, 2**64 - 1), _CREATION),
    st.builds(Export, _ATOMS, _ATOMS, st.integers(0, 255)),
)


@st.composite
def leaves(draw):
    """Draw a term that contains no other term. ``composite`` keeps the strategy's repr short."""
    return draw(_LEAVES)


def _is_not_float_zero(leaf):
    """OTP 25 treats ``0.0`` and ``-0.0`` as one map key; OTP 27 and this package do not."""
    return not (type(leaf) is float and leaf == 0)


def _is_improper_tail(term):
    return not isinstance(term, list | ImproperList)


def _containers(inner, keys):
    short_lists = st.lists(inner, max_size=4)
    pairs = st.lists(
        st.tuples(keys, inner), max_size=4, unique_by=lambda pair: canonical(pair[0])
    ).map(_dict_or_map)
    improper = st.builds(
        ImproperList, st.lists(inner, min_size=1, max_size=3), inner.filter(_is_improper_tail)
    )
    return short_lists | short_lists.map(tuple) | pairs | improper | st.lists(st.integers(0, 255))


def _dict_or_map(pairs):
    """Return a dict of the pairs if a dict can represent them, otherwise a `Map`."""
    try:
        as_dict = dict(pairs)
    except TypeError:
        return Map(pairs)
    return as_dict if len(as_dict) == len(pairs) else Map(pairs)


_SCALAR_KEYS = leaves().filter(_is_not_float_zero)
# Keys that are distinct in Erlang but equal in a dict, such as True, 1 and 1.0.
_COLLIDING_KEYS = st.sampled_from([True, 1, 1.0, False, 0, 2, 2.0, "a", Atom("a")])
_DEEP_KEYS = st.recursive(
    _COLLIDING_KEYS, lambda inner: _containers(inner, _COLLIDING_KEYS), max_leaves=4
)


@st.composite
def keys(draw):
    """Draw a map key, which may be a scalar or a container."""
    return draw(_COLLIDING_KEYS | _SCALAR_KEYS | _DEEP_KEYS)


def terms(max_leaves=12):
    """Return a strategy for every kind of term except closures."""
    return st.recursive(leaves(), lambda inner: _containers(inner, keys()), max_leaves=max_leaves)


@cache
def random_terms(count):
    """Return `count` random terms. They are the same on every run, except in the long version."""
    found = []

    @settings(
        max_examples=count // 10,
        database=None,
        deadline=None,
        derandomize=not LONG,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    @given(st.lists(terms(), min_size=10, max_size=12))
    def collect(batch):
        found.extend(batch)

    while len(found) < count:
        collect()
    return found[:count]


def normalize(term):
    """Return what a term becomes after encoding and decoding."""
    if isinstance(term, str):
        return term.encode()
    if isinstance(term, Atom):
        return {"true": True, "false": False, "nil": None}.get(term.name, term)
    if isinstance(term, tuple | list):
        return type(term)(map(normalize, term))
    if isinstance(term, ImproperList):
        return ImproperList(map(normalize, term.elements), normalize(term.tail))
    if isinstance(term, dict | Map):
        return _dict_or_map([(normalize(key), normalize(value)) for key, value in term.items()])
    return term


def terms_equal(first, second):
    """Return whether two terms have the same types and values at every depth, in any map order."""
    if type(first) is not type(second):
        return False
    if isinstance(first, float):
        return struct.pack("!d", first) == struct.pack("!d", second)
    if isinstance(first, tuple | list):
        return len(first) == len(second) and all(map(terms_equal, first, second, strict=True))
    if isinstance(first, ImproperList):
        return terms_equal(first.elements, second.elements) and terms_equal(first.tail, second.tail)
    if isinstance(first, dict | Map):
        unmatched = list(second.items())
        for pair in first.items():
            for index, candidate in enumerate(unmatched):
                if terms_equal(pair, candidate):
                    del unmatched[index]
                    break
            else:
                return False
        return not unmatched
    return bool(first == second)
