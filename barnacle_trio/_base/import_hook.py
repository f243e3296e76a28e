"""Notices when a module has been imported."""

from collections.abc import Callable
from functools import partial
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any


class AfterImport:
    """A finder for `sys.meta_path` that calls a function after each import of the given modules."""

    def __init__(self, modules: set[str], after_import: Callable[[], None]) -> None:
        self._modules = modules
        self._after_import = after_import

    def find_spec(self, name: str, *_args: object) -> ModuleSpec | None:
        if name not in self._modules:
            return None

        self._modules.remove(name)  # Then the next line asks only the other finders.
        try:
            spec = find_spec(name)
        finally:
            self._modules.add(name)

        loader: Any = spec and spec.loader
        if hasattr(loader, "exec_module"):
            loader.exec_module = partial(self._load, loader.exec_module)
        return spec

    def _load(self, load: Callable[[ModuleType], None], module: ModuleType) -> None:
        load(module)
        self._after_import()
