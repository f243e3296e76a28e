"""Reads from a function's source what its object does not show: its body and its decorators.

A function without a source, such as one from ``exec``, counts as one with code and no decorators.
"""

import ast
import inspect
import linecache
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from types import FunctionType
from typing import Any, Literal, NamedTuple

# An empty body has only ``...`` or a docstring. A placeholder raises `NotImplementedError`.
type Body = Literal["code", "empty", "placeholder"]


class Source(NamedTuple):
    """The facts about one ``def`` statement."""

    body: Body = "code"
    decorators: tuple[str, ...] = ()  # From top to bottom; "get" stands for ``@app.get("/")``.


def read_source(function: Callable[..., Any]) -> Source:
    """Describe the ``def`` statement of a function, behind any decorators that wrap it.

    Call this when the function is defined, because its file can change while the program runs.
    """
    inner = inspect.unwrap(function)
    if inspect.ismethod(inner):
        inner = inner.__func__
    if type(inner) is not FunctionType:
        return Source()

    code = inner.__code__
    linecache.checkcache(code.co_filename)
    text = "".join(linecache.getlines(code.co_filename, inner.__globals__))
    return _index_functions(text).get((code.co_firstlineno, code.co_name), Source())


def is_bare_wrapper(function: Callable[..., Any]) -> bool:
    """Return whether a function is the result of a decorator that lacks `functools.wraps`.

    Such a function was defined inside the decorator, and its closure has the decorated function.
    """
    inner = inspect.unwrap(function)
    if type(inner) is not FunctionType:
        return False

    enclosing_names = set(inner.__qualname__.split(".")[:-1])
    for cell in inner.__closure__ or ():
        with suppress(ValueError):  # The variable has no value yet.
            value = cell.cell_contents
            if type(value) is FunctionType and enclosing_names & {*read_source(value).decorators}:
                return True
    return False


@lru_cache(maxsize=8)
def _index_functions(text: str) -> dict[tuple[int, str], Source]:
    """Describe each function of a module, by its first line and its name."""
    try:
        statements: list[ast.AST] = [ast.parse(text)]
    except SyntaxError, ValueError, RecursionError:  # The code was not compiled from this text.
        return {}

    functions = {}
    while statements:
        node = statements.pop()
        statements += (
            part for part in ast.iter_child_nodes(node) if not isinstance(part, ast.expr)
        )
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            first_line = node.decorator_list[0].lineno if node.decorator_list else node.lineno
            decorators = tuple(map(_last_name, node.decorator_list))
            functions[first_line, node.name] = Source(_classify(node.body), decorators)
    return functions


def _classify(body: list[ast.stmt]) -> Body:
    match [statement for statement in body if not _is_filler(statement)]:
        case []:
            return "empty"
        case [ast.Raise(exc=ast.expr() as error)] if _last_name(error) == "NotImplementedError":
            return "placeholder"
    return "code"


def _is_filler(statement: ast.stmt) -> bool:
    match statement:
        case ast.Expr(ast.Constant(value)):
            return value is Ellipsis or isinstance(value, str)
    return False


def _last_name(expression: ast.expr) -> str:
    """Return "name" for ``name``, ``module.name`` and calls of those, and otherwise ""."""
    match expression:
        case ast.Call(function):
            return _last_name(function)
        case ast.Name(name):
            return name
        case ast.Attribute(attr=name):
            return name
    return ""
