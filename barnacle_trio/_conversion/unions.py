"""Unions. The shape of a term, or a `Literal` field in it, identifies its member."""

from contextlib import suppress
from decimal import Decimal
from itertools import combinations, product
from types import NoneType
from typing import Any, Literal, get_args, get_origin

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import cut_middle
from barnacle_trio.etf import Atom
from barnacle_trio.etf._speed import loop_of
from .base import MISSING, STRUCT, Conversion, Resolver, Shape, decoded_atom, is_map, shape_of
from .errors import ConversionError, mismatch, quote
from .hints import is_subclass, name_of, union_members
from .records import get_by_text_key
from .scalars import USUAL_INPUTS, from_numpy_scalar
from .sentinels import is_sentinel, untyped_or_sentinel
from .steps import mark_optional
from .subclasses import built_in_base

_SOME, _NONE, _OK, _ERROR = map(Atom, ("some", "none", "ok", "error"))


def union_conversion(annotation: Any, resolver: Resolver) -> Conversion:
    name, members = name_of(annotation), union_members(annotation)
    members = [member for member in members if not _is_redundant_literal(member, members)]
    if resolver.style == "gleam":
        return _gleam_union(name, members, resolver)
    others = [member for member in members if member is not NoneType]
    if NoneType in members and others:
        return _optional(name, _plain_union(name, others, resolver), resolver)
    return _plain_union(name, members, resolver)


def _is_redundant_literal(member: Any, members: list[Any]) -> bool:
    """Return whether ``member`` is a `Literal` that the union's other members already cover.

    An example is ``Literal["auto"] | str``.
    """
    return get_origin(member) is Literal and all(
        type(value) in members for value in get_args(member)
    )


def _optional(name: str, other: Conversion, resolver: Resolver) -> Conversion:
    def check_shapes() -> None:
        if (NoneType,) in other.all_shapes():
            raise _ambiguous_union(name, other.name, "None")

    def dump(value: Any) -> Any:
        if value is None:
            return None
        if (term := other.dump(value)) is None:
            raise mismatch(name, value, "it would arrive as None")
        return term

    def load(term: Any) -> Any:
        return None if term is None else other.load(term)

    # A type that the compiled code knows needs no check: if it can be None, it has that shape.
    is_known = other.dump in USUAL_INPUTS or loop_of(other.dump) is not None
    mark_optional(dump, unless_none=other.dump if is_known else dump)
    mark_optional(load, unless_none=other.load)
    resolver.when_resolved(check_shapes)
    unchanged = other.unchanged or NoneType
    return Conversion(
        name, dump, load, shapes={(NoneType,)}, delegates=[other], unchanged=unchanged
    )


def _plain_union(name: str, members: list[Any], resolver: Resolver) -> Conversion:
    if Any in members:
        untyped, sentinels = resolver.resolve(Any), list(filter(is_sentinel, members))
        return untyped_or_sentinel(name, untyped, sentinels, resolver) if sentinels else untyped

    conversions = [resolver.resolve(member) for member in members]
    if len(conversions) == 1:
        return conversions[0]
    union = _Union(name, conversions)
    resolver.when_resolved(union.index_members)
    return Conversion(name, union.dump, union.load, delegates=conversions)


