"""``x: str = None``: a parameter or a field accepts None if that is its default."""

from dataclasses import dataclass
from functools import cache
from types import NoneType
from typing import Any

from .base import Conversion, Resolver
from .errors import ConversionError
from .hints import name_of, union_members


@dataclass(frozen=True)
class DefaultsToNone:
    """Wraps the annotation of a parameter such as ``x: str = None``, so that it accepts None."""

    annotation: Any

    def __repr__(self) -> str:
        return name_of(self.annotation)


def needs_none(annotation: Any, resolver: Resolver) -> bool:
    """Return whether a parameter or field that defaults to None needs ``| None`` in its type.

    The result is always False in the Gleam style, where an optional value has a different encoding.
    """
    members = union_members(annotation)
    return resolver.style != "gleam" and NoneType not in members and Any not in members


def defaults_to_none_conversion(hint: DefaultsToNone, resolver: Resolver) -> Conversion:
    conversion = resolver.resolve(hint.annotation)
    return or_none(conversion) if needs_none(hint.annotation, resolver) else conversion


def or_none(other: Conversion) -> Conversion:
    @cache
    def is_nil_unused() -> bool:  # `Atom` and some enums use nil for a value of their own.
        try:
            other.load(None)
        except ConversionError:
            return True
        return False

    def dump(value: Any) -> Any:
        return None if value is None and is_nil_unused() else other.dump(value)

    def load(term: Any) -> Any:
        return None if term is None and is_nil_unused() else other.load(term)

    return Conversion(
        other.name, dump, load, shapes={(NoneType,)}, delegates=[other], unchanged=other.unchanged
    )
