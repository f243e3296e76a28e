"""The changes that a deployment makes to a signature, and which versions can take which calls."""

import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache

from barnacle_trio import remote


@dataclass
class Message:
    """An argument, a result or an item."""

    call: int
    run: int = 0
    index: int = 0
    padding: bytes = b""


class ListedError(Exception):
    pass


class UnlistedError(Exception):
    pass


def original(request: Message, cents: int = 0): ...
def inserted(request: Message, fee: int = 0, cents: int = 0): ...
def reordered(request: Message, cents: int = 0, fee: int = 0): ...
def renamed(request: Message, amount: int = 0): ...
def required(request: Message, cents: int, fee: int): ...
def retyped(request: Message, cents: list[int] = ()): ...


# The old and the new version.
CHANGES = {
    "none": (original, original),
    "insert": (original, inserted),
    "remove": (inserted, original),
    "reorder": (inserted, reordered),
    "rename": (original, renamed),
    "move": (original, original),
    "require": (original, required),
    "retype": (original, retyped),
}


_signature_of = cache(inspect.signature)


@dataclass(frozen=True)
class Version:
    change: str
    is_new: bool

    @property
    def signature(self) -> inspect.Signature:
        return _signature_of(CHANGES[self.change][self.is_new])

    @property
    def module(self) -> str:
        return "billing" if self.change == "move" and self.is_new else "shop"

    def arguments(self, call: int) -> list:
        """Return a distinct value for each parameter after the request."""
        _request, *parameters = self.signature.parameters.values()
        numbers = enumerate(parameters, start=10 * call + 1)
        return [number if p.annotation is int else [number] for number, p in numbers]

    def meaning(self, args, kwargs) -> dict:
        """Return the arguments other than the request and defaults, by name."""
        values = self.signature.bind(None, *args, **kwargs).arguments
        return {name: value for name, value in values.items() if value}

    def can_take(self, values: dict) -> bool:
        """Return whether this version can run a call with this `meaning`."""
        _request, *parameters = self.signature.parameters.values()
        by_name = {p.name: p for p in parameters}
        return values.keys() <= by_name.keys() and all(
            (p.annotation is int) == (type(values[name]) is int)
            if name in values
            else p.default is not p.empty
            for name, p in by_name.items()
        )


@cache
def declare(name: str, version: Version, max_concurrent: int):
    """Return a remote function without an implementation. Only ``items`` is a generator."""

    def stub(): ...

    result = Iterator[Message] if name == "items" else Message
    stub.__module__ = version.module
    stub.__signature__ = version.signature.replace(return_annotation=result)
    stub.__annotations__ = {
        **CHANGES[version.change][version.is_new].__annotations__,
        "return": result,
    }
    return remote(stub, name=name, max_concurrent=max_concurrent, raises=ListedError)
