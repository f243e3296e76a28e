"""What all conversions have in common, and the shapes by which unions tell terms apart."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol, TypeAlias

from barnacle_trio.etf import Atom, Map

Style: TypeAlias = Literal["elixir", "gleam"]
Convert: TypeAlias = Callable[[Any], Any]

Shape: TypeAlias = tuple[Any, ...]
"""A set of terms: ``(Atom,)`` is every atom, and ``(Atom, Atom("ok"))`` is one of them.

The second element of a tuple's shape is its tag. A struct is ``(STRUCT, its name)``.
"""

STRUCT = Atom("__struct__")
MISSING: Any = object()


@dataclass(slots=True, eq=False)
class Conversion:
    """Converts the values of one annotation. Both functions raise `ConversionError`.

    Args:
      name: the annotation, as error messages show it.
      dump: converts a value to a term.
      load: converts a term to a value.
      classes: the classes of the values.
      shapes: the terms that ``dump`` returns.
      also_loads: the classes of other terms, some of which ``load`` accepts.
      delegates: conversions whose terms ``dump`` returns too, such as the members of a union.
      elements: the conversions within a container: of its items, or of its keys and its values.
      has_constraints: whether this conversion, or one within it, checks constraints.
      unchanged: a class whose instances are their own terms, so that loops can skip the call.
      is_literal: whether the annotation is a `Literal`.
      fields: the fields of a record that is sent as a map.
      dump_key: replaces ``dump`` for the keys of a dict.
      load_key: replaces ``load`` for the keys of a dict.
    """

    name: str
    dump: Convert
    load: Convert
    classes: Set[type] = frozenset()
    shapes: Set[Shape] = frozenset()
    also_loads: Set[type] = frozenset()
    delegates: Sequence[Conversion] = ()
    elements: Sequence[Conversion] = ()
    has_constraints: bool = False
    unchanged: type | None = None
    is_literal: bool = False
    fields: Mapping[str, Conversion] = field(default_factory=dict)
    dump_key: Convert | None = None
    load_key: Convert | None = None

    def all_shapes(self) -> set[Shape]:
        return set(self.shapes).union(*(delegate.all_shapes() for delegate in self.delegates))


class Resolver(Protocol):
    """Provides a container's conversion with the conversions of its elements."""

    style: Style
    is_strict: bool  # See `api.converter_for`.

    def resolve(self, annotation: Any) -> Conversion:
        """Return a conversion. In a recursive type, only its functions and name are set yet."""

    def for_fields(self, *, checks_constraints: bool) -> Resolver:
        """Return the resolver for the fields of a record, which may check constraints itself."""

    def without_constraints(self) -> Resolver:
        """Return a resolver that checks no constraints, not even in the fields of records."""

    def is_in_recursive_type(self) -> bool:
        """Return whether a conversion that is still being created was needed for itself."""

    def when_resolved(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when all conversions that `resolve` has returned are complete."""


def shape_of(term: Any) -> Shape:
    """Return the narrowest shape that contains a term."""
    kind = type(term)
    if kind is Atom or kind is bytes or kind is int or kind is bool:
        return (kind, term)
    if kind is str:
        return (bytes, term.encode(errors="surrogatepass"))
    if kind is tuple and term and type(term[0]) is Atom:
        return (tuple, term[0])
    if is_map(term):
        name = term.get(STRUCT)
        return (STRUCT, name) if type(name) is Atom else (dict,)
    return (kind,)


def is_map(term: Any) -> bool:
    return type(term) is dict or type(term) is Map


def is_struct(term: Any, name: Atom) -> bool:
    return is_map(term) and term.get(STRUCT) is name


_ATOMS_WITH_PYTHON_VALUES = {"nil": None, "true": True, "false": False}


def decoded_atom(name: str) -> Atom | bool | None:
    """Return an atom as the decoder returns it."""
    return _ATOMS_WITH_PYTHON_VALUES.get(name, Atom(name))
