"""Converts Python values to Erlang terms ("dump") and back ("load"), guided by annotations.

A term is what `barnacle_trio.etf` encodes and decodes. A record is a class with named fields: a
dataclass, an attrs class, a pydantic model, a `NamedTuple` or a `TypedDict`.

`api` is the entry point. `registry` finds the `base.Conversion` for an annotation, and most of the
other modules create the conversions for one family of types. `hints` reads annotations, with the
help of `evaluation`, `scopes` and `generics`. `constraints` checks constraints such as
``Field(le=100)``, and `budget` limits a term's size. `steps` and `columns` save function calls in
the loops over fields and items.
"""
