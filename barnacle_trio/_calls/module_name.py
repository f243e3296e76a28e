"""Finds the name of the module that a function belongs to, even in the main program."""

import inspect
from collections.abc import Callable
from pathlib import Path
from typing import Any

ANY_MODULE = "__main__"  # The module of a function from a prompt, which matches every module.
# Processes of `multiprocessing` import the main program under the second name.
_MAIN_NAMES = ("__main__", "__mp_main__")


def module_name_of(function: Callable[..., Any]) -> str:
    """Return the name under which another program would import a function's module.

    A function from a prompt or a notebook has no such module, and gets `ANY_MODULE`.
    """
    name = getattr(function, "__module__", None) or ANY_MODULE
    if name not in _MAIN_NAMES:
        return name

    function = inspect.unwrap(function)
    names = getattr(function, "__globals__", {})
    path = Path(names.get("__file__") or "")
    # A prompt can have a `__file__` too: "<stdin>", or that of the program that shows the prompt.
    if not path.name or path.name == "<stdin>" or path.name != Path(inspect.getfile(function)).name:
        return ANY_MODULE

    spec = names.get("__spec__")
    if spec is not None and spec.name not in _MAIN_NAMES:  # As with `python -m shop.tasks`.
        return str(spec.name)
    if path.stem == "__main__":
        return path.name  # The name of its folder or archive may change with each release.
    path = path.resolve()
    return path.parent.name if path.stem == "__init__" else path.stem
