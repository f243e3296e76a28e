"""Imports the modules that ``barnacle serve`` is given, and chooses their functions."""

from __future__ import annotations

import traceback
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib import import_module
from itertools import dropwhile
from types import ModuleType
from typing import Any, TypeAlias

from barnacle_trio import ConfigurationError, RemoteFunction
from barnacle_trio._formatting import shorten
from barnacle_trio._remote.function import definition_of, is_wrapper, serve_options_of
from ._console import CommandError

Function: TypeAlias = RemoteFunction[..., Any]


def check_target(target: str) -> None:
    """Raise `ConfigurationError` unless ``target`` has the form ``MODULE[:FUNCTION]``."""
    module, colon, function = target.partition(":")
    is_path = module.endswith(".py") or "/" in module or "\\" in module
    if is_path or not all(module.split(".")) or (colon and not function.isidentifier()):
        raise ConfigurationError(
            f"expected MODULE or MODULE:FUNCTION, got {shorten(target)}: for the file "
            "app/tasks.py in the current directory, write app.tasks"
        )


def load_functions(targets: Iterable[str]) -> list[Function]:
    """Import each ``MODULE[:FUNCTION]``, and return the functions to serve, one for each name."""
    by_name: dict[str, list[Function]] = {}
    for target in targets:
        module_name, _, attribute = target.partition(":")
        module = _import(module_name)
        for function in [_get_function(module, attribute)] if attribute else _own_functions(module):
            by_name.setdefault(function.name, []).append(function)
    return [_choose(copies) for _name, copies in sorted(by_name.items())]


@contextmanager
def reporting_user_errors(action: str) -> Iterator[None]:
    """Print the traceback of an exception from the user's code, and raise `CommandError`."""
    try:
        yield
    except (Exception, SystemExit) as error:
        report = traceback.TracebackException.from_exception(error)
        # Without this, most of the traceback would show this command and Python's import system.
        report.stack[:] = dropwhile(_is_machinery, report.stack)
        report.print()
        raise CommandError(f"cannot {action}: {type(error).__name__}: {error}") from error


def _is_machinery(frame: traceback.FrameSummary) -> bool:
    return frame.filename == __file__ or "importlib" in frame.filename


def _import(name: str) -> ModuleType:
    with reporting_user_errors(f"import {name}"):
        try:
            return import_module(name)
        except ModuleNotFoundError as error:
            if not f"{name}.".startswith(f"{error.name}."):  # The module lacks a dependency.
                raise
    raise ConfigurationError(
        f"there is no module {shorten(name)}: run this command in the directory that contains it"
    )


def _module_functions(module: ModuleType) -> dict[str, Function]:
    functions = {}
    for name, value in tuple(vars(module).items()):
        with suppress(Exception):  # A lazy proxy may fail to produce its object.
            if isinstance(value, RemoteFunction):
                functions[name] = value
    return functions


def _get_function(module: ModuleType, attribute: str) -> Function:
    functions = _module_functions(module)
    if attribute not in functions:
        raise ConfigurationError(
            f"{module.__name__} has no function {attribute} that is decorated with @remote "
            f"(it has: {', '.join(functions) or 'none'})"
        )
    return functions[attribute]


def _own_functions(module: ModuleType) -> list[Function]:
    functions = _module_functions(module)
    own = [
        function
        for function in functions.values()
        if function.__module__ == module.__name__ or _is_implemented(function)
    ]
    if own:
        return own

    advice = "decorate a function with @remote"
    if functions:
        example = f"{module.__name__}:{next(iter(functions))}"
        advice = f"to serve one that it imports, name it, as in {example}"
    raise ConfigurationError(f"{module.__name__} defines no remote functions: {advice}")


def _is_implemented(function: Function) -> bool:
    return _implement_arguments(function) != (definition_of(function, "serve").function, None, None)


def _implement_arguments(function: Function) -> tuple[object, int | None, int | None]:
    options = serve_options_of(function)
    return function.implementation, options.batch, options.max_concurrent


def _choose(copies: Sequence[Function]) -> Function:
    """Return the function to serve among those that have the same name."""
    candidates = [copy for copy in copies if _is_implemented(copy)] or copies
    chosen = max(candidates, key=is_wrapper)  # Copies lack a decorator that is above `remote`.
    if any(_implement_arguments(copy) != _implement_arguments(chosen) for copy in candidates):
        raise ConfigurationError(
            f"there are several functions named {chosen.name!r}, but a node can serve only one: "
            "list the functions to serve as MODULE:FUNCTION"
        )
    return chosen
