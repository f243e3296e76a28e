"""Each constraint within a record is checked, either by the library or by a pydantic model."""

from dataclasses import dataclass
from typing import Annotated, NamedTuple

import attrs
import pydantic
import pytest
from pydantic import AfterValidator, BeforeValidator, Field, PositiveInt
from typing_extensions import TypedDict

from barnacle_trio import from_term, register_conversion
from tests.conversion.values import assert_arrives, atom_map, dump_error, load_error


def after_start(end, info):
    if end < info.data["start"]:
        raise ValueError("too early")
    return end


def test_model_validates_its_typed_dicts_and_named_tuples_itself():
    class Period(TypedDict):
        start: int
        end: Annotated[int, AfterValidator(after_start)]

    class Guest(NamedTuple):
        name: Annotated[str, BeforeValidator(str.strip), Field(max_length=3)]

    booking = pydantic.create_model("Booking", period=Period, guest=Guest)

    def term(end, name):
        return atom_map(period=atom_map(start=1, end=end), guest=atom_map(name=name))

    assert from_term(term(2, b" Ann "), booking).guest == Guest("Ann")
    assert "too early" in load_error(term(0, b"Ann"), booking)
    assert "at most 3" in load_error(term(2, b"Annie"), booking)


def test_registered_conversion_is_checked_within_a_model():
    class Cents:
        def __init__(self, count):
            self.count = count

    class Price(pydantic.BaseModel, arbitrary_types_allowed=True):
        cents: Cents

    register_conversion(Cents, PositiveInt, dump=lambda cents: cents.count, load=Cents)
    assert from_term(atom_map(cents=1), Price).cents.count == 1
    assert "greater than 0" in load_error(atom_map(cents=0), Price)


@pytest.mark.parametrize("kind", [dataclass, attrs.define, NamedTuple])
def test_field_as_the_default_in_a_plain_record_is_checked(kind):
    class Page(NamedTuple if kind is NamedTuple else object):
        size: int = Field(le=100)

    if kind is not NamedTuple:
        Page = kind(Page)

    assert_arrives(Page(100), Page)
    assert "less than or equal to 100" in dump_error(Page(101), Page)
    assert "less than or equal to 100" in load_error(atom_map(size=101), Page)
