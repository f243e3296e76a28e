"""Notices when a module has been imported."""

from collections.abc import Callable
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType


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

        if spec is not None and spec.loader is not None:
            spec.loader = _NotifyingLoader(spec, spec.loader, self._after_import)
        return spec


class _NotifyingLoader(Loader):
    """Stands in for the loader of one module. That loader may be shared, so it is not modified."""

    def __init__(self, spec: ModuleSpec, loader: Loader, after_import: Callable[[], None]) -> None:
        self._spec = spec
        self._loader = loader
        self._after_import = after_import

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return self._loader.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        # The module may ask its loader for its source or its data files.
        module.__loader__ = self._spec.loader = self._loader
        self._loader.exec_module(module)
        self._after_import()
