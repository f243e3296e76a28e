"""Pydantic's validators run on a plain dataclass and on a `TypedDict`."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple, TypedDict

import attrs
import pydantic
import pytest
from pydantic import BaseModel, Field, computed_field, field_validator, model_validator

from barnacle_trio import Atom, ConversionError, RemoteError, from_term, remote
from barnacle_trio.testing import open_client
from tests.conversion.values import (
    annotation_error,
    assert_arrives,
    atom_map,
    dump_error,
    load_error,
    round_trip,
)


def positive(cents):
    if cents <= 0:
        raise ValueError("must be positive")
    return cents


class Checked:
    check = field_validator("cents")(positive)


@dataclass
class Transfer:
    cents: int
    check = field_validator("cents")(positive)


@dataclass(frozen=True, slots=True, kw_only=True)
class Inherited(Checked):
    cents: int


@dataclass
class Generic[T](Checked):
    cents: T


@dataclass
class Whole:
    cents: int

    @model_validator(mode="after")
    def check(self):
        positive(self.cents)
        return self


@pydantic.with_config(strict=True, alias_generator=str.upper)
@dataclass
class Configured(Checked):
    cents: int


@pydantic.dataclasses.dataclass
class PydanticTransfer:
    cents: int
    check = field_validator("cents")(positive)


@dataclass
class PlainChild(PydanticTransfer):
    pass


class TransferDict(TypedDict):
    cents: int
    check = field_validator("cents")(positive)


class ChildDict(TransferDict):
    pass


CLASSES = [
    Transfer,
    Inherited,
    Generic[int],
    Whole,
    Configured,
    PlainChild,
    TransferDict,
    ChildDict,
]


@pytest.mark.parametrize("style", ["elixir", "gleam"])
@pytest.mark.parametrize("cls", CLASSES, ids=str)
def test_sender_runs_the_validator(cls, style):
    assert_arrives(cls(cents=5), cls, style)
    assert "must be positive" in dump_error(cls(cents=-5), cls, style)
    assert "must be positive" in dump_error([cls(cents=-5)], list[cls], style)


@pytest.mark.parametrize("cls", CLASSES, ids=str)
def test_receiver_runs_the_validator(cls):
    assert "must be positive" in load_error(atom_map(cents=-5), cls)
    assert load_error([atom_map(cents=-5)], list[cls]).startswith("[0]")


@remote
def transfer(value: Transfer) -> int:
    return value.cents


def test_call_does_not_run_with_an_invalid_value():
    with open_client(transfer) as client:
        assert client.run(transfer, Transfer(5)) == 5
        with pytest.raises(ConversionError, match=r"value\.cents: .*must be positive"):
            client.run(transfer, Transfer(-5))
        with pytest.raises(RemoteError, match="must be positive"):
            client.rpc("worker@127.0.0.1", "python", "transfer", atom_map(cents=-5))


def test_field_of_a_model():
    class Order(BaseModel):
        payment: Transfer

    assert_arrives(Order(payment={"cents": 5}), Order)
    assert load_error(atom_map(payment=atom_map(cents=-5)), Order).startswith("payment.cents: ")


def test_value_that_a_validator_would_change_is_refused():
    @dataclass
    class User:
        name: str
        lower = field_validator("name")(lambda name: name.lower())

    assert dump_error(User("Ann"), User).startswith("name: this value would change")
    assert from_term(atom_map(name=b"Ann"), User) == User("ann")


def test_validator_of_a_nested_typed_dict_runs_once():
    class Counter(TypedDict):
        count: int
        add = field_validator("count")(lambda count: count + 1)

    class Model(BaseModel):
        inner: Counter

    class Outer(TypedDict):
        inner: Counter
        keep = field_validator("inner")(lambda inner: inner)

    term = atom_map(inner=atom_map(count=0))
    assert from_term(term, Model).inner == from_term(term, Outer)["inner"] == {"count": 1}


def test_iterable_arrives_as_a_list():
    class Batch(TypedDict):
        rows: Iterable[int]
        check = field_validator("rows")(lambda rows: rows)

    @dataclass
    class Invoice:
        prices: Iterable[int]
        options: dict[str, str] = Field({"type": "generator"})  # noqa: RUF009

        @model_validator(mode="after")
        def check(self):
            positive(sum(self.prices))  # This would exhaust an iterator.
            return self

    assert_arrives(Batch(rows=[1, 2]), Batch)
    assert from_term(atom_map(prices=[1, 2]), Invoice) == Invoice([1, 2], {"type": "generator"})


def test_items_of_a_collection_keep_their_constraints():
    @dataclass
    class Split(Checked):
        cents: int
        shares: Collection[pydantic.PositiveInt]

    assert_arrives(Split(3, [1, 2]), Split)
    assert dump_error(Split(3, [4, -1]), Split).startswith("shares[1]: ")
    assert load_error(atom_map(cents=3, shares=[4, -1]), Split).startswith("shares[1]: ")


def test_field_that_is_no_parameter_keeps_its_constraints():
    @dataclass
    class Payment(Checked):
        cents: int
        attempts: pydantic.PositiveInt = field(default=0, init=False)

    assert_arrives(Payment(3), Payment)
    assert load_error(atom_map(cents=3, attempts=-1), Payment).startswith("attempts: ")


def test_other_features_of_a_dataclass_still_work():
    @dataclass
    class Rich(Checked):
        cents: int
        kind: Atom
        note: str = None
        visits: int = field(default=0, init=False)
        parts: list[Rich] = field(default_factory=list)

        def __post_init__(self):
            self.euros = self.cents / 100

    value = Rich(50, Atom("gift"), parts=[Rich(1, Atom("fee"))])
    value.visits = 3
    received = round_trip(value, Rich)
    assert (received, received.euros) == (value, 0.5)


@pytest.mark.parametrize(
    "decorate", [dataclass, pydantic.dataclasses.dataclass], ids=["plain", "pydantic"]
)
@pytest.mark.parametrize("default", [int, lambda: field(default_factory=int)], ids=["0", "int"])
def test_default_need_not_be_a_valid_input(decorate, default):
    @decorate
    class Tip(Checked):
        cents: int = default()

    assert_arrives(Tip(), Tip)
    assert "must be positive" in load_error(atom_map(cents=-5), Tip)


def test_default_of_a_pydantic_dataclass_may_violate_its_constraint():
    @pydantic.dataclasses.dataclass
    class Tip:
        cents: int = Field(0, gt=0)

    assert_arrives(Tip(), Tip)


def test_other_decorators_of_pydantic_are_no_validators():
    @dataclass
    class Square:
        side: int

        def __init__(self, side):
            self.side = side

        @computed_field
        @property
        def area(self) -> int:
            return self.side**2

    assert_arrives(Square(2), Square)


@attrs.define
class WithAttrs(Checked):
    cents: int


class AsTuple(NamedTuple):
    cents: int
    check = field_validator("cents")(positive)


@dataclass
class OwnInit(Checked):
    cents: int

    def __init__(self, cents):
        self.cents = cents


@pytest.mark.parametrize("cls", [WithAttrs, AsTuple, OwnInit])
def test_validator_that_cannot_run_is_refused(cls):
    assert f"the validator {cls.__name__}.check cannot run" in annotation_error(cls)


def test_class_that_pydantic_refuses_is_refused():
    @pydantic.with_config(extra="allow")
    @dataclass
    class Open(Checked):
        cents: int = field(default=1, init=False)

    assert "pydantic cannot run the validators of Open" in annotation_error(Open)
