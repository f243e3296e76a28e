"""The Python classes for terms, and values that cannot be encoded."""

import copy
import dataclasses
import enum
import sys
from collections import OrderedDict, defaultdict
from types import MappingProxyType
from typing import NamedTuple

import pytest

from barnacle_trio import Atom, BitString, EncodeError, Export, NodeName
from barnacle_trio._base import errors as _errors
from barnacle_trio.etf import Fun, ImproperList, Limits, Map, Pid, Port, Reference, decode, encode

NODE = Atom("a@b")


def test_atom_is_not_a_str():
    text = "ok"
    assert Atom("ok") != text
    assert not isinstance(Atom("ok"), str)
    assert Atom("ok") is Atom("ok")
    assert Atom("ok") != Atom("error")
    assert {Atom("ok"): 1}[Atom("ok")] == 1
    assert repr(Atom("ok")) == "Atom('ok')"
    assert Atom(NodeName("a@b")) is Atom("a@b")
    assert type(Atom(NodeName("c@d")).name) is str


def test_atom_pattern_matching():
    atom = Atom("ok")
    match decode(encode((atom, Atom("enoent")))):
        case (Atom("ok"), Atom(name=reason)):
            assert reason == "enoent"
        case _:
            pytest.fail("the pattern did not match")


def test_atom_is_immutable():
    atom = Atom("ok")
    with pytest.raises(AttributeError):
        atom.name = "error"
    with pytest.raises(AttributeError):
        del atom.name
    assert copy.copy(atom) is atom
    assert copy.deepcopy([atom])[0] is atom


def test_identifiers_compare_by_all_fields():
    made, again = (
        [
            term
            for last in (0, 1)
            for term in (
                Pid(NODE, 1, 2, last),
                Reference(NODE, 1, (2, last)),
                Port(NODE, 1, last),
                Export(Atom("m"), Atom("f"), last),
            )
        ]
        for _ in range(2)
    )
    assert made == again
    assert len({*made, *again}) == len(made)
    assert copy.deepcopy(made) == made
    match pid := Pid(NODE, 1, 2, 3):
        case Pid(Atom(node), number):
            assert (node, number) == ("a@b", 1)
    assert repr(pid) == "Pid(node=Atom('a@b'), id=1, serial=2, creation=3)"
    with pytest.raises(dataclasses.FrozenInstanceError):
        pid.id = 5


def test_improper_list_stores_tuple():
    assert ImproperList([1, 2], 3) == ImproperList((1, 2), 3)
    assert hash(ImproperList([1], 2)) == hash(ImproperList((1,), 2))
    assert repr(ImproperList([1], Atom("t"))) == "ImproperList((1,), Atom('t'))"


def test_map_accepts_any_key():
    term = Map([(1, "a"), (1.0, "b"), (True, "c"), ([1], "d"), ({1: [2]}, "e")])
    assert len(term) == 5
    assert [term[1], term[1.0], term[True], term[[1]], term[{1: [2]}]] == list("abcde")
    assert 2 not in term
    assert object() not in term
    assert term.get([2]) is None
    assert [key for key, _value in term.items()] == list(term)
    assert list(term.values()) == list("abcde")
    assert term == Map(reversed(list(term.items())))
    assert term != Map([*list(term.items())[:4], ({1: [2]}, "x")])
    assert Map({"k": 1}) == {"k": 1} == Map({b"k": 1})
    assert Map({"k": 1}) != {"k": 1, object(): 2}
    assert Map() == {}
    assert Map() != []
    assert repr(Map([([], 1)])) == "Map([([], 1)])"
    with pytest.raises(TypeError, match="unhashable"):
        hash(term)
    with pytest.raises(EncodeError, match="same term"):
        Map([("a", 1), (b"a", 2)])


class Colour(enum.IntEnum):
    RED = 7


class Word(enum.StrEnum):
    HI = "hi"


class Point(NamedTuple):
    x: int
    y: int


class Loud(str):
    __slots__ = ()

    def __str__(self):
        return self.upper()


@pytest.mark.parametrize(
    ("term", "decoded"),
    [
        ("text", b"text"), (Atom("true"), True), (Atom("nil"), None), (Colour.RED, 7),
        (Word.HI, b"hi"), (Loud("hi"), b"hi"), (NodeName("a@b"), b"a@b"), (Point(1, 2), (1, 2)),
        (bytearray(b"x"), b"x"), (memoryview(b"x"), b"x"), (OrderedDict(a=1), {b"a": 1}),
        (defaultdict(int, {1: 2}), {1: 2}), (MappingProxyType({1: [2]}), {1: [2]}),
        (Map({1: 2}), {1: 2}),
    ],
    # A repr may contain an address, which differs between runs.
    ids=lambda value: type(value).__name__,
)  # fmt: skip
def test_subclasses_decode_as_base_type(term, decoded):
    for wrapped, expected in ((term, decoded), ([(term,)], [(decoded,)])):
        result = decode(encode(wrapped))
        assert result == expected
        assert type(result) is type(expected)


