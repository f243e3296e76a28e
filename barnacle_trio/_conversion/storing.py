"""The stricter rules for a value that is stored, and whose term is then its only copy.

A call may drop a field that its receiver does not know, or a private cache. A store must not.
"""

import dataclasses
from collections.abc import MutableMapping, MutableSequence, MutableSet
from typing import Any

from barnacle_trio._base.formatting import shorten
from barnacle_trio.etf import Atom, Map
from .attributes import OtherAttributes
from .base import Conversion, decoded_atom, is_map
from .errors import ConversionError
from .pydantic_classes import is_model, is_sqlmodel
from .record_classes import RecordClass
from .unset_fields import UNSET, split_flags

_MUTABLE = (MutableMapping, MutableSequence, MutableSet)


class _ModelAttributes(OtherAttributes):
    """Also finds the declared private attributes of a pydantic model, which have their own dict."""

    def read(self, record: Any) -> dict[str, Any]:
        return super().read(record) | (record.__pydantic_private__ or {})


def with_private_attributes(record: RecordClass, cls: Any) -> RecordClass:
    """Return a description of a class in which no attribute of an instance may be lost."""
    fields = {field.name for field in record.fields}
    if is_model(cls) and not is_sqlmodel(cls):  # SQLAlchemy keeps its own state in each row.
        of_model = _ModelAttributes(cls, fields, is_stored=True)
        return dataclasses.replace(record, other_attributes=of_model)
    if is_model(cls) or dict in record.classes or issubclass(cls, BaseException):
        return record
    attributes = OtherAttributes.of(cls, fields, is_stored=True)
    return dataclasses.replace(record, other_attributes=attributes)


def checking_attributes(model: Conversion, attributes: OtherAttributes) -> Conversion:
    """Wrap the conversion of a model, whose own check looks only for extra fields."""
    dump_fields = model.dump

    def dump(value: Any) -> Any:
        term = dump_fields(value)
        attributes.check(value)
        return term

    return dataclasses.replace(model, dump=dump)


def refusing_subclasses(container: Conversion) -> Conversion:
    """Wrap the conversion of a container, so that it refuses one such as a `Counter`.

    The next call would get a plain one, on which the same code does something else.
    """
    dump_items = container.dump
    (loaded_as,) = container.classes

    def dump(value: Any) -> Any:
        kind = type(value)
        if kind not in (dict, list, set) and isinstance(value, _MUTABLE):
            raise ConversionError(
                f"this {kind.__name__} would be loaded as a plain {loaded_as.__name__}, which "
                f"behaves differently: store a {loaded_as.__name__}"
            )
        return dump_items(value)

    return dataclasses.replace(container, dump=dump)


def refusing_unknown_fields(record: Conversion) -> Conversion:
    """Wrap the conversion of a record, so that it refuses a term of which it would drop a part."""
    load_fields = record.load
    keys = frozenset({*map(decoded_atom, record.fields), UNSET})

    def load(term: Any) -> Any:
        if is_map(term) and (type(term) is Map or not keys.issuperset(term)):
            unknown = next(key for key in term if type(key) is not Atom or key not in keys)
            raise _unknown_field(record.name, unknown)
        if type(term) is tuple and len(split_flags(term[1:])[0]) > len(record.tuple_fields) > 0:
            raise _unknown_field(record.name, len(record.tuple_fields) + 1)
        return load_fields(term)

    return dataclasses.replace(record, load=load)


def _unknown_field(class_name: str, key: Any) -> ConversionError:
    return ConversionError(
        f"the stored value has the field {shorten(key.name if type(key) is Atom else key)}, which "
        f"{class_name} lacks, so that would be lost: give {class_name} the field again"
    )
