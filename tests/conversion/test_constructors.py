"""A record is refused if its constructor would change it at the receiver."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime, timedelta, timezone
from typing import Annotated, Any, NamedTuple

import attrs
import numpy as np
import pydantic
import pytest

from barnacle_trio import to_term
from barnacle_trio._conversion.record_classes import inspect_record
from tests.conversion.values import assert_arrives, dump_error, round_trip

Hashed = Annotated[str, pydantic.AfterValidator(lambda password: f"hash of {password}")]


@dataclass
class Price:
    amount: int

    def __post_init__(self):
        self.amount *= 100


@dataclass
class Doubled:
    amount: int

    def __init__(self, amount):
        self.amount = 2 * amount


@dataclass
class Tagged:
    tags: list[str]

    def __post_init__(self):
        self.tags.append("new")


@attrs.define
class Incremented:
    amount: int = attrs.field(converter=lambda amount: amount + 1)


@attrs.define
class Route:
    stops: list[int] = attrs.field(validator=lambda _self, _field, stops: stops.reverse())


class Amount(NamedTuple):
    amount: int


class Negated(Amount):
    def __new__(cls, amount):
        return super().__new__(cls, -amount)


class Login(pydantic.BaseModel):
    passwords: dict[str, list[Hashed]]


class Upload(pydantic.BaseModel):
    data: pydantic.Base64Bytes


@pydantic.dataclasses.dataclass
class Credentials:
    password: Hashed


class Cents:
    def __get__(self, instance, owner):
        return 0 if instance is None else instance.cents

    def __set__(self, instance, value):
        instance.cents = value * 100


@dataclass
class Described:
    amount: int = Cents()


@dataclass
class Assigned:
    password: str

    def __setattr__(self, name, value):
        object.__setattr__(self, name, f"hash of {value}")


class Money(pydantic.BaseModel, str_to_lower=True):
    currency: str = "EUR"


class Code(pydantic.BaseModel):
    text: Annotated[str, pydantic.StringConstraints(strip_whitespace=True)] = " a"


class Event(pydantic.BaseModel):
    payload: pydantic.Json[Any]


class Setting(pydantic.BaseModel):
    value: int | str = pydantic.Field("1", union_mode="left_to_right")


@pytest.mark.parametrize(
    ("value", "position"),
    [
        (Price(1), "[0].amount"),
        (Doubled(1), "[0].amount"),
        (Incremented(1), "[0].amount"),
        (Route([1, 2]), "[0].stops[0]"),
        (Negated(1), "[0].amount"),
        (Login(passwords={"ann": ["secret"]}), '[0].passwords["ann"][0]'),
        (Upload(data=b"WVdKalpBPT0="), "[0].data"),
        (Credentials("secret"), "[0].password"),
        (Described(1), "[0].amount"),
        (Assigned("secret"), "[0].password"),
        (Money(), "[0].currency"),
        (Code(), "[0].text"),
        (Event(payload='"123"'), "[0].payload"),
        (Setting(), "[0].value"),
        (pydantic.RootModel[Hashed]("secret"), "[0]"),
    ],
    ids=lambda item: type(item).__name__,
)
def test_value_that_would_change_is_refused(value, position):
    message = dump_error([value], list[type(value)])
    assert message.startswith(f"{position}: this value would change")
    assert "secret" not in message
    assert "would change" in dump_error(value, type(value), "gleam")


def test_value_that_the_receiver_could_not_rebuild_is_refused():
    assert "receiver could not rebuild" in dump_error(Event(payload="[1]"), Event)


def test_generated_methods_need_no_check():
    mutable = attrs.make_class("Mutable", ["x"], on_setattr=attrs.setters.validate)
    frozen = attrs.make_class("Frozen", ["x"], frozen=True, slots=True)
    slotted = make_dataclass("Slotted", ["x"], frozen=True, slots=True)
    assert not any(inspect_record(cls).may_change_fields for cls in (mutable, frozen, slotted))


def test_check_leaves_the_original_unchanged():
    value = Tagged([])
    assert dump_error(value, Tagged).startswith("tags: ")
    assert value.tags == ["new"]


@dataclass
class Sample:
    name: str
    mean: float
    readings: np.ndarray
    taken_at: datetime
    serial: int = field(init=False)

    def __post_init__(self):
        self.name = self.name.strip()
        self.serial = id(self)


def test_constructor_that_keeps_its_results_is_accepted():
    taken_at = datetime(2026, 1, 2, tzinfo=timezone(timedelta(hours=1), "CET"))
    value = Sample(" a ", math.nan, np.arange(3), taken_at)
    received = round_trip(value, Sample)
    assert (received.name, received.taken_at, received.serial) == ("a", taken_at, value.serial)


def test_nested_records_are_checked_once():
    created = []

    @dataclass
    class Link:
        next: "Link | None"

        def __post_init__(self):
            created.append(self)

    value = None
    for _ in range(10):
        value = Link(value)
    created.clear()
    to_term(value, Link)
    assert len(created) == 10
    assert_arrives(value, Link)


def test_check_in_one_thread_does_not_skip_the_check_in_another():
    is_checking, may_finish = threading.Event(), threading.Event()

    @dataclass
    class Slow:
        def __post_init__(self):
            if threading.current_thread() is not threading.main_thread():
                is_checking.set()
                may_finish.wait(60)

    with ThreadPoolExecutor() as pool:
        future = pool.submit(to_term, Slow(), Slow)
        try:
            while not is_checking.wait(0.01):
                assert not future.done()
            assert "would change" in dump_error(Price(1), Price)
        finally:
            may_finish.set()
