"""Erlang's `undefined` and `null` stand for a missing value, so they never become text."""

from dataclasses import make_dataclass
from typing import Annotated, Literal

import pytest
from annotated_types import MinLen

from barnacle_trio import Atom, from_term
from tests.conversion.values import atom_map, load_error

pytestmark = pytest.mark.parametrize("word", ["undefined", "null"])


def test_atom_is_refused_as_text(word):
    atom, user = Atom(word), make_dataclass("User", [("name", str)])
    assert f"instead of {word}, send nil" in load_error(atom, str)
    assert f"instead of {word}, send nil" in load_error(atom, str | None)
    assert "expected int | str" in load_error(atom, int | str)
    assert load_error([atom_map(name=atom)] * 20, list[user]).startswith("[0].name: expected str")


def test_word_is_accepted_where_it_is_meant(word):
    atom = Atom(word)
    assert from_term(word.encode(), str) == word
    assert from_term(atom, Literal["undefined", "null"]) == word
    assert from_term(atom, str | Atom) is atom
    assert from_term({atom: 1}, dict[str, int]) == {word: 1}
    assert from_term({atom: 1}, dict[Annotated[str, MinLen(2)], int]) == {word: 1}
