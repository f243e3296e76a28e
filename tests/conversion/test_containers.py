"""Lists, tuples, sets and dicts, with annotations and under `Any`."""

import collections
import math
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from typing import Any

import pytest

from barnacle_trio import Atom, etf, from_term, to_term
from tests.conversion.values import (
    Point,
    State,
    assert_arrives,
    atom_map,
    dump_error,
    load_error,
    round_trip,
    struct,
)


@pytest.mark.parametrize(
    ("value", "annotation"),
    [
        ([1, 2], list[int]),
        ((1, "a", b"a"), tuple[int, str, bytes]),
        ((), tuple[()]),
        ((1, 2, 3), tuple[int, ...]),
        ({Point(1, 2)}, set[Point]),
        (frozenset({frozenset({"a"})}), frozenset[frozenset[str]]),
        ({Point(1, 2): "a"}, dict[Point, str]),
        ({(1, 2): "a"}, dict[tuple[int, ...], str]),
        ({State.OPEN: 1}, dict[State, int]),
        ({Atom("a"): 1}, dict[Atom, int]),
    ],
    ids=repr,
)
@pytest.mark.parametrize("style", ["elixir", "gleam"])
def test_container_arrives(value, annotation, style):
    assert_arrives(value, annotation, style)


def test_tuple_of_any_length_is_sent_as_list():
    assert to_term((1, 2), tuple[int, ...]) == [1, 2]
    assert from_term((1, 2), tuple[int, ...]) == (1, 2)
    assert to_term((1, 2), tuple[int, int]) == (1, 2)


def test_abstract_container_arrives_as_built_in_type():
    assert round_trip(range(2), Sequence[int]) == [0, 1]
    assert type(round_trip(collections.Counter("a"), Mapping[str, int])) is dict
    assert round_trip({"a": 1}.keys(), Set[str]) == {"a"}
    assert dump_error("abc", Sequence[str]) == "expected Sequence, got a string"


@pytest.mark.parametrize(
    ("value", "annotation"),
    [
        ((1,), list[int]),
        ([1], tuple[int]),
        ((1, 2), tuple[int]),
        (frozenset({1}), set[int]),
        ([1], set[int]),
        ([1], dict[str, int]),
    ],
    ids=repr,
)
def test_other_container_is_refused(value, annotation):
    assert dump_error(value, annotation).startswith("expected ")
    assert load_error(value, annotation).startswith("expected ")


def test_errors_have_positions():
    annotation = dict[str, tuple[int, list[int]]]
    assert load_error({b"a": (1, [2, 2.5])}, annotation) == '["a"][1][1]: expected int, got a float'
    assert dump_error({1: (1, [])}, annotation) == "<key>: expected str, got an integer"
    assert dump_error([{1}], list[set[str]]) == "[0].<member>: expected str, got an integer"


def test_keys_that_collide_are_refused():
    assert "equal to" in load_error({Atom("a"): 1, b"a": 2}, dict[str, int])
    assert "equal to" in load_error(etf.Map([(1, 1), (1.0, 2)]))
    assert "equal to" in load_error(struct("MapSet", map=etf.Map([(1, []), (True, [])])))
    assert "the same term" in dump_error({float("nan"): 1, float("nan"): 2}, dict[float, int])


def test_unhashable_key_is_refused():
    assert "must be hashable" in load_error(etf.Map([([1], 2)]))


def test_many_keys_with_one_hash_are_refused():
    keys = etf.Map((number * sys.hash_info.modulus, []) for number in range(100))
    assert "the same hash" in load_error(keys, dict[int, list[int]])
    assert "the same hash" in load_error(struct("MapSet", map=keys), set[int])
    assert_arrives({-1: "a", -2: "b"})  # These two have the same hash.


def test_dict_accepts_keyword_list():
    assert from_term([(Atom("a"), 1)], dict[str, int]) == {"a": 1}
    assert from_term([], dict[str, int] | None) == {}
    assert "equal to" in load_error([(Atom("a"), 1), (Atom("a"), 2)], dict[str, int])


@pytest.mark.parametrize("annotation", [Any, object, dict, dict[Any, Any], dict[str, Any]], ids=str)
def test_atom_keys_arrive_as_str(annotation):
    term = atom_map(dry_run=True, nested=atom_map(mode=Atom("fast")))
    assert from_term(term, annotation) == {"dry_run": True, "nested": {"mode": Atom("fast")}}


def test_keyword_list_stays_a_list_under_any():
    assert from_term([(Atom("name"), b"Ann")]) == [(Atom("name"), "Ann")]


def test_bytes_are_tagged_under_any():
    assert to_term([b"a", "a"]) == [(Atom("$bytes"), b"a"), b"a"]
    assert "not UTF-8" in load_error(b"\xff")


@pytest.mark.parametrize(
    "value", [{Atom("a"): 1}, Atom("nan"), Atom("true"), (Atom("$bytes"), "a")], ids=repr
)
def test_atom_that_would_change_under_any_is_refused(value):
    assert "annotate" in dump_error(value)


def test_infinity_atom_is_a_float_under_any():
    assert from_term(Atom("infinity")) == math.inf


@pytest.mark.parametrize("key", [math.inf, -math.inf, math.nan])
@pytest.mark.parametrize("annotation", [Any, dict, dict[Any, int]], ids=str)
def test_key_that_is_not_finite_needs_an_annotation(key, annotation):
    assert "as dict[float, ...]" in dump_error({0.5: 3, key: 7}, annotation)
    assert_arrives({0.5: 3, key: 7}, dict[float, int])


@pytest.mark.parametrize("annotation", [Collection[int], Iterable[int]], ids=str)
def test_collection_arrives_as_list(annotation):
    for value in ([1], (1,), {1}, range(1, 2), {1: "a"}.keys()):
        assert round_trip(value, annotation) == [1]
    assert "pass its keys()" in dump_error({1: "a"}, annotation)
    assert dump_error(b"a", annotation).startswith("expected ")


def test_iterable_accepts_generator():
    assert round_trip((number for number in (1, 2)), Iterable[int]) == [1, 2]


def test_improper_list_is_refused():
    assert "ImproperList" in load_error(etf.ImproperList([1], 2))


def test_cycle_is_refused():
    value = {"items": []}
    value["items"] += [value, value]
    assert dump_error(value) == '["items"][0]: the value contains itself'


def test_shared_value_is_not_a_cycle():
    shared = [{}]
    assert_arrives([shared, shared, [shared]])


def test_deep_term_is_refused_with_a_short_message():
    def nest(term, depth):
        for _ in range(depth):
            term = [term]
        return term

    assert from_term(nest(b"a", 100)) == nest("a", 100)
    assert "nested too deeply" in load_error(nest(b"a", 5000))
    assert "nested too deeply" in dump_error(nest("a", 5000))
    assert len(load_error(nest(b"\xff", 200))) < 300
