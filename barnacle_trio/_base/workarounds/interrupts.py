"""Distinguishes Ctrl-C from a `KeyboardInterrupt` that user code raised."""

from types import TracebackType

from barnacle_trio._base.errors import leaf_exceptions

# These modules raise an interrupt again after they have taken it out of a group.
_RERAISING_MODULES = ("barnacle_trio._base.background", "barnacle_trio._execution.disposable_task")
_INTERNAL_PACKAGES = ("trio", "barnacle_trio", "contextlib")


def find_interrupt(group: BaseExceptionGroup[BaseException]) -> KeyboardInterrupt | None:
    """Return the `KeyboardInterrupt` in a group that was caused by Ctrl-C, if there is one.

    Trio raises it in whichever task is running. Its traceback is trimmed to start at user code.
    """
    for error in leaf_exceptions(group):
        if isinstance(error, KeyboardInterrupt) and is_raised_by_trio(error.__traceback__):
            return error.with_traceback(_skip_internal_frames(error.__traceback__))
    return None


def is_raised_by_trio(traceback: TracebackType | None) -> bool:
    """Return whether the innermost frame belongs to Trio, or to one of `_RERAISING_MODULES`."""
    if traceback is None:
        return False

    while traceback.tb_next is not None:
        traceback = traceback.tb_next

    module = _module_name(traceback)
    return module.startswith("trio.") or module in _RERAISING_MODULES


def _skip_internal_frames(traceback: TracebackType | None) -> TracebackType | None:
    while traceback is not None and _module_name(traceback).partition(".")[0] in _INTERNAL_PACKAGES:
        traceback = traceback.tb_next
    return traceback


def _module_name(traceback: TracebackType) -> str:
    return str(traceback.tb_frame.f_globals.get("__name__"))
