"""Converts Python values to terms and back, as their annotations say.

`api` is the entry point. `registry` finds the `base.Conversion` for an annotation, and most of the
other modules create the conversions for one family of types. `hints` and `evaluation` read
annotations, `constraints` checks what they demand beyond a type, and `budget` limits a term's size.
"""