class _Union:
    """Converts the values of a union type, by choosing the member that fits each value or term.

    Nothing is added to the term to identify the member, so the members' terms must be distinct.
    """

    def __init__(self, name: str, members: list[Conversion]) -> None:
        self._name = name
        self._members = members
        self._by_class: dict[type, list[Conversion]] = {}
        self._by_shape: dict[Shape, Conversion] = {}
        # If several members are records: the `Literal` field that tells them apart.
        self._tag_field: str | None = None
        self._by_tag: dict[Shape, Conversion] = {}

    def index_members(self) -> None:
        """Build the tables that find a member by the class of a value or the shape of a term.

        Raises `ConfigurationError` if the terms of two members cannot be distinguished.
        """
        records = [member for member in self._members if member.fields]
        if len(records) > 1:
            self._index_records(records)

        for first, second in combinations(self._members, 2):
            if _overlap(first, second) and not (first.fields and second.fields):
                raise _ambiguous_union(self._name, first.name, second.name)

        for member in self._members:
            self._by_shape.update(dict.fromkeys(member.all_shapes(), member))
            for cls in member.classes:
                self._by_class.setdefault(cls, []).append(member)

    def _index_records(self, records: list[Conversion]) -> None:
        for name in sorted(records[0].fields):
            tags = [record.fields[name] for record in records if name in record.fields]
            if len(tags) < len(records) or not all(tag.is_literal for tag in tags):
                continue
            if not any(_overlap(first, second) for first, second in combinations(tags, 2)):
                self._tag_field = name
                for record, tag in zip(records, tags, strict=True):
                    self._by_tag.update(dict.fromkeys(tag.shapes, record))
                return

        raise ConfigurationError(
            f"the records in {self._name} look alike as terms: give each a Literal field with the "
            'same name and a different value, such as kind: Literal["circle"]'
        )

    def dump(self, value: Any) -> Any:
        value = from_numpy_scalar(value)
        member = self._member_for_value(value)
        if member is None:
            return self._dump_with_any_member(value)

        term = member.dump(value)
        receiver = self._member_for_term(term)
        if receiver is not None and receiver is not member:  # `Atom("true")` in `Atom | bool`.
            raise mismatch(self._name, value, f"it would arrive as {receiver.name}")
        return term

    def _dump_with_any_member(self, value: Any) -> Any:
        # For example, `float` accepts an int, and `Sequence` a tuple. A `Literal` comes first,
        # so that -1 stays an int in `float | Literal[-1]`. The base class of the value comes after
        # a registered conversion, and `Decimal` after `float`.
        last_resorts = {built_in_base(type(value)), Decimal}

        def rank(member: Conversion) -> tuple[bool, bool]:
            return not last_resorts.isdisjoint(member.classes), not member.is_literal

        for member in sorted(self._members, key=rank):
            with suppress(ConversionError):
                return member.dump(value)
        raise mismatch(self._name, value, classes=self._by_class)

    def _member_for_value(self, value: Any) -> Conversion | None:
        candidates = self._by_class.get(type(value), [])
        if len(candidates) == 1 and not candidates[0].is_literal:
            return candidates[0]
        if self._tag_field is not None and candidates and type(value) is dict:  # TypedDicts.
            tag = value.get(self._tag_field, MISSING)
            for member in candidates:
                with suppress(ConversionError):
                    member.fields[self._tag_field].dump(tag)
                    return member
            raise self._wrong_tag(tag)._prepend_name(self._tag_field)
        return None

    def load(self, term: Any) -> Any:
        member = self._member_for_term(term)
        if member is not None:
            return member.load(term)

        # For example, `float` accepts an integer, and `str` an atom. Containers are not tried
        # this way, because that would take exponential time in a recursive type.
        if type(term) not in (list, tuple) and not is_map(term):
            for member in self._members:
                with suppress(ConversionError):
                    return member.load(term)
        raise mismatch(self._name, term)

    def _member_for_term(self, term: Any) -> Conversion | None:
        shape = shape_of(term)
        wider_shape = (dict,) if shape[0] is STRUCT else shape[:1]
        member = self._by_shape.get(shape) or self._by_shape.get(wider_shape)
        if member is None or not member.fields or self._tag_field is None:
            return member

        key = decoded_atom(self._tag_field)
        tag = term[key] if key in term else get_by_text_key(term, self._tag_field)
        member = self._by_tag.get(shape_of(tag))
        if member is None and type(tag) is Atom:
            member = self._by_tag.get(shape_of(tag.name))
        if member is None:
            raise self._wrong_tag(tag)._prepend_name(self._tag_field)
        return member

    def _wrong_tag(self, tag: Any) -> ConversionError:
        if tag is MISSING:
            return ConversionError(f"this field of {self._name} is missing")
        tags = cut_middle(", ".join(sorted(quote(shape[-1]) for shape in self._by_tag)))
        return mismatch(f"one of {tags}", tag)


def _overlap(first: Conversion, second: Conversion) -> bool:
    """Return whether two conversions can produce the same term, which makes a union ambiguous."""
    pairs = product(first.all_shapes(), second.all_shapes())
    return any(one[: len(other)] == other[: len(one)] for one, other in pairs)


def _ambiguous_union(name: str, first: str, second: str) -> ConfigurationError:
    return ConfigurationError(
        f"{first} and {second} look alike as terms, so {name} cannot be received: keep one of "
        "them, or wrap them in records with a Literal field"
    )


def _gleam_union(name: str, members: list[Any], resolver: Resolver) -> Conversion:
    errors = [member for member in members if is_subclass(member, BaseException)]
    values = [member for member in members if member not in errors]
    if errors and values:
        ok = _gleam_union(name, values, resolver)
        return _result(name, ok, _plain_union(name, errors, resolver))
    if NoneType in members and len(members) > 1:
        others = [member for member in members if member is not NoneType]
        return _option(name, _plain_union(name, others, resolver))
    return _plain_union(name, members, resolver)


def _is_tagged(term: Any, tag: Atom) -> bool:
    return type(term) is tuple and len(term) == 2 and term[0] is tag


def _option(name: str, some: Conversion) -> Conversion:
    def dump(value: Any) -> Any:
        return _NONE if value is None else (_SOME, some.dump(value))

    def load(term: Any) -> Any:
        if term is _NONE:
            return None
        if _is_tagged(term, _SOME):
            return some.load(term[1])
        raise mismatch(f"an Option for {name}", term)

    shapes = {(Atom, _NONE), (tuple, _SOME)}
    return Conversion(name, dump, load, shapes=shapes, tuple_fields={"some": some})


def _result(name: str, ok: Conversion, error: Conversion) -> Conversion:
    def dump(value: Any) -> Any:
        if isinstance(value, BaseException):
            return (_ERROR, error.dump(value))
        return (_OK, ok.dump(value))

    def load(term: Any) -> Any:
        if _is_tagged(term, _OK):
            return ok.load(term[1])
        if _is_tagged(term, _ERROR):
            return error.load(term[1])
        raise mismatch(f"a Result for {name}", term)

    shapes = {(tuple, _OK), (tuple, _ERROR)}
    return Conversion(name, dump, load, shapes=shapes, tuple_fields={"ok": ok, "error": error})
