"""Functions whose annotations use the types of Python 3.15. Importing this needs that version."""

from collections.abc import Iterator
from typing import TypedDict

from pydantic import BaseModel
from pydantic_core import MISSING

from barnacle_trio import remote

NOT_GIVEN = sentinel("NOT_GIVEN")  # noqa: F821


class Stock(TypedDict, extra_items=int):
    shop: str


class Patch(BaseModel):
    name: str | MISSING = MISSING
    note: str | MISSING | None = MISSING


type Limits = frozendict[str, int]  # noqa: F821
type Values = tuple[Limits, int | NOT_GIVEN, Stock, Patch]

LIMITS = frozendict(a=1)  # noqa: F821
VALUES = (LIMITS, NOT_GIVEN, {"shop": "a", "figs": 3}, Patch(note=None))


def _checked(values):
    assert repr(values) == repr(VALUES)
    return values


@remote
def echo(limits: Limits, count: int | NOT_GIVEN, stock: Stock, patch: Patch) -> Values:
    return _checked((limits, count, stock, patch))


@remote(in_process=True, max_concurrent=1)
def echo_in_process(values: Values) -> Values:
    return _checked(values)


@remote
def repeat(values: Values) -> Iterator[Values]:
    yield _checked(values)
