"""The context variables that travel with remote calls. `_remote.propagation` sends their values."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextvars import ContextVar
from types import ModuleType
from typing import Any, NamedTuple

from barnacle_trio._errors import ConfigurationError

# Several may have one name, as after a module was reloaded. They then count as one variable.
variables: list[ContextVar[Any]] = []


def propagate_context[Value: str | None](variable: ContextVar[Value]) -> ContextVar[Value]:
    """Make the string in a context variable travel with remote calls, and return the variable.

    ::

        request_id = propagate_context(ContextVar("request_id", default="-"))

    A remote function then runs with the value that the variable has at its caller, and passes it
    on to its own calls. This applies to ``run``, ``run_many`` and ``stream`` of all nodes and
    clients in this process. Nothing travels back to the caller.

    The caller and the worker must both register a variable of the same name. A peer can set no
    other variable, but it can give this one any value, so the value is not authentication.

    A default does not travel, and neither does None. For any other value that is not a string of
    at most 4096 bytes in UTF-8, the call raises `ConversionError`. A batch has the value only if
    all its calls agree.

    Raises:
      ConfigurationError: ``variable`` is not a `contextvars.ContextVar`.
    """
    if not isinstance(variable, ContextVar):
        # The value itself is left out, since it may be the secret that the variable holds.
        raise ConfigurationError(
            f"propagate_context() expects a contextvars.ContextVar, got {type(variable).__name__}"
        )
    if variable not in variables:
        variables.append(variable)
    return variable


def current_values() -> dict[str, str]:
    """Return the strings in the registered variables, by name."""
    return {
        variable.name: str.__str__(value)  # A subclass may not be picklable.
        for variable in variables
        if isinstance(value := variable.get(None), str)
    }


def set_values(values: Mapping[str, str]) -> None:
    """Set the registered variables in the current context. Other names are ignored."""
    for variable in variables:
        if variable.name in values:
            variable.set(values[variable.name])


class Registrations(NamedTuple):
    """Repeats this process's registrations in a worker process, since variables cannot be pickled.

    A worker process only imports the module of its function, which may not register anything.
    """

    names: list[str]
    module_globals: list[tuple[str, str]]  # The modules and attributes that hold the variables.

    @classmethod
    def capture(cls) -> Registrations:
        modules = sys.modules.copy() if variables else {}
        module_globals = [
            (module_name, attribute)
            for module_name, module in modules.items()
            if type(module) is ModuleType  # Looking into a lazy module would load it.
            for attribute, value in vars(module).copy().items()
            if type(value) is ContextVar and value in variables
        ]
        return cls([variable.name for variable in variables], module_globals)

    def repeat(self) -> None:
        """Register the variables of the modules that this process has imported."""
        for module_name, attribute in self.module_globals:
            variable = getattr(sys.modules.get(module_name), attribute, None)
            if isinstance(variable, ContextVar):
                propagate_context(variable)

        # The others need a substitute, because their values return with each log record.
        for name in set(self.names).difference(variable.name for variable in variables):
            propagate_context(ContextVar[str](name))
