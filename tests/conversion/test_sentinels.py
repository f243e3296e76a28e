"""A sentinel travels as an atom, and pydantic's ``MISSING`` as the absence of a key."""

import enum
from dataclasses import dataclass
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, Field, field_validator
from pydantic_core import MISSING
from typing_extensions import Sentinel  # On Python 3.15, this is the built-in `sentinel`.

from barnacle_trio import Atom, etf, from_term, to_term
from barnacle_trio._conversion.api import converter_for, from_command_line
from tests.conversion.values import (
    annotation_error,
    assert_arrives,
    atom_map,
    dump_error,
    load_error,
    round_trip,
)

NOT_GIVEN = Sentinel("NOT_GIVEN")
_ALL = Sentinel("_ALL")
STYLES = pytest.mark.parametrize("style", ["elixir", "gleam"])

type Limit = int | NOT_GIVEN


@STYLES
@pytest.mark.parametrize(
    ("annotation", "others"),
    [
        (NOT_GIVEN, []),
        (Limit, [1]),
        (str | NOT_GIVEN | None, ["not_given", None]),
        (float | NOT_GIVEN | _ALL | MISSING, [1.5, _ALL, MISSING]),
        (Any | NOT_GIVEN | _ALL, [None, _ALL, "not_given", [1], {"a": 1}, Atom("other")]),
        (Annotated[int | NOT_GIVEN, Field(gt=0)], [1]),
    ],
    ids=str,
)
def test_sentinel_arrives_as_itself(annotation, others, style):
    assert round_trip(NOT_GIVEN, annotation, style) is NOT_GIVEN
    assert_arrives([NOT_GIVEN, *others], list[annotation], style)


def test_term_is_the_name_in_lower_case():
    assert to_term(NOT_GIVEN, Limit) is Atom("not_given")
    assert to_term(_ALL, int | _ALL) is Atom("all")


def test_other_sentinel_is_refused():
    assert dump_error(_ALL, Limit).startswith("expected int | NOT_GIVEN, got an instance of ")
    assert load_error(Atom("all"), Limit) == "expected int | NOT_GIVEN, got an atom"
    assert "cannot be sent under Any" in dump_error(_ALL, Any | NOT_GIVEN)
    assert "cannot be sent under Any" in dump_error(NOT_GIVEN)


def test_atom_of_the_same_name_is_refused_under_any():
    assert "it would arrive as NOT_GIVEN" in dump_error(Atom("not_given"), Any | NOT_GIVEN)


@pytest.mark.parametrize(
    "other", [Atom, enum.Enum("Scope", "ALL"), Sentinel("ALL")], ids=["atom", "enum", "sentinel"]
)
def test_union_with_the_same_atom_is_refused(other):
    assert "look alike as terms" in annotation_error(other | _ALL)


def test_constraint_applies_to_the_other_members():
    assert "greater than 0" in dump_error(0, Annotated[Limit, Field(gt=0)])


@STYLES
def test_field_of_a_dataclass(style):
    @dataclass
    class Query:
        limit: Limit = NOT_GIVEN

    assert_arrives([Query(), Query(3)], list[Query], style)


@pytest.mark.parametrize(
    ("text", "annotation", "value"),
    [
        ("NOT_GIVEN", Limit, NOT_GIVEN),
        ("not_given", Limit, NOT_GIVEN),
        ('[1, "all"]', list[int | _ALL], [1, _ALL]),
        ("all", str | _ALL, "all"),
    ],
)
def test_command_line(text, annotation, value):
    assert from_command_line(text, annotation) == value


class Patch(BaseModel):
    name: str | MISSING = MISSING
    note: str | MISSING | None = MISSING
    size: int | MISSING = 0


class CheckedPatch(Patch):
    strip = field_validator("name")(lambda name: name.strip())


def test_map_omits_a_field_that_is_missing_by_default():
    assert to_term([Patch(note=None)], list[Patch]) == [atom_map(note=None, size=0)]
    assert to_term(Patch(size=MISSING), Patch) == atom_map(size=Atom("missing"))
    assert from_term(atom_map(name=Atom("missing")), Patch) == Patch()


@STYLES
@pytest.mark.parametrize("cls", [Patch, CheckedPatch])
@pytest.mark.parametrize("given", [{}, {"note": None}, {"name": "missing"}, {"size": MISSING}])
def test_model_keeps_what_is_missing_and_unset(cls, given, style):
    term = converter_for(cls, style, for_python=True).dump(cls(**given))
    received = from_term(etf.decode(etf.encode(term)), cls, style=style)
    assert (received, received.model_fields_set) == (cls(**given), set(given))
