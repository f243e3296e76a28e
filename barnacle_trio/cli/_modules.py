"""Imports the modules that ``barnacle serve`` is given, and chooses their functions."""

import ast
import inspect
import logging
import sys
import types
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

from barnacle_trio import ConfigurationError, RemoteFunction
from barnacle_trio._base.errors import leaf_exceptions
from barnacle_trio._base.formatting import cut_at_password, shorten
from barnacle_trio._base.stacks import FRAMEWORK_PACKAGES, package_of
from barnacle_trio._base.user_code import Contained
from barnacle_trio._base.workarounds.asyncio_advice import add_asyncio_advice
from barnacle_trio._calls.remote.function import (
    Definition,
    definition_of,
    hidden_definition,
    is_wrapper,
    serve_options_of,
    wrong_order,
)
from barnacle_trio._calls.shards.open_keys import OpenKeys, is_open_keys
from ._console import CommandError

logger = logging.getLogger("barnacle_trio.cli")

type Function = RemoteFunction[..., Any]
type State = OpenKeys[Any, Any]  # The result of `Shards.implement`.

_MACHINERY = {*FRAMEWORK_PACKAGES, "contextlib", "importlib"}
_LAZY_IMPORT = getattr(types, "LazyImportType", None)  # Python 3.14 has none.


def check_target(target: str) -> None:
    """Raise `ConfigurationError` unless ``target`` has the form ``MODULE[:FUNCTION]``."""
    module, colon, function = target.partition(":")
    is_path = module.endswith(".py") or "/" in module or "\\" in module
    if is_path or not all(module.split(".")) or (colon and not function.isidentifier()):
        raise ConfigurationError(
            f"expected MODULE or MODULE:FUNCTION, got {shorten(cut_at_password(target))}: "
            "for the file app/tasks.py in the current directory, write app.tasks"
        )


def load_functions(targets: Iterable[str], *, may_be_empty: str = "") -> list[Function]:
    """Import each ``MODULE[:FUNCTION]``, and return the functions to serve, one for each name.

    Each module must have some or a `State`, except the one that is named ``may_be_empty``.
    """
    by_name: dict[str, list[Function]] = {}
    hidden: dict[str, Definition] = {}
    for target in targets:
        module_name, _, attribute = target.partition(":")
        module = import_user_module(module_name)
        if is_open_keys(vars(module).get(attribute)):
            continue
        functions = [_get_function(module, attribute)] if attribute else _own_functions(module)
        if not functions and not _module_states(module) and module_name != may_be_empty:
            raise _no_functions_error(module)
        if not attribute:
            hidden |= _hidden_functions(module)
        for function in functions:
            by_name.setdefault(function.name, []).append(function)

    for name in sorted(hidden.keys() - by_name.keys()):
        logger.warning("a function is not served, because %s", wrong_order(hidden[name]))
    return [_choose(copies) for _name, copies in sorted(by_name.items())]


def load_states(targets: Iterable[str], functions: Sequence[Function]) -> list[State]:
    """Return the results of `Shards.implement` to serve, after `load_functions` has succeeded.

    These are all that a ``MODULE`` has, and each ``MODULE:NAME``. A function must not run without
    the state of its shards, so that is also taken from the modules that contain the function.
    """
    found: list[State] = []
    module_names = []
    for target in targets:
        module_name, _, attribute = target.partition(":")
        module_names.append(module_name)
        states = _module_states(sys.modules[module_name])
        found += (state for name, state in states.items() if attribute in ("", name))

    definitions = [definition_of(function, "serve") for function in functions]
    needed = {d.shards or d.covers for d in definitions} - {state.shards for state in found}
    module_names += (getattr(f.implementation, "__module__", "") for f in functions)
    for module in filter(None, map(sys.modules.get, module_names)):
        found += (state for state in _module_states(module).values() if state.shards in needed)

    by_name: dict[str, State] = {}
    for state in found:
        if by_name.setdefault(state.shards.name, state) is not state:
            raise ConfigurationError(
                f"there are several implementations of the shards {state.shards.name!r}, but a "
                "node can serve only one: list it and the functions to serve as MODULE:NAME"
            )
    return list(by_name.values())


def _module_states(module: ModuleType) -> dict[str, State]:
    return {name: value for name, value in vars(module).copy().items() if is_open_keys(value)}


@contextmanager
def reporting_user_errors(summary: str, *, in_worker: bool = False) -> Iterator[None]:
    """Print the traceback of an exception from the user's code, and raise `CommandError`.

    ``in_worker`` says that the code runs in the worker's event loop, which may be the wrong one.
    """
    try:
        yield
    except (Exception, SystemExit, BaseExceptionGroup) as caught:
        error = caught.error if isinstance(caught, Contained) else caught
        add_asyncio_advice(error, in_worker=in_worker)

        # Without this, most of the traceback would show this command and Python's import system.
        trace = error.__traceback__
        while trace is not None and package_of(trace.tb_frame) in _MACHINERY:
            trace = trace.tb_next
        # Error trackers such as Sentry learn of a program's crash through this hook.
        sys.excepthook(type(error), error.with_traceback(trace), trace)

        causes = (f"{type(leaf).__name__}: {leaf}" for leaf in leaf_exceptions(error))
        raise CommandError(f"{summary}: {'; '.join(causes)}") from error


