"""A `ConversionError` hides the nested values that a constructor's message quotes."""

from dataclasses import dataclass, make_dataclass
from datetime import date
from ipaddress import IPv4Address
from pathlib import PurePosixPath

import attrs
import numpy as np
import pydantic
import pytest

from barnacle_trio import Atom, to_term
from barnacle_trio._conversion import errors
from tests.conversion.values import atom_map, load_error


@dataclass(slots=True)
class Login:
    password: str


@attrs.define
class AttrsLogin:
    password: str


def refusal(value, annotation, write_message):
    """Return the error of a record whose constructor raises ``write_message(value)``."""

    def refuse(self):
        raise ValueError(write_message(self.item))

    cls = make_dataclass("Outer", [("item", annotation)], namespace={"__post_init__": refuse})
    return load_error(atom_map(item=to_term(value, annotation)), cls)


@pytest.mark.parametrize(
    ("value", "annotation", "secret"),
    [
        (Login("made-up"), Login, "made-up"),
        ([AttrsLogin("made-up")], list[AttrsLogin], "made-up"),
        (Atom("made_up"), Atom, "made_up"),
        (date(1987, 6, 5), date, "1987"),
        (PurePosixPath("/home/made-up"), PurePosixPath, "made-up"),
        (IPv4Address("192.0.2.7"), IPv4Address, "192"),
        (pydantic.AnyUrl("db://ann:made-up@host"), pydantic.AnyUrl, "made-up"),
        (np.array([1987, 6]), np.ndarray, "1987"),
        (10**50 + 1987, int, "1987"),
        ({"made-up" * 9: 1}, dict[str, int], "made-up"),
    ],
    ids=lambda item: type(item).__name__,
)
@pytest.mark.parametrize("show", [str, repr])
def test_nested_value_is_hidden(value, annotation, secret, show):
    message = refusal(value, annotation, lambda item: f"cannot use {show(item)}")
    assert "cannot use" in message
    assert secret not in message


def test_names_of_fields_are_shown():
    period = pydantic.create_model("Period", start=int, end=int)
    message = refusal(period(start=9, end=1), period, lambda _: "start must be before end")
    assert message.endswith("start must be before end")


def test_message_is_hidden_if_there_are_too_many_values_to_search(monkeypatch):
    monkeypatch.setattr(errors, "MAX_SEARCHED_VALUES", 10)
    message = refusal([*"abcdefghijkl", "made-up"], list[str], lambda items: items[-1])
    assert message.endswith("a message that may quote one of more than 10 values")


def test_other_field_that_a_validator_quotes_is_hidden():
    class Signup(pydantic.BaseModel):
        password: str
        repeated: str

        @pydantic.field_validator("repeated")
        @classmethod
        def compare(cls, _repeated, info):
            raise ValueError(f"differs from {info.data['password']}")

    message = load_error(atom_map(password=b"made-up", repeated=b"other"), Signup)
    assert message.endswith("differs from <value>")