@pytest.mark.parametrize(
    ("term", "match"),
    [
        (float("inf"), "infinite"),
        (float("nan"), "not a number"),
        ("\ud800", "surrogates"),
        (object(), "object is not a term"),
        ({1, 2}, "set is not a term"),
        (Limits(), "Limits is not a term: convert it with barnacle_trio.to_term.value, type"),
        (1j, "complex is not a term"),
        (Atom, "type is not a term"),
        ({"a": 1, b"a": 2}, "same term"),
        ({None: 1, Atom("nil"): 2}, "same term"),
        ({True: 1, Atom("true"): 2}, "same term"),
        ({("a",): 1, (b"a",): 2}, "same term"),
        ({("\ud800",): 1}, "surrogates"),
        (2 ** (8 * 1785), "integer has 1786 bytes"),
    ],
    ids=lambda value: ascii(value)[:20],
)
def test_unencodable_values(term, match):
    for wrapped in (term, [1, (term,)], {"k": term}, ImproperList([1], term)):
        with pytest.raises(EncodeError, match=match):
            encode(wrapped)


@pytest.mark.parametrize(
    ("term", "ending"),
    [
        ((1, {"rows": [{"score": 1.0}, {"score": float("nan")}]}), "...['rows'][1]['score'])"),
        ((1, [2, 1j]), "(found in ...[1])"),
        ((1, 1j), "barnacle_trio.etf"),
    ],
)
def test_encode_error_names_the_position(term, ending):
    with pytest.raises(EncodeError) as caught:
        encode(term)
    assert str(caught.value).endswith(ending)


def test_encode_error_hides_the_value():
    class Secret:
        def __repr__(self):
            return "hunter2"

    with pytest.raises(EncodeError) as caught:
        encode([Secret()])
    assert "hunter2" not in str(caught.value)
    assert isinstance(caught.value, ValueError)
    assert isinstance(caught.value, _errors.BarnacleError)


@pytest.mark.parametrize(
    ("kind", "arguments"),
    [
        (Atom, ("a" * 256,)), (Atom, ("\N{SNOWMAN}" * 256,)), (Atom, ("\ud800",)),
        (Pid, (NODE, 2**32, 0, 0)), (Pid, (NODE, 0, -1, 0)), (Reference, (NODE, 0, ())),
        (Reference, (NODE, 0, (1,) * 6)), (Reference, (NODE, 0, (2**32,))),
        (Port, (NODE, 2**64, 0)), (Port, (NODE, -1, 0)), (Export, (Atom("m"), Atom("f"), 256)),
        (BitString, (b"x", 0)), (BitString, (b"x", 8)), (BitString, (b"", 3)),
        (ImproperList, ([], 1)), (ImproperList, ([1], [2])),
        (ImproperList, ([1], ImproperList([2], 3))), (Fun, (b"",)), (Fun, (b"p\0\0\0\5",)),
    ],
    ids=lambda value: ascii(value)[-30:],
)  # fmt: skip
def test_invalid_constructor_values(kind, arguments):
    with pytest.raises(EncodeError):
        kind(*arguments)


def test_invalid_constructor_types():
    for make in (
        lambda: Atom(b"ok"),
        lambda: Pid("a@b", 1, 2, 3),
        lambda: Reference("a@b", 1, (2,)),
        lambda: Port("a@b", 1, 2),
        lambda: Export("m", Atom("f"), 2),
        lambda: decode("text"),
    ):
        with pytest.raises(TypeError):
            make()


def test_cyclic_structures():
    cycle = []
    cycle.append(cycle)
    twice = []
    twice += [twice, twice]
    ring = {}
    ring["k"] = (1, [ring])
    for term in (cycle, twice, ring):
        with pytest.raises(EncodeError, match="deeper than 512"):
            encode(term)


def test_shared_structures_count_fully():
    doubling = [1]
    for _ in range(100):
        doubling = [doubling, doubling]
    with pytest.raises(EncodeError, match="more than 1000000 elements"):
        encode(doubling)
    with pytest.raises(EncodeError, match="bytes"):
        encode([bytes(1 << 20)] * 65)
    with pytest.raises(EncodeError, match="bytes"):
        encode(["x" * 200] * 10, limits=Limits(max_bytes=1000))


def test_nested_maps_in_keys():
    term = {1: 2}
    for _ in range(8):
        term = Map([(term, 0)])
    assert decode(encode(term)) == term
    with pytest.raises(EncodeError, match="maps nested more than 8 deep"):
        Map([(term, 0)])


def test_large_binary_is_copied_once():
    data = bytes(8 << 20)
    assert sys.getsizeof(encode(data)) - len(data) < 100
    assert decode(encode(data)) == data
