"""Sees through the classes with which freezegun replaces `date` and `datetime` during a test.

It replaces those names in every module, so also in annotations and in the tables of this package,
which may be imported during such a test. Code that compares the classes must call `unfrozen`.
"""

from typing import Any


def is_frozen(annotation: Any) -> bool:
    """Return whether an annotation is one of freezegun's subclasses of `date` and `datetime`."""
    return isinstance(annotation, type) and str(annotation.__module__).startswith("freezegun.")


def unfrozen(cls: type) -> type:
    """Return the standard class that ``cls`` stands for, which is normally ``cls`` itself."""
    return next(base for base in cls.__mro__ if not is_frozen(base))
