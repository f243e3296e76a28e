"""The forms of ``style="gleam"``."""

import math
from dataclasses import dataclass

import pytest

from barnacle_trio import Atom, from_term, to_term
from tests.conversion.values import (
    OutOfStock,
    Pair,
    Point,
    State,
    annotation_error,
    assert_arrives,
    dump_error,
    load_error,
    round_trip,
)

OK, ERROR, SOME, NONE = map(Atom, ("ok", "error", "some", "none"))
POINT = (Atom("point"), 1, 2)


@dataclass
class NotFound:
    pass


@dataclass
class HTTP2Reply:
    status: int


class Declined(Exception):
    reason: str


class Closed(Exception):
    pass


class Late(Exception):
    def __init__(self, days: int):
        super().__init__(days)


class Lost(Exception):
    def __init__(self, item: str):
        super().__init__(f"{item} is lost")


@pytest.mark.parametrize(
    ("value", "annotation", "term"),
    [
        (Point(1, 2), Point, POINT),
        (NotFound(), NotFound, Atom("not_found")),
        (HTTP2Reply(200), HTTP2Reply, (Atom("h_t_t_p2_reply"), 200)),
        (Point(1, 2), Point | Pair | NotFound, POINT),
        (NotFound(), Point | Pair | NotFound, Atom("not_found")),
        (State.PAID_IN_FULL, State, Atom("paid_in_full")),
        (None, None, None),
        (None, int | None, NONE),
        (1, int | None, (SOME, 1)),
        (Point(1, 2), Point | NotFound | None, (SOME, POINT)),
        (1, int | Closed, (OK, 1)),
        (None, Closed | None, (OK, None)),
        (None, int | Closed | None, (OK, NONE)),
        (Closed(), int | Closed, (ERROR, Atom("closed"))),
        (OutOfStock("fig", 2), int | OutOfStock, (ERROR, (Atom("out_of_stock"), b"fig", 2))),
        (Declined("no"), int | Closed | Declined, (ERROR, (Atom("declined"), b"no"))),
        (Late(3), Late, (Atom("late"), 3)),
        ({1}, set[int], (Atom("set"), {1: []})),
    ],
    ids=repr,
)
def test_value_has_gleam_form(value, annotation, term):
    assert to_term(value, annotation, style="gleam") == term
    assert_arrives(value, annotation, "gleam")


def test_exception_gets_its_annotated_attributes():
    assert round_trip(Declined("no"), Declined, "gleam").reason == "no"


def test_exception_that_does_not_keep_its_arguments_is_refused():
    assert dump_error(Lost("fig"), Lost, "gleam") == "item: this field of Lost is missing"


def test_fields_can_be_added_at_the_end():
    assert from_term((*POINT, 3), Point, style="gleam") == Point(1, 2)
    assert from_term((Atom("pair"), 1), Pair, style="gleam") == Pair(1, "default")
    assert from_term((Atom("not_found"), 1), NotFound | Point, style="gleam") == NotFound()
    assert load_error(POINT[:2], Point, "gleam") == "y: this field of Point is missing"


def test_other_forms_are_refused():
    assert load_error(None, int | None, "gleam") == "expected an Option for int | None, got None"
    assert (
        load_error(1, int | Closed, "gleam") == "expected a Result for int | Closed, got an integer"
    )
    assert "with the tag pair" in load_error(POINT, Pair, "gleam")
    assert load_error((Atom("point"), 1, b"a"), Point, "gleam") == "y: expected int, got a string"
    assert "expected a Set" in load_error([1], set[int], "gleam")
    assert "Gleam has no NaN" in dump_error(math.nan, float, "gleam")


def test_variants_that_look_alike_are_refused():
    assert "look alike" in annotation_error(Point | tuple[int, int], "gleam")
