"""A `TypedDict` with ``extra_items``, which may have further keys beside the declared ones.

These keys travel as binaries, like those of a ``dict[str, T]``. They are data, and a BEAM node
never frees an atom.
"""

import dataclasses
import sys
from typing import Any, Never, NoReturn

from barnacle_trio._base.errors import ConfigurationError
from .base import MISSING, STRUCT, Conversion, Resolver, decoded_atom, is_map, shape_of
from .containers import dump_dict, load_dict
from .evaluation import namespace_of
from .frozen_dicts import FROZEN_DICT
from .generics import bindings_of_bases, substitute
from .hints import class_of, replace_self, unwrap
from .scalars import CONVERSIONS
from .subclasses import as_dict
from .unset_fields import PYTHON, UNSET

_KEY = CONVERSIONS[str]
_RESERVED_KEYS = (STRUCT, UNSET, PYTHON)  # They describe the map, and are not among its items.


def extra_items_hint(annotation: Any) -> Any:
    """Return the type of the extra items of a `TypedDict`, or `MISSING` if it allows none."""
    # `typing_extensions` has its own marker, and the `typing` of Python 3.14 has none.
    not_given = getattr(sys.modules[type(class_of(annotation)).__module__], "NoExtraItems", MISSING)

    # A class inherits the setting, but Python does not copy it from the bases.
    for cls, bindings in reversed(bindings_of_bases(annotation).items()):
        if vars(cls).get("__closed__") is not None:
            break
        if (hint := vars(cls).get("__extra_items__", not_given)) is not not_given:
            hint = substitute(namespace_of(cls).evaluate(hint), bindings)
            return MISSING if unwrap(hint) in (Never, NoReturn) else hint
    return MISSING


def with_extra_items(record: Conversion, annotation: Any, resolver: Resolver) -> Conversion:
    """Extend the conversion of a `TypedDict`'s declared keys to its extra items, if it has any."""
    try:
        if (hint := extra_items_hint(annotation)) is MISSING:
            return record
        item = resolver.resolve(replace_self(hint, annotation))
    except ConfigurationError as error:
        raise ConfigurationError(f"the extra_items of {record.name}: {error}") from None
    declared = record.fields.keys()
    declared_keys = {shape_of(key) for name in declared for key in (name, decoded_atom(name))}

    def dump(value: Any) -> Any:
        if not isinstance(value, (dict, *FROZEN_DICT)):
            return record.dump(value)  # It reports the mismatch.
        extras = as_dict(value).copy()
        fields = {name: extras.pop(name) for name in declared if name in extras}
        return record.dump(fields) | dump_dict(_KEY.dump, item.dump, extras)

    def load(term: Any) -> Any:
        if not is_map(term):
            return record.load(term)
        fields, extras = {}, []
        for key, value in term.items():
            if shape_of(key) in declared_keys:
                fields[key] = value
            elif key not in _RESERVED_KEYS:
                extras.append((key, value))
        return record.load(fields) | load_dict(_KEY.load_key or _KEY.load, item.load, extras)

    return dataclasses.replace(record, dump=dump, load=load, extra_items=item)
