"""The context variables that travel with remote calls; `_calls.remote.propagation` sends them.

A call can start before its variable is registered, because a lazy import, or an import inside a
function, runs during the call. Its value then waits in the call's context until the registration.
"""

import sys
from collections.abc import Mapping
from contextvars import ContextVar, copy_context
from types import ModuleType
from typing import Any, NamedTuple
from weakref import WeakSet, ref

from .context_reads import ReadHook
from .errors import ConfigurationError
from .import_hook import AfterImport

# Several may have one name, as after a module was reloaded. They then count as one variable.
variables: list[ContextVar[Any]] = []


class _Waiting:
    """The values of one call that had no registered variable when the call started, by name."""

    __slots__ = ("__weakref__", "is_overtaken", "values")

    def __init__(self, values: Mapping[str, str]) -> None:
        self.values = values
        self.is_overtaken = False  # whether one of the variables has been registered since


_waiting: ContextVar[_Waiting] = ContextVar("values without a variable")
_all_waiting: WeakSet[_Waiting] = WeakSet()  # Each lives as long as a context of its call.
_overtaken: set[ref[_Waiting]] = set()  # The hook tests this often, and a `WeakSet` is slow.


def propagate_context[Value: str | None](variable: ContextVar[Value]) -> ContextVar[Value]:
    """Make the string in a context variable travel with remote calls, and return the variable.

    ::

        request_id = propagate_context(ContextVar("request_id", default="-"))

    A remote function then runs with the value that the variable has at its caller, and passes it
    on to its own calls. This applies to ``run``, ``run_many`` and ``stream`` of all nodes and
    clients in this process. Nothing travels back to the caller.

    The caller and the worker must both register a variable of the same name. The worker may do so
    during a call, as with a lazy import. The other calls that were running then get their values
    too, which can slow this process down for up to 10 s. A thread that stays blocked for longer,
    or such a task on uvloop, gets them only when Python code reads a context variable.

    A peer can set no other variable, but it can give this one any value, so the value is not
    authentication.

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
        _reach_running_calls(variable.name)
    return variable


def current_values() -> dict[str, str]:
    """Return the strings in the registered variables, and the waiting values, by name."""
    return waiting_values() | {
        variable.name: str.__str__(value)  # A subclass may not be picklable.
        for variable in variables
        if isinstance(value := variable.get(None), str)
    }


def waiting_values() -> dict[str, str]:
    """Return the values of the current call that have no registered variable, by name."""
    waiting = _waiting.get(None)
    return {} if waiting is None else _without_variable(waiting.values)


def set_values(values: Mapping[str, str]) -> None:
    """Set the registered variables in the current context, and let the other values wait."""
    # In this order, no value is lost if another thread registers its variable meanwhile.
    if unregistered := _without_variable(values):
        _keep_waiting(unregistered)

    for variable in variables:
        if variable.name in values:
            variable.set(values[variable.name])


def _keep_waiting(values: Mapping[str, str]) -> None:
    waiting = _Waiting(values)
    _waiting.set(waiting)
    _all_waiting.add(waiting)


def _without_variable(values: Mapping[str, str]) -> dict[str, str]:
    remaining = dict(values)
    for variable in variables:
        remaining.pop(variable.name, None)
    return remaining


def _reach_running_calls(name: str) -> None:
    """Give a new variable its value in each call that has started without it."""
    overtaken = [waiting for waiting in _all_waiting if name in waiting.values]
    if not overtaken:
        return

    for waiting in overtaken:
        waiting.is_overtaken = True
        _overtaken.add(ref(waiting, _overtaken.discard))
    _set_waiting_values()
    if not _read_hook.install():
        raise ConfigurationError(
            f"the context variable {name!r} cannot get its value in the calls that are running, "
            "because other tools occupy sys.monitoring: register it before serving functions"
        )


def _set_waiting_values() -> None:
    """Give the current call's waiting values to their variables, unless the call has set those."""
    waiting = _waiting.get(None)
    if waiting is None or not waiting.is_overtaken:
        return

    _keep_waiting(waiting.values)  # The old object ends when every context has replaced it.
    context = copy_context()
    for variable in variables:
        if variable.name in waiting.values and variable not in context:
            variable.set(waiting.values[variable.name])


_read_hook = ReadHook(_set_waiting_values, is_needed=lambda: bool(_overtaken))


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
