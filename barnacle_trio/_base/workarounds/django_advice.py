"""Explains the error of a worker process in which Django was not set up."""

ADVICE = (
    "Django is not set up in this worker process: run the worker with `barnacle serve` and "
    "DJANGO_SETTINGS_MODULE, or call django.setup() at the top of the function's module"
)


def add_django_advice(error: BaseException) -> None:
    """If ``error`` is Django's ``AppRegistryNotReady``, prepend setup advice to its message.

    ``add_note`` would not work, because remote callers get only the type and the message.
    """
    cls = type(error)
    if (cls.__module__, cls.__name__) == ("django.core.exceptions", "AppRegistryNotReady"):
        error.args = (f"{ADVICE} ({error})",)
