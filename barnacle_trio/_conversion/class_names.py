"""Names the class of each record in its map, for terms whose receiver has seen no declaration.

A receiver ignores unknown keys, so a map of one class often fits another. The key `PYTHON` has the
name of the class or, for a pydantic model with flags (see `unset_fields`), a list of that name and
the keys of the unset fields. Elixir processes get these terms too, so the value can be encoded as
JSON, and does not depend on the order of the keys.
"""

from __future__ import annotations

import dataclasses
from itertools import compress
from typing import Any

from .base import Conversion, is_map
from .errors import ConversionError, quote
from .unset_fields import PYTHON, UNSET


def with_class_name(record: Conversion) -> Conversion:
    """Wrap a record's conversion, so that it names its class, and refuses a map of another class.

    A map that names no class, such as one from Elixir, is accepted.
    """
    # The name of a generic model includes its arguments, whose records are checked separately.
    name = record.name.partition("[")[0].encode()
    dump_fields, load_fields = record.dump, record.load

    def dump(value: Any) -> Any:
        term = dump_fields(value)
        flags = term.pop(UNSET, None)
        term[PYTHON] = name if flags is None else [name, *compress(term, flags)]
        return term

    def load(term: Any) -> Any:
        match term.get(PYTHON) if is_map(term) else None:
            case bytes() as sent_name:
                check_name(sent_name)
            case [bytes() as sent_name, *unset]:
                check_name(sent_name)
                term = _with_flags(term, unset)
        return load_fields(term)

    def check_name(sent_name: bytes) -> None:
        if sent_name != name:
            raise ConversionError(
                f"expected {record.name}, got a record of the class {quote(sent_name)}: declare "
                "the topic with the same type on all nodes"
            )

    return dataclasses.replace(record, dump=dump, load=load)


def _with_flags(term: Any, unset: list[Any]) -> dict[Any, Any]:
    """Return a copy of a map, with flags for the keys in ``unset``."""
    try:
        fields, unset_keys = dict(term.items()), set(unset)
    except TypeError:  # No Python node has sent this.
        raise ConversionError(f"expected the names of fields under {PYTHON.name}") from None
    del fields[PYTHON]
    fields[UNSET] = bytes([key in unset_keys for key in fields])
    return fields
