"""Refuses a record with an attribute that is not a field, if the receiver would get another value.

Only fields travel. For any other attribute, the receiver has the value of the class, or whatever
its constructor sets. If no constructor runs user code, the class is all that there is to compare
with. Otherwise, `rebuilding.py` builds the receiver's copy, and `Comparison` reads that.
"""

import threading
from collections.abc import Callable, Collection, Container
from contextlib import suppress
from enum import Enum
from inspect import ismemberdescriptor
from typing import Any, NamedTuple

from .base import MISSING
from .errors import ConversionError
from .pydantic_classes import is_equal, is_model
from .sameness import Sameness, is_comparable, parts_of

_SCALARS = frozenset({int, float, str, bytes, bool, type(None)})


class OtherAttributes:
    """Finds those attributes of a class's instances that are not fields, and must not be lost.

    Attributes:
      is_stored: whether the copy replaces the record, so that all private attributes count too.
      exempt: the fields, and the names of descriptors, such as cached properties.
      settings: the private names that count as well. A private attribute that starts as None or a
        container is a cache, but one like ``_dry_run = False`` is not.
      slots: the descriptors of the public slots that are not fields.
    """

    def __init__(self, cls: type, fields: Collection[str], *, is_stored: bool = False) -> None:
        self.is_stored = is_stored
        members = {
            name: item
            for base in reversed(cls.__mro__)
            for name, item in vars(base).items()
            if name not in fields and not name.startswith("__")
        }
        descriptors = {name for name, item in members.items() if hasattr(type(item), "__get__")}
        self.exempt = frozenset({*fields, *descriptors})
        self.settings = frozenset(
            name
            for name, item in members.items()
            if name.startswith("_") and issubclass(type(item), int | float | str | Enum)
        )
        self.slots = {
            name: members[name]
            for name in descriptors
            if self._counts(name) and ismemberdescriptor(members[name])
        }
        self._has_dict = bool(cls.__dictoffset__)

    @classmethod
    def of(
        cls, record_class: type, fields: Collection[str], *, is_stored: bool = False
    ) -> OtherAttributes | None:
        """Return None if the instances of a class have no place for other attributes."""
        attributes = cls(record_class, fields, is_stored=is_stored)
        return attributes if attributes._has_dict or attributes.slots else None

    def _counts(self, name: str) -> bool:
        return not name.startswith("__" if self.is_stored else "_") or name in self.settings

    def read(self, record: Any) -> dict[str, Any]:
        """Return the attributes of an instance, without running any code of its class."""
        found = {}
        if self._has_dict:
            for name in record.__dict__.keys() - self.exempt:
                if self._counts(name):
                    found[name] = record.__dict__[name]
        for name, slot in self.slots.items():
            with suppress(AttributeError):
                found[name] = slot.__get__(record)
        return found

    def check(self, record: Any) -> None:
        """Raise `ConversionError` if an attribute differs from the value of the class.

        Within a record that is rebuilt, leave the decision to the `Comparison` of that record.
        """
        if not (attributes := self.read(record)):
            return
        if this_thread.suspects is None:
            self.compare_values(type(record), attributes, {}, Sameness())
        else:
            this_thread.suspects[id(record)] = Suspect(record, self)

    def compare(self, sent: Any, received: Any) -> None:
        """Raise `ConversionError` if an attribute of a record differs from that of its copy."""
        if attributes := self.read(sent):
            copied = self.read(received)
            if not is_equal(attributes, copied, if_unknown=False):
                self.compare_values(type(sent), attributes, copied, Sameness())

    def compare_values(
        self, cls: type, sent: dict[str, Any], received: dict[str, Any], sameness: Sameness
    ) -> None:
        """Raise `ConversionError` if the receiver would read another value for one of ``sent``."""
        for name, item in sent.items():
            default = getattr(cls, name, MISSING)
            if ismemberdescriptor(default):  # A slot has no value of the class.
                default = MISSING
            copied = received.get(name, default)

            if copied is MISSING:  # A class with `__getattr__` may compute it again, as attrs does.
                is_resource = not (self.is_stored or is_comparable(item))
                arrives = is_resource or (hasattr(cls, "__getattr__") and not is_model(cls))
            elif copied is default:
                arrives = item is default or is_equal(item, default, if_unknown=False)
            else:
                is_cache = name.startswith("_") and not self.is_stored
                arrives = is_cache or sameness.is_same(item, copied)
            if not arrives:
                raise (_unsaved_attribute if self.is_stored else _lost_attribute)(cls, name)


class Suspect(NamedTuple):
    """A record with other attributes. ``rebuild`` copies it, if its constructor may set them."""

    record: Any
    attributes: OtherAttributes
    rebuild: Callable[[], Any] | None = None


class _ThreadState(threading.local):
    # While a value is dumped for a comparison with its copy: the suspects in it, by their `id`.
    suspects: dict[int, Suspect] | None = None


this_thread = _ThreadState()


class Comparison:
    """Compares each suspect in a value with its counterpart in the receiver's copy of that value.

    A copy of the suspect alone would not do, because the constructor of an outer record may set
    its attributes, as when an order numbers its lines.
    """

    def __init__(self, suspects: dict[int, Suspect]) -> None:
        self._suspects = suspects
        self._sameness = Sameness()

    def run(self, sent: Any, received: Any) -> None:
        """Raise `ConversionError`, with the path to the first attribute that differs."""
        self._visit(sent, received)
        # These are in a set, or behind a registered conversion, so they have no known counterpart.
        for record, attributes, rebuild in self._suspects.values():
            copied = {} if rebuild is None else attributes.read(rebuild())
            attributes.compare_values(type(record), attributes.read(record), copied, self._sameness)

    def _visit(self, sent: Any, received: Any) -> None:
        suspect = self._suspects.pop(id(sent), None)
        if suspect is not None and type(received) is type(sent):
            # Unlike `OtherAttributes.compare`, this avoids `==` for a link to the outer record.
            read = suspect.attributes.read
            suspect.attributes.compare_values(
                type(sent), read(sent), read(received), self._sameness
            )
        if not self._suspects:
            return

        parts, received_parts = parts_of(sent), parts_of(received)
        if parts is None or received_parts is None:
            return
        self._sameness.assume(sent, received)  # Their fields are known to be the same.
        for key, part in parts.items():
            if type(part) in _SCALARS:
                continue
            try:
                self._visit(part, received_parts.get(key))
            except ConversionError as error:
                is_field = isinstance(key, str) and not isinstance(sent, Container)
                raise (error._prepend_name(key) if is_field else error._prepend_key(key)) from None


def _unsaved_attribute(cls: type, name: str) -> ConversionError:
    return ConversionError(
        f"this attribute is not a field of {cls.__name__}, so its value would be lost: make it a "
        "field, with an annotation. If it follows from the fields, make it a property"
    )._prepend_name(name)


def _lost_attribute(cls: type, name: str) -> ConversionError:
    if name.startswith("_"):
        remedy = "set it in __post_init__ instead of in the class"
    else:
        remedy = "make it a property, or start its name with an underscore"
    return ConversionError(
        f"this attribute is not a field of {cls.__name__}, so it would not arrive with the value "
        f"that it has here: make it a field, with an annotation. If it need not travel, {remedy}"
    )._prepend_name(name)
