"""An attribute that is not a field never silently arrives with the value of its class."""

from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar, NamedTuple

import attrs
import pydantic
import pytest

from barnacle_trio._conversion import registry
from tests.conversion.values import dump_error, round_trip, use_python_loops


@pytest.fixture(params=["default", "pure"], autouse=True)
def loops(request, monkeypatch):
    monkeypatch.setattr(registry, "_cache", {})
    if request.param == "pure":
        use_python_loops(monkeypatch)


class Options:
    dry_run: bool = False


@dataclass
class Purge:
    table: str
    dry_run = False


@dataclass
class Inherited(Options):
    table: str


@dataclass
class WithClassVar:
    table: str
    dry_run: ClassVar[bool] = False


@dataclass
class WithPostInit(Purge):
    def __post_init__(self):
        assert self.table


@attrs.define(slots=False)
class WithAttrs:
    table: str
    dry_run = False


@pydantic.dataclasses.dataclass
class WithPydantic:
    table: str
    dry_run = False


class Table(NamedTuple):
    table: str


class AsTuple(Table):
    dry_run = False


CLASSES = [Purge, Inherited, WithClassVar, WithPostInit, WithAttrs, WithPydantic, AsTuple]


@pytest.mark.parametrize("style", ["elixir", "gleam"])
@pytest.mark.parametrize("cls", CLASSES)
def test_overridden_attribute_is_refused(cls, style):
    value = cls("users")
    assert round_trip(value, cls, style) == value

    value.dry_run = True
    problem = f"dry_run: this attribute is not a field of {cls.__name__}"
    assert dump_error(value, cls, style).startswith(problem)
    assert dump_error([cls("a"), value], list[cls], style).startswith(f"[1].{problem}")
    assert problem in dump_error({"a": value}, dict[str, cls | None], style)


def test_record_within_one_that_is_rebuilt():
    @dataclass
    class Plan:
        step: WithPostInit

        def __post_init__(self):
            pass

    plan = Plan(WithPostInit("users"))
    plan.step.dry_run = True
    assert dump_error(plan, Plan).startswith("step.dry_run: ")


def test_private_setting_is_refused():
    @dataclass
    class Job:
        _dry_run = False

    job = Job()
    job._dry_run = True
    assert dump_error(job, Job).startswith("_dry_run: ")


def test_value_that_equals_that_of_the_class_is_accepted():
    @dataclass
    class Job:
        limit = 1.5

    job = Job()
    job.limit = float("1.5")  # It is another object.
    assert round_trip(job, Job).limit == 1.5


def test_attribute_that_the_constructor_sets_is_accepted():
    @dataclass
    class Basket:
        prices: list[int]
        total = 0

        def __post_init__(self):
            self.total = sum(self.prices)

    @dataclass
    class Cart:
        basket: Basket

        def __post_init__(self):
            pass

    assert round_trip([Basket([1, 2])], list[Basket])[0].total == 3
    assert round_trip(Cart(Basket([1, 2])), Cart).basket.total == 3


def test_attribute_that_the_constructor_resets_is_refused():
    @dataclass
    class Job:
        dry_run = False

        def __post_init__(self):
            self.dry_run = False

    job = Job()
    job.dry_run = True
    assert dump_error(job, Job).startswith("dry_run: ")


def test_scratch_attributes_and_caches_are_accepted():
    @dataclass
    class Hit:
        title: str
        _words = None

        def words(self):
            self._words = self._words or self.title.split()
            return self._words

        @cached_property
        def size(self):
            return len(self.words())

    hit = Hit("a b")
    hit.score = hit.size
    received = round_trip(hit, Hit)
    assert (received.size, hasattr(received, "score")) == (2, False)
