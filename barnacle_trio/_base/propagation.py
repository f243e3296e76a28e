"""The context variables that travel with remote calls; `_calls.remote.propagation` sends them.

A call sets its variables when it starts. No code can set a variable later in the contexts of all of
the call's tasks and threads, so a variable that is registered during the call is an error.
"""

import sys
from collections.abc import Mapping
from contextvars import ContextVar
from types import ModuleType
from typing import Any, NamedTuple

from .errors import ConfigurationError
from .import_hook import AfterImport

# Several may have one name, as after a module was reloaded. They then count as one variable.
variables: list[ContextVar[Any]] = []


class CallValues:
    """The values that one running call has received, by name.

    Creating it sets the registered variables in the current context. Call `end` when the call ends.
    """

    __slots__ = ("_values", "_variables")

    def __init__(self, values: Mapping[str, str]) -> None:
        self._values = values
        self._variables = variables.copy()
        _running_calls.add(self)
        # Another thread may have registered a variable before it could see this call.
        self._variables = variables.copy()
        _current_call.set(self)
        set_values(values)

    def end(self) -> None:
        _running_calls.discard(self)

    def is_too_late(self, variable: ContextVar[Any]) -> bool:
        """Return whether the call has a value for a variable, but has started without it."""
        return variable.name in self._values and variable not in self._variables

    def without_variable(self) -> dict[str, str]:
        """Return the values that had no registered variable when the call started."""
        names = {variable.name for variable in self._variables}
        return {name: value for name, value in self._values.items() if name not in names}


_running_calls: set[CallValues] = set()
_current_call: ContextVar[CallValues] = ContextVar("values of the current call")


def propagate_context[Value: str | None](variable: ContextVar[Value]) -> ContextVar[Value]:
    """Make the string in a context variable travel with remote calls, and return the variable.

    ::

        request_id = propagate_context(ContextVar("request_id", default="-"))

    A remote function then runs with the value that the variable has at its caller, and passes it
    on to its own calls. This applies to ``run``, ``run_many`` and ``stream`` of all nodes and
    clients in this process. Nothing travels back to the caller.

    The caller and the worker must both register a variable of the same name. The worker must do so
    before it serves, so import the variable's module neither lazily nor inside a function.

    A peer can set no other variable, but it can give this one any value, so the value is not
    authentication.

    A default does not travel, and neither does None. For any other value that is not a string of
    at most 4096 bytes in UTF-8, the call raises `ConversionError`. A batch has the value only if
    all its calls agree.

    Raises:
      ConfigurationError: ``variable`` is not a `contextvars.ContextVar`, or a running call has a
        value of its name, and would read the default instead.
    """
    if not isinstance(variable, ContextVar):
        # The value itself is left out, since it may be the secret that the variable holds.
        raise ConfigurationError(
            f"propagate_context() expects a contextvars.ContextVar, got {type(variable).__name__}"
        )

    # A variable is registered even if it is too late, because other code may hold it, and later
    # calls must set it. But each repetition of a failed import creates another one of its name.
    is_first_of_name = all(other.name != variable.name for other in variables)
    if not is_first_of_name:
        _refuse_if_too_late(variable)
    if variable not in variables:
        variables.append(variable)
    _refuse_if_too_late(variable)
    return variable


def _refuse_if_too_late(variable: ContextVar[Any]) -> None:
    # The current call may have ended, if this is a task that it has left behind.
    calls = [*_running_calls.copy(), _current_call.get(None)]
    if any(call is not None and call.is_too_late(variable) for call in calls):
        raise ConfigurationError(
            f"the context variable {variable.name!r} is registered during a call that has a value "
            "for it, so that call would read the default instead: import the module that registers "
            "it at the top of the remote function's module, and not lazily"
        )


def current_values() -> dict[str, str]:
    """Return the strings in the registered variables, and the `unregistered_values`, by name."""
    return unregistered_values() | {
        variable.name: str.__str__(value)  # A subclass may not be picklable.
        for variable in variables
        if isinstance(value := variable.get(None), str)
    }


def unregistered_values() -> dict[str, str]:
    """Return the values of the current call that it has set no variable to, by name."""
    call = _current_call.get(None)
    return {} if call is None else call.without_variable()


def set_values(values: Mapping[str, str]) -> None:
    """Set the registered variables in the current context to the values of their names."""
    for variable in variables:
        if variable.name in values:
            variable.set(values[variable.name])


class Registrations(NamedTuple):
    """Repeats this process's registrations in a worker process, since variables cannot be pickled.

    A worker process only imports the module of its function, which may not register anything.
    """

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
        return cls(module_globals)

    def repeat(self) -> None:
        """Register the variables of each module as soon as this process has imported it."""
        self._register_imported()
        if missing := {name for name, _ in self.module_globals if name not in sys.modules}:
            sys.meta_path.insert(0, AfterImport(missing, self._register_imported))

    def _register_imported(self) -> None:
        for module_name, attribute in self.module_globals:
            # Unlike `getattr`, this does not resolve a lazy import.
            variable = getattr(sys.modules.get(module_name), "__dict__", {}).get(attribute)
            if type(variable) is ContextVar:
                propagate_context(variable)
