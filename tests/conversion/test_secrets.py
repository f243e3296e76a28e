"""Errors are logged and sent to other nodes, so they show types and positions, but no values."""

from dataclasses import dataclass
from datetime import date
from ipaddress import IPv4Address
from typing import Annotated, Literal

import attrs
import pydantic
import pytest

from barnacle_trio import Atom, etf, to_term
from tests.conversion.values import State, atom_map, dump_error, load_error


def reject(value):
    raise ValueError(f"{value} is wrong, and so is {value!r}")


@dataclass
class Login:
    passwords: list[str]

    def __post_init__(self):
        IPv4Address(self.passwords[0])  # Its message quotes a part of the text, and all of it.


@attrs.define
class Pin:
    number: int = attrs.field(validator=attrs.validators.lt(1000))


@pytest.mark.parametrize("term", [b"4711", "4711", 4711, 4711.5, Atom("4711")], ids=repr)
@pytest.mark.parametrize("annotation", [bool, State, Literal["a"], list[int] | date], ids=str)
def test_mismatch_shows_only_the_type(term, annotation):
    assert "4711" not in load_error(term, annotation) + dump_error(term, annotation)


@pytest.mark.parametrize(
    ("term", "annotation", "rest"),
    [
        (atom_map(passwords=[b"1.2.3.x4711"]), Login, "Only decimal digits"),
        (atom_map(passwords=[b"4711\\'\n"]), Login, "Expected 4 octets"),
        (atom_map(passwords=[b"4711" * 1000]), Login, "AddressValueError"),
        (atom_map(number=4711), Pin, "'number' must be < 1000"),
        (b"x4711", Annotated[str, pydantic.AfterValidator(reject)], "is wrong"),
        (b"//ann:4711@host", pydantic.PostgresDsn, "a valid PostgresDsn"),
        (to_term(date.min) | atom_map(year=47110), date, "year"),
        (etf.Map([(Atom("4711"), 1), (b"4711", 2)]), dict[str, int], "2 keys are equal"),
    ],
    ids=lambda item: str(item)[:20],
)
def test_message_of_other_code_is_shown_without_the_value(term, annotation, rest):
    message = load_error(term, annotation)
    assert "4711" not in message
    assert rest in message
