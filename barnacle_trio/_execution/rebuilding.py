"""Creates the copy of an exception that was raised in another process or on another node."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

# The fields of built-in exceptions that are not in ``vars(error)``, and not always in ``args``.
_BUILTIN_FIELDS = {
    OSError: ("errno", "strerror", "filename", "filename2", "winerror", "characters_written"),
    ImportError: ("name", "path"),
    AttributeError: ("name",),
    NameError: ("name",),
    SyntaxError: ("msg", "filename", "lineno", "offset", "text", "end_lineno", "end_offset"),
}


def builtin_fields(error: BaseException) -> dict[str, Any]:
    """Return the attributes that ``vars(error)`` omits, such as ``OSError.errno``, unless None."""
    names = [name for cls in type(error).__mro__ for name in _BUILTIN_FIELDS.get(cls, ())]
    return {name: value for name in names if (value := getattr(error, name, None)) is not None}


def create_exception[Error: BaseException](
    cls: type[Error], args: Sequence[Any], attributes: Mapping[str, Any]
) -> Error:
    """Create an exception without its class's constructor, whose parameters are unknown."""
    builtin: Any = next(base for base in cls.__mro__ if base.__module__ == "builtins")
    error: Error = builtin.__new__(cls, *args)
    with suppress(TypeError):  # A subclass of `UnicodeError`, for example, may have other ``args``.
        builtin.__init__(error, *args)

    for name, value in attributes.items():
        with suppress(AttributeError):  # A property of this class has replaced the attribute.
            object.__setattr__(error, name, value)  # The class may be a frozen dataclass.
    return error
