"""Annotations in the style of Python 3.14, and functions that `barnacle serve` can serve."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import date
from typing import Any, Literal, NamedTuple, Optional
from uuid import UUID

from pydantic import BaseModel

from barnacle_trio import remote

type Ids[T = UUID] = list[T]
type Entry[V, K = UUID] = tuple[K, V]
type MaybePage[T] = Page[T] | None
type Open = Literal["new"]
type Stream[T] = Iterator[T]


class Page[T](BaseModel):
    items: list[T]


@dataclass
class Box[T = UUID]:
    item: T


@dataclass
class Reply[T]:
    page: Page[T]


@dataclass
class Event:
    date: date = field(default_factory=date.today)


@dataclass
class Task:
    due: dict[str, date]

    @property
    def date(self):
        return min(self.due.values())

    def dict(self):
        return vars(self)


class Form(NamedTuple):
    annotation: Any
    value: Any
    json: Any


ID, DAY = UUID(int=7), date(2030, 1, 2)
PAGE = Page[UUID](items=[ID])
FORMS = {
    "default_of_alias": Form(Ids, [ID], [str(ID)]),
    "default_of_last_parameter": Form(Entry[int], (ID, 1), [str(ID), 1]),
    "default_of_class": Form(Box, Box(ID), {"item": str(ID)}),
    "model_in_alias": Form(MaybePage[UUID], PAGE, {"items": [str(ID)]}),
    "model_in_dataclass": Form(Reply[UUID], Reply(PAGE), {"page": {"items": [str(ID)]}}),
    "field_named_like_type": Form(Optional[Event], Event(DAY), {"date": str(DAY)}),  # noqa: UP045
    "methods_named_like_types": Form(Task, Task({"a": DAY}), {"due": {"a": str(DAY)}}),
    "alias_in_literal": Form(Literal[Open, "done"], "new", "new"),
}

Everything = tuple[*(form.annotation for form in FORMS.values())]
EVERYTHING = tuple(form.value for form in FORMS.values())


@remote(in_process=True)
def echo_in_process(value: Everything) -> Everything:
    return value


@remote(in_process=True)
def stream_in_process(value: Everything) -> Stream[Everything]:
    yield value


@remote
def show(value: Everything) -> Stream[str]:
    yield repr(value)
