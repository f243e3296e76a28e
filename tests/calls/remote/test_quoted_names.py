"""`typing` shares ``Optional["Item"]`` among modules, but each function means its own class."""

import sys
from types import ModuleType

import pytest

from barnacle_trio import Atom, from_term
from barnacle_trio.testing import open_client

SOURCE = """
from dataclasses import dataclass
from typing import Optional

from barnacle_trio import remote

class Refused(Exception):
    def __init__(self, item: Optional["Item"]):
        self.item = item

@remote(name=__name__ + "_owner")
def owner(item: Optional["Item"]) -> str:
    return type(item).__module__

@remote(name=__name__ + "_refuse", raises=[Refused])
def refuse() -> None:
    raise Refused(Item(1))

@dataclass
class Item:
    number: int
"""


@pytest.fixture
def modules(monkeypatch):
    made = [ModuleType("mail"), ModuleType("purge")]
    for module in made:
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(SOURCE, vars(module))  # noqa: S102
    return made


def test_parameter_has_the_class_of_its_own_module(modules):
    with open_client(*(module.owner for module in modules)) as client:
        for module in modules:
            assert client.run(module.owner, module.Item(1)) == module.__name__


def test_raised_exception_has_the_class_of_its_own_module(modules):
    with open_client(*(module.refuse for module in modules)) as client:
        for module in modules:
            with pytest.raises(module.Refused) as raised:
                client.run(module.refuse)
            assert raised.value.item == module.Item(1)


def test_gleam_error_has_the_class_of_its_own_module(modules):
    term = (Atom("refused"), (Atom("some"), (Atom("item"), 1)))
    for module in modules:
        assert from_term(term, module.Refused, style="gleam").item == module.Item(1)
