"""Enums and `Literal`: types with a fixed set of values."""

from enum import Enum, Flag
from types import NoneType
from typing import Any, get_args

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import cut_middle
from barnacle_trio.etf import Atom
from barnacle_trio.etf import _speed as compiled
from .base import Conversion, Resolver, Shape, decoded_atom, shape_of
from .errors import mismatch
from .hints import name_of
from .scalars import from_numpy_scalar
from .steps import add_shortcuts
from .subclasses import as_exactly, built_in_base


def enum_conversion(cls: type[Enum], _resolver: Resolver) -> Conversion:
    if issubclass(cls, Flag):
        raise ConfigurationError(
            f"{cls.__name__} is a Flag, whose combinations have no names: use a set of Enum "
            "members, or call register_conversion()"
        )

    members: dict[Shape, Enum] = {}
    for name, member in cls.__members__.items():
        if members.setdefault(shape_of(decoded_atom(name.lower())), member) is not member:
            raise ConfigurationError(
                f"two members of {cls.__name__} are named {name.lower()!r} in lower case: "
                "rename one of them"
            )
    terms = {member.name: decoded_atom(member.name.lower()) for member in cls}
    terms_by_id = {id(member): terms[member.name] for member in cls}  # `name` is a slow property.
    choices = cut_middle(", ".join(name.lower() for name in terms))
    value_classes = {type(member.value) for member in cls}

    def dump(value: Any) -> Any:
        if (term := terms_by_id.get(id(value))) is not None:
            return term
        if type(value) is not cls:
            is_raw = type(value) in value_classes  # Django loads such values from the database.
            advice = f"pass the member, {cls.__name__}(value)" if is_raw else ""
            raise mismatch(cls.__name__, value, advice, classes=[cls])
        if value.name not in terms:  # `_missing_` can create further instances.
            raise mismatch(cls.__name__, value, "it is not one of its declared members")
        return terms[value.name]

    def load(term: Any) -> Enum:
        try:
            return members[shape_of(term)]
        except KeyError:
            raise mismatch(cls.__name__, term, f"send one of the atoms {choices}") from None

    conversion = Conversion(cls.__name__, dump, load, {cls}, set(members))
    pairs = [(member, terms[member.name]) for member in cls]
    return add_shortcuts(conversion, compiled.ChoiceLoop, pairs)


def literal_conversion(annotation: Any, resolver: Resolver) -> Conversion:
    name = name_of(annotation)
    terms: dict[tuple[type, Any], Any] = {}  # With the class in the key, 1 differs from True.
    values: dict[Shape, Any] = {}
    for value in get_args(annotation):
        if not isinstance(value, str | bytes | int | Enum | Atom | NoneType):
            raise ConfigurationError(f"{name} may contain only strings, integers and enum members")
        term = terms[type(value), value] = resolver.resolve(type(value)).dump(value)
        if values.setdefault(shape_of(term), value) is not value:
            raise ConfigurationError(f"two values of {name} are the same term: remove one of them")
    classes = {cls for cls, _value in terms}

    def dump(value: Any) -> Any:
        if type(value) not in classes:
            value = from_numpy_scalar(value)
            if (base := built_in_base(type(value))) is not None and base in classes:
                value = as_exactly(base, value)
        if type(value) not in classes or (type(value), value) not in terms:
            raise mismatch(name, value, classes=classes)
        return terms[type(value), value]

    def load(term: Any) -> Any:
        if (shape := shape_of(term)) in values:
            return values[shape]
        if type(term) is Atom and (str, term.name) in terms:
            return term.name
        raise mismatch(name, term)

    also_loads = {Atom} if str in classes else set()
    conversion = Conversion(name, dump, load, classes, set(values), also_loads, is_literal=True)
    pairs = [(value, term) for (_cls, value), term in terms.items()]
    return add_shortcuts(conversion, compiled.ChoiceLoop, pairs)
