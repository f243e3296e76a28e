"""Names the class of each record in its map, for terms whose receiver has seen no declaration.

A receiver ignores unknown keys, so a map of one class often fits another. The key `PYTHON` has the
name of the class, or a list of that name and:

- for a pydantic model with flags (see `unset_fields`), the keys of the unset fields;
- if the map leaves out a field, as a `TypedDict` may, one binary with the names of all fields,
  separated by commas. So the receiver always knows the sender's fields, and notices a renamed one.

Elixir processes get these terms too, so the value can be encoded as JSON, and does not depend on
the order of the keys.
"""

import dataclasses
from itertools import compress
from operator import itemgetter
from typing import Any

from barnacle_trio._base.formatting import shorten
from barnacle_trio.etf import Atom, Map
from barnacle_trio.etf import _speed as compiled
from .base import Conversion, decoded_atom
from .errors import ConversionError, quote
from .steps import DUMPING, LOADING
from .unset_fields import PYTHON, UNSET


def with_class_name(record: Conversion) -> Conversion:
    """Wrap a record's conversion, so that it names its class, and refuses a map of another class.

    It also refuses a map with a renamed field, whose value a default would replace. A map that
    names no class, such as one from Elixir, is accepted.
    """
    # The name of a generic model includes its arguments, whose records are checked separately.
    name = record.name.partition("[")[0].encode()
    dump_fields, load_fields = record.dump, record.load
    fields = {decoded_atom(field): field for field in record.fields}
    # The size of a map that has all fields. With extra items, the size does not show that.
    full_size = len(fields) if record.extra_items is None else None
    look_up_all_fields = itemgetter(PYTHON, *fields)  # This is faster than a comparison of sets.
    field_names = ",".join(record.fields).encode()
    name_and_fields = [name, field_names]

    # These functions run for every record, so they avoid further calls in the usual cases.

    def dump(value: Any) -> Any:
        return add_label(dump_fields(value))

    def add_label(term: Any) -> Any:
        if UNSET not in term:
            term[PYTHON] = name if len(term) == full_size else name_and_fields
            return term

        flags = term.pop(UNSET)
        label = [name, *compress(term, flags)]
        term[PYTHON] = label if len(term) == full_size else [*label, field_names]
        return term

    def load(term: Any) -> Any:
        label = term.get(PYTHON) if type(term) is dict or type(term) is Map else None
        if type(label) is bytes:
            sent_name, sent_fields = label, None
        elif type(label) is list and label and label != name_and_fields:
            sent_name, sent_fields = label[0], label[-1]
        else:  # It names no class, or exactly this one.
            return load_fields(term)

        if sent_name != name:
            raise ConversionError(
                f"expected {record.name}, got a record of the class {quote(sent_name)}: declare "
                "the topic with the same type on all nodes"
            )
        try:
            look_up_all_fields(term)
        except KeyError:
            refuse_renamed_field(term, sent_fields)
        return load_fields(_with_flags(term, label[1:]) if type(label) is list else term)

    def refuse_renamed_field(term: Any, sent_fields: Any) -> None:
        listed = b",%b," % sent_fields if type(sent_fields) is bytes else b""
        absent = (field for key, field in fields.items() if key not in term)
        removed = [field for field in absent if f",{field},".encode() not in listed]
        added = [
            key for key in term if type(key) is Atom and key is not PYTHON and key not in fields
        ]
        if removed and added and record.extra_items is None:  # An extra item keeps its value.
            raise ConversionError(
                f"the sender's {record.name} has the field {shorten(added[0].name)} instead of "
                f"{removed[0]!r}: add and remove fields in separate deployments"
            )

    labelling = (PYTHON, name, add_label)
    return dataclasses.replace(
        record,
        dump=compiled.named_record_converter(dump, DUMPING, dump_fields, *labelling),
        load=compiled.named_record_converter(load, LOADING, load_fields, *labelling),
    )


def _with_flags(term: Any, unset: list[Any]) -> dict[Any, Any]:
    """Return a copy of a map, with flags for the keys in ``unset``."""
    try:
        fields, unset_keys = dict(term if type(term) is dict else term.items()), set(unset)
    except TypeError:  # No Python node has sent this.
        raise ConversionError(f"expected the names of fields under {PYTHON.name}") from None
    del fields[PYTHON]
    fields[UNSET] = bytes(map(unset_keys.__contains__, fields))
    return fields
