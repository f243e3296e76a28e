"""An attribute that is not a field arrives as it was, or its record is refused."""

import enum
import itertools
import logging
import math
import threading
from dataclasses import dataclass
from functools import cached_property
from typing import Any, ClassVar, NamedTuple
from uuid import uuid4

import attrs
import numpy as np
import pydantic
import pytest

from barnacle_trio import register_conversion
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


@dataclass
class Undeclared:
    table: str


@dataclass
class SetByPostInit:
    table: str

    def __post_init__(self):
        self.dry_run = False


@dataclass(init=False)
class SetByInit:
    table: str

    def __init__(self, table):
        self.table = table
        self.dry_run = False


@attrs.define(slots=False)
class SetByAttrs:
    table: str

    def __attrs_post_init__(self):
        self.dry_run = False


@pydantic.dataclasses.dataclass
class SetByPydantic(SetByPostInit):
    pass


class Slotted:
    __slots__ = ("dry_run",)


@dataclass(slots=True)
class InSlot(Slotted):
    table: str


CLASSES = [
    *(Purge, Inherited, WithClassVar, WithPostInit, WithAttrs, WithPydantic, AsTuple),
    *(Undeclared, SetByPostInit, SetByInit, SetByAttrs, SetByPydantic, InSlot),
]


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


@pytest.mark.parametrize("cls", CLASSES)
def test_record_within_one_that_is_rebuilt(cls):
    @dataclass
    class Plan:
        steps: dict[str, list[cls]]

        def __post_init__(self):
            pass

    plan = Plan({"night": [cls("users"), cls("orders")]})
    assert round_trip(plan, Plan) == plan

    plan.steps["night"][1].dry_run = True
    assert dump_error(plan, Plan).startswith('steps["night"][1].dry_run: ')


@pytest.mark.parametrize("cls", [Purge, SetByPostInit])
def test_record_behind_a_registered_conversion(cls):
    class Sealed:
        def __init__(self, step):
            self.step = step

    @dataclass
    class Plan:
        sealed: Sealed

        def __post_init__(self):
            pass

    register_conversion(Sealed, cls, dump=lambda sealed: sealed.step, load=Sealed)
    plan = Plan(Sealed(cls("users")))
    assert round_trip(plan, Plan).sealed.step.dry_run is False

    plan.sealed.step.dry_run = True
    assert "dry_run: this attribute is not a field" in dump_error(plan, Plan)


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


def test_private_attributes_and_caches_are_accepted():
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
    hit._score = hit.size
    received = round_trip(hit, Hit)
    assert (received.size, hasattr(received, "_score")) == (2, False)


@pytest.mark.parametrize("decorate", [dataclass, attrs.define])
def test_cached_property_of_a_rebuilt_record_is_accepted(decorate):
    @decorate
    class Hit:
        title: str

        def __post_init__(self):
            self._id = uuid4()

        def __attrs_post_init__(self):
            pass

        @cached_property
        def token(self):
            return uuid4()

    hit = Hit("a")
    assert hit.token != round_trip(hit, Hit).token


class Mode(enum.Enum):
    FAST = 1
    SAFE = 2


@dataclass
class Guarded:
    lock: Any
    limit: int = 1


def class_with(create):
    """Return a record class whose constructor sets the attribute ``extra`` to ``create(self)``."""

    @dataclass
    class Job:
        size: int

        def __post_init__(self):
            self.extra = create(self)

        def run(self):
            pass

    return Job


@pytest.mark.parametrize(
    "create",
    [
        lambda job: job.size * 2,
        lambda job: {"sizes": [job.size]},
        lambda job: math.inf - math.inf,
        lambda job: np.array([job.size, np.nan]),
        lambda job: threading.Lock(),
        lambda job: logging.getLogger(f"job.{job.size}"),
        lambda job: {"a": [threading.Lock(), 1]},
        lambda job: Guarded(threading.Lock()),
        lambda job: lambda: job.size,
        lambda job: job.run,
        lambda job: job,
    ],
    ids=itertools.count(),
)
def test_derived_or_incomparable_value_is_accepted(create):
    cls = class_with(create)
    assert round_trip(cls(3), cls).size == 3


@pytest.mark.parametrize(
    ("initial", "changed"),
    [
        (lambda job: [], [1]),
        (lambda job: Mode.FAST, Mode.SAFE),
        (lambda job: None, threading.Lock()),
        (lambda job: threading.Lock(), None),
        (lambda job: int, float),
        (lambda job: math.floor, math.ceil),
        (lambda job: math.nan, 1.0),
        (lambda job: 1.0, math.nan),
        (lambda job: np.zeros(2), np.ones(2)),
        (lambda job: np.zeros(2), np.zeros(1)),
        (lambda job: {"a": [threading.Lock(), 1]}, {"a": [threading.Lock(), 2]}),
        (lambda job: Guarded(threading.Lock()), Guarded(threading.Lock(), 2)),
    ],
    ids=itertools.count(),
)
def test_changed_value_is_refused(initial, changed):
    cls = class_with(initial)
    job = cls(3)
    job.extra = changed
    assert dump_error(job, cls).startswith("extra: ")


def test_id_that_the_constructor_makes_is_refused_with_the_remedy():
    cls = class_with(lambda job: uuid4())
    job = cls(3)
    assert dump_error(job, cls) == (
        "extra: this attribute is not a field of Job, so it would not arrive with the value that "
        "it has here: make it a field, with an annotation. If it need not travel, make it a "
        "property, or start its name with an underscore"
    )


def test_incomparable_object_may_be_added_or_replaced():
    cls = class_with(lambda job: logging.getLogger("jobs"))
    job = cls(3)
    job.extra = logging.getLogger("other")
    job.lock = threading.Lock()
    assert round_trip(job, cls).extra.name == "jobs"


def test_incomparable_value_of_the_class_must_not_be_replaced():
    @dataclass
    class Job:
        policy = object()

    job = Job()
    job.policy = object()
    assert dump_error(job, Job).startswith("policy: ")


def test_attributes_that_an_outer_constructor_sets_are_accepted():
    comparisons = []

    @dataclass
    class Line:
        price: int

    @dataclass
    class Order:
        lines: list[Line]

        def __post_init__(self):
            for position, line in enumerate(self.lines):
                line.position, line.order = position, self

        def __eq__(self, other):
            comparisons.append(other)
            return self.lines == other.lines

        __hash__ = None

    order = Order([Line(price) for price in range(100)])
    assert round_trip(order, Order).lines[7].position == 7
    assert not comparisons  # Comparing the whole order for each line would take quadratic time.

    order.lines[7].position = 0
    assert dump_error(order, Order).startswith("lines[7].position: ")
