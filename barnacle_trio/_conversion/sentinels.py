"""A `sentinel`, such as pydantic's ``MISSING``, is sent as an atom, like the member of an enum."""

from collections.abc import Sequence
from typing import Any

from .base import Conversion, Resolver, decoded_atom, shape_of
from .errors import mismatch
from .hints import imported_class, name_of


def sentinel_classes() -> set[Any]:
    """Return the built-in class of Python 3.15, and its backport."""
    return {imported_class("builtins", "sentinel"), imported_class("typing_extensions", "Sentinel")}


def is_sentinel(value: Any) -> bool:
    return type(value) in sentinel_classes()


def atom_name(sentinel_name: str) -> str:
    """Return ``not_given`` for ``NOT_GIVEN``, ``_NOT_GIVEN`` and ``<NOT_GIVEN>``."""
    return sentinel_name.strip("<_>").lower()


def sentinel_conversion(sentinel: Any, _resolver: Resolver) -> Conversion:
    name = name_of(sentinel)
    atom = decoded_atom(atom_name(name))

    def dump(value: Any) -> Any:
        if value is not sentinel:
            raise mismatch(name, value)
        return atom

    def load(term: Any) -> Any:
        if term is not atom:
            raise mismatch(name, term)
        return sentinel

    return Conversion(name, dump, load, {type(sentinel)}, {shape_of(atom)}, is_literal=True)


def untyped_or_sentinel(
    name: str, untyped: Conversion, sentinels: Sequence[Any], resolver: Resolver
) -> Conversion:
    """Return the conversion for a union such as ``Any | NOT_GIVEN``, in which `Any` is not enough.

    Under `Any` alone, a sentinel is refused, because the receiver would get a plain atom.
    """
    members = [resolver.resolve(sentinel) for sentinel in sentinels]
    terms = {s: member.dump(s) for s, member in zip(sentinels, members, strict=True)}
    by_shape = {shape_of(term): sentinel for sentinel, term in terms.items()}

    def dump(value: Any) -> Any:
        term = terms[value] if is_sentinel(value) and value in terms else untyped.dump(value)
        if (receiver := by_shape.get(shape_of(term), value)) is not value:
            raise mismatch(name, value, f"it would arrive as {name_of(receiver)}")
        return term

    def load(term: Any) -> Any:
        return by_shape[shape] if (shape := shape_of(term)) in by_shape else untyped.load(term)

    return Conversion(name, dump, load, delegates=[untyped, *members])