def import_user_module(name: str) -> ModuleType:
    with reporting_user_errors(f"cannot import {name}"):
        try:
            return import_module(name)
        except ModuleNotFoundError as error:
            missing = str(error.name)
            if not f"{name}.".startswith(f"{missing}."):  # The module lacks a dependency.
                raise

    parent_name, _, last = missing.rpartition(".")
    parent = sys.modules.get(parent_name)
    if parent is None:
        advice = "run this command in the directory that contains it"
    elif last in _module_functions(parent):
        advice = f"for the function {last}, write {parent_name}:{last}"
    else:
        advice = f"{parent_name} has no submodule {last} ({_origin(parent)})"
    raise ConfigurationError(f"there is no module {shorten(name)}: {advice}")


def _origin(module: ModuleType) -> str:
    """Name a module's file, which may not be the one that the user means."""
    path = getattr(module, "__file__", None) or ", ".join(getattr(module, "__path__", ()))
    return f"imported from {path}" if path else "built into Python"


def _module_functions(module: ModuleType) -> dict[str, Function]:
    functions = {}
    for name, value in tuple(vars(module).items()):
        with suppress(Exception):  # A lazy proxy may fail to produce its object.
            if isinstance(value, RemoteFunction):
                functions[name] = value
    return functions


def _hidden_functions(module: ModuleType) -> dict[str, Definition]:
    """Return the module's own functions that a decorator may have hidden, by their names."""
    definitions = filter(None, map(hidden_definition, tuple(vars(module).values())))
    return {d.name: d for d in definitions if d.function.__module__ == module.__name__}


def _get_function(module: ModuleType, attribute: str) -> Function:
    with reporting_user_errors(f"cannot import {module.__name__}:{attribute}"):
        getattr(module, attribute, None)  # Unlike `vars`, this resolves a lazy import.
    functions = _module_functions(module)
    if attribute not in functions:
        if hidden := hidden_definition(vars(module).get(attribute)):
            raise ConfigurationError(wrong_order(hidden))
        raise ConfigurationError(
            f"{module.__name__}, {_origin(module)}, has no function {attribute} that is decorated "
            f"with @remote (it has: {', '.join(functions) or 'none'})"
        )
    return functions[attribute]


def _resolve_lazy_imports(module: ModuleType) -> None:
    """Load what a module imports with ``lazy from``, since that may be an implementation."""
    namespace = vars(module).copy()
    lazy_names = [name for name, value in namespace.items() if type(value) is _LAZY_IMPORT]
    if not lazy_names:
        return

    module_names = _names_of_imported_modules(module)
    for name in lazy_names:
        if name in module_names:
            continue
        try:
            getattr(module, name)
        except (Exception, SystemExit) as error:  # Perhaps only some workers need the import.
            logger.warning(
                "cannot import %s:%s, so it is not served if it is a remote function: %s: %s",
                module.__name__,
                name,
                type(error).__name__,
                error,
            )


def _names_of_imported_modules(module: ModuleType) -> set[str]:
    """Return the names that a module binds with ``import x``, or none if it has no source."""
    try:
        tree = ast.parse(inspect.getsource(module))
    except OSError, TypeError, SyntaxError:
        return set()
    return {
        alias.asname or alias.name.partition(".")[0]
        for statement in ast.walk(tree)  # An import may be inside an `if`.
        if isinstance(statement, ast.Import)
        for alias in statement.names
    }


def _own_functions(module: ModuleType) -> list[Function]:
    _resolve_lazy_imports(module)
    return [
        function
        for function in _module_functions(module).values()
        if function.__module__ == module.__name__ or _is_implemented(function)
    ]


def _no_functions_error(module: ModuleType) -> ConfigurationError:
    name = module.__name__
    imported = next(iter(_module_functions(module)), None)
    own_file = Path(*name.split(".")).with_suffix(".py").absolute()

    if own_file.exists() and str(own_file) != getattr(module, "__file__", None):
        advice = f"rename {own_file}, which is hidden by another module of that name"
    elif hidden := _hidden_functions(module):
        advice = "; ".join(map(wrong_order, hidden.values()))
    elif imported is not None:
        advice = f"to serve one that it imports, name it, as in {name}:{imported}"
    elif hasattr(module, "__path__"):
        advice = f"it is a package, so name the module that has them, as in {name}.MODULE"
    else:
        advice = "decorate a function with @remote"
    return ConfigurationError(f"{name} defines no remote functions: {advice} ({_origin(module)})")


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
