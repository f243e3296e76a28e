"""Exports names from private modules through the public packages."""

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from importlib import import_module
from importlib.util import resolve_name
from types import FunctionType
from typing import ForwardRef

# The private module that defines each public class, for tools that read the source code.
DEFINING_MODULES: dict[type, str] = {}

# The private module, the name and the public package of each lazy export.
_lazy_names: list[tuple[str, str, str]] = []


def set_public_module(package: str, names: Iterable[str]) -> None:
    """Set ``__module__`` of the given classes and functions of a package to that package.

    Tracebacks then show the name that users import, and pickles survive moves of private modules.
    """
    for name in names:
        _set_module(getattr(sys.modules[package], name), package)
    publish_loaded_classes()


def _set_module(value: object, package: str) -> None:
    if isinstance(value, type) and value not in DEFINING_MODULES:
        _bind_annotations(value, DEFINING_MODULES.setdefault(value, value.__module__))
        value.__module__ = package
    elif isinstance(value, FunctionType):
        value.__module__ = package


def _bind_annotations(cls: type, module: str) -> None:
    """Keep `typing.get_type_hints` working, which would look up names in ``cls.__module__``."""
    # Only the future import stores strings there. Deferred annotations know their module, and may
    # name a class that a loading module has not defined yet, so they must not be evaluated.
    annotations = vars(cls).get("__annotations__", {})
    for name, source in annotations.items():
        if isinstance(source, str):
            annotations[name] = ForwardRef(source, module=module, is_class=True)


def lazy_exports(
    package: str, modules: Mapping[str, str], *, subpackages: Sequence[str] = ()
) -> tuple[Callable[[str], object], Callable[[], list[str]]]:
    """Set a package's ``__all__``, and return its ``__getattr__`` and ``__dir__`` (PEP 562).

    The package must also import the names under ``TYPE_CHECKING``, because type checkers and
    PyInstaller understand only import statements.

    Args:
      package: the name of the package.
      modules: modules, and the space-separated names that they provide. A module is imported when
        one of its names is first used.
      subpackages: subpackages that are available as attributes without an explicit import.
    """
    namespace = vars(sys.modules[package])
    sources = {
        name: resolve_name(module, package)
        for module, names in modules.items()
        for name in names.split()
    }
    namespace["__all__"] = sorted(sources)
    private_sources = {name: module for name, module in sources.items() if "._" in module}
    _lazy_names.extend((module, name, package) for name, module in private_sources.items())

    def __getattr__(name: str) -> object:
        if name in subpackages:
            return import_module(f"{package}.{name}")
        if name not in sources:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")

        value = getattr(import_module(sources[name]), name)
        if name in private_sources:
            _set_module(value, package)
        publish_loaded_classes()
        namespace[name] = value
        return value

    def __dir__() -> list[str]:
        return sorted({*namespace, *sources})

    return __getattr__, __dir__


def publish_loaded_classes() -> None:
    """Set ``__module__`` of all lazily exported classes that are defined so far.

    A program gets instances of classes that it never names, such as exceptions and events. So call
    this after an import that loads such classes.
    """
    for module, name, package in _lazy_names:
        value = getattr(sys.modules.get(module), name, None)
        if isinstance(value, type):
            _set_module(value, package)
