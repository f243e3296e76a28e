"""Converts Python values to Erlang terms ("dump") and back ("load"), guided by annotations.

A term is what `barnacle_trio.etf` encodes and decodes. A record is a class with named fields: a
dataclass, an attrs class, a pydantic model, a `NamedTuple` or a `TypedDict`.

`api.py` is the entry point. `registry.py` finds the `Conversion` (`base.py`) for an annotation,
from the module for its family of types. `errors.py` describes a value that does not match.

=================  =================================================================================
annotations        `hints.py` reads them, with `evaluation.py`, `scopes.py` and `generics.py`;
                   `constraints.py` checks ``Field(le=100)``, and `defaults.py` allows ``x: str =
                   None``
single values      `scalars.py`, `text_types.py`, `choices.py` (enums), `sentinels.py`; `structs.py`
                   has dates, times and decimals, and `frozen_time.py` sees through freezegun's
containers         `containers.py`, `frozen_dicts.py`, `arrays.py` (NumPy)
other types        `unions.py`, `untyped.py` (`Any`), `subclasses.py` (of built-in types), and
                   `custom.py` (classes that are sent as another type)
records            `records.py` converts them, and `record_classes.py` and `pydantic_classes.py`
                   find their fields; `extra_items.py`, `unset_fields.py`, `unchecked_defaults.py`,
                   `class_validators.py` and `class_names.py` each handle one special case
silent changes     `rebuilding.py`, `attributes.py` and `spelling.py` refuse a value that would
                   arrive as another one; `sameness.py` compares arbitrary objects; `storing.py`
                   has the stricter rules for values that are stored
size and speed     `budget.py` limits a term's size; `steps.py` and `columns.py` save function calls
                   in the loops over fields and items
for other folders  `kinds.py` lets callers and workers compare their types; `command_line.py` parses
                   the arguments of ``barnacle call``
=================  =================================================================================
"""
