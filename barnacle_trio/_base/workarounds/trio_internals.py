"""The only module that reads private attributes of Trio. It never changes them.

Trio has no public way to list the cancel scopes that a task has entered. Without that list, each
call of a user function needs a cancel scope of its own, which costs about a tenth of a remote call.
Callers fall back to such a scope per call if `CAN_INSPECT_SCOPES` is false.
"""

from collections.abc import Callable
from operator import attrgetter
from typing import Any

import trio


def _has_expected_attributes() -> bool:
    try:
        from trio._core._run import CancelStatus  # noqa: TID251 - a workaround
    except ImportError:
        return False

    return (
        hasattr(trio.lowlevel.Task, "_cancel_status")
        and hasattr(CancelStatus, "_scope")
        and hasattr(CancelStatus, "parent")
    )


CAN_INSPECT_SCOPES = _has_expected_attributes()

# Returns an opaque object that stands for the innermost cancel scope of a task.
scope_marker: Callable[[trio.lowlevel.Task], object] = attrgetter("_cancel_status")


def scopes_entered_since(task: trio.lowlevel.Task, marker: object) -> list[trio.CancelScope]:
    """Return the open cancel scopes that a task has entered since ``marker``, innermost first.

    ``marker`` is the result of an earlier call to `scope_marker` for that task.
    """
    scopes = []
    status: Any = scope_marker(task)
    while status is not marker:
        if status is None:  # The task has left the marked scope.
            return []
        scopes.append(status._scope)
        status = status.parent
    return scopes


def pending_errors(nursery: trio.Nursery) -> list[BaseException]:
    """Return the exceptions that tasks have raised so far in a nursery that is still open.

    The list is empty if this version of Trio lacks the private attribute that holds them.
    """
    return list(getattr(nursery, "_pending_excs", ()))
