"""Keeps the attributes of a class from hiding the types that its annotations name.

Python evaluates an annotation in the scope of the finished class body. So in a class with a method
``dict``, the annotation ``dict[str, int]`` subscripts that method, and in ``date: date = None``,
the annotation is the default value.
"""

import builtins
import inspect
import operator
import types
from collections.abc import Mapping, Set
from types import CellType, FunctionType, ModuleType
from typing import Any, NewType, TypeVar

_CLASS_SCOPE = "__classdict__"  # The free variable through which an annotation sees its class.

# A module is the start of a dotted name. A lazy import counts without being imported.
_TYPE_CLASSES = (type, ModuleType, NewType, TypeVar, getattr(types, "LazyImportType", ()))


def is_type_alias(annotation: Any) -> bool:
    """Return whether this is the result of a `type` statement, or its backport."""
    return type(annotation).__name__ == "TypeAliasType"


def visible_attributes(
    attributes: Mapping[str, Any], global_names: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the attributes that an annotation may mean, such as nested classes and constants."""

    def is_visible(name: str, value: Any) -> bool:
        if _is_type(value):
            return True
        if _is_type(global_names.get(name, vars(builtins).get(name))):
            return False
        # The type may exist only under TYPE_CHECKING. No annotation means a property or a default.
        return not inspect.isdatadescriptor(value) and (value is not None or name.isupper())

    return {name: value for name, value in attributes.items() if is_visible(name, value)}


def _is_type(value: Any) -> bool:
    # `isinstance` would read `__class__`, which makes a proxy such as Django's settings load.
    cls = type(value)
    if issubclass(cls, _TYPE_CLASSES) or is_type_alias(value):
        return True
    return cls.__module__ in ("types", "typing")  # Such as `list[int]` and `Optional`.


def with_visible_attributes(evaluate: Any, cls: type | None = None) -> Any:
    """Return a copy of a deferred evaluation that sees only the `visible_attributes` of its class.

    ``evaluate`` is an ``__annotate__`` function, or one such as an alias's ``evaluate_value``. If
    it needs no change, it is returned itself.

    Pass the class if it is known. ``slots=True`` replaces a class with a copy, and the garbage
    collector then empties the original, which is the one that ``evaluate`` refers to.
    """
    if not inspect.isfunction(evaluate) or evaluate.__closure__ is None:
        return evaluate

    cells = zip(evaluate.__code__.co_freevars, evaluate.__closure__, strict=True)
    closure = tuple(_visible_cell(evaluate, variable, cell, cls) for variable, cell in cells)
    if all(map(operator.is_, closure, evaluate.__closure__, strict=True)):
        return evaluate
    return FunctionType(
        evaluate.__code__, evaluate.__globals__, argdefs=evaluate.__defaults__, closure=closure
    )


def _visible_cell(evaluate: Any, variable: str, cell: CellType, cls: type | None) -> CellType:
    """Return the cell of one free variable of ``evaluate``, or its replacement."""
    try:
        content = cell.cell_contents
    except ValueError:  # The variable has no value yet.
        return cell

    if variable == _CLASS_SCOPE:
        attributes = content if cls is None else vars(cls)
        used = attributes.keys() & evaluate.__code__.co_names
        visible = visible_attributes(
            {name: attributes[name] for name in used}, evaluate.__globals__
        )
        is_unchanged = visible.keys() == used == content.keys() & evaluate.__code__.co_names
        return cell if is_unchanged else CellType(visible)
    if type(content) is FunctionType and content.__name__ == "__annotate__":
        inner = with_visible_attributes(content, cls)  # `NamedTuple` wraps that of the class body.
        return cell if inner is content else CellType(inner)
    return cell


def uses_any(evaluate: Any, names: Set[str]) -> bool:
    """Return whether a deferred evaluation uses one of these names."""
    return inspect.isfunction(evaluate) and not names.isdisjoint(evaluate.__code__.co_names)
