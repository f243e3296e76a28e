"""Sends the `ValidationError` classes of Django and pydantic, which hold lists of other errors.

Django's refers to itself, and pydantic's is compiled, so neither can be copied attribute by
attribute. This module imports neither library: it gets their classes from ``raises``.
"""

import json
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from barnacle_trio._conversion.api import ConversionError, converter_for


class ValidationFormat(NamedTuple):
    """How to send the `ValidationError` of one library, such as Django, to a caller.

    ``dump`` converts an error to plain data. ``load`` takes the exception class and that data, and
    recreates the error.
    """

    dump: Callable[[Any], Any]
    load: Callable[[Any, Any], Exception]
    # The attributes that are not sent separately, because the data includes them.
    attributes: tuple[str, ...] = ()


def find_format(cls: type[Exception]) -> ValidationFormat | None:
    """Return how to send ``cls`` if it is a Django or pydantic `ValidationError`, or else None."""
    if issubclass(cls, _validation_error_of("django.core.exceptions")):
        replaced = ("message", "code", "params", "error_list", "error_dict")
        return ValidationFormat(_dump_django, _load_django, replaced)
    if issubclass(cls, _validation_error_of("pydantic_core")):
        return ValidationFormat(_dump_pydantic, _load_pydantic)
    return None


def _validation_error_of(module: str) -> Any:
    """Return the class `ValidationError` of a module, without importing the module.

    If it is not imported, return ``()``, for which `issubclass` is always false.
    """
    return getattr(sys.modules.get(module), "ValidationError", ())


# -- Django ---------------------------------------------------------------------------------------


def _dump_django(error: Any) -> Any:
    """Convert a Django `ValidationError` to plain data.

    A single error becomes ``(message, code, params)``. Several errors become a list of such tuples,
    or a dict that maps field names to such lists.
    """
    if hasattr(error, "error_dict"):
        return {
            field: [_dump_django(inner) for inner in errors]
            for field, errors in error.error_dict.items()
        }
    if not hasattr(error, "message"):
        return [_dump_django(inner) for inner in error.error_list]

    if _can_send((error.message, error.params)):
        return error.message, error.code, error.params

    # The message is translated lazily, or refers to a value such as a model: format it here.
    (message,) = error.messages
    params = error.params if isinstance(error.params, dict) else {}
    params = {name: value for name, value in params.items() if _can_send(value)}
    return message.replace("%", "%%") if params else message, error.code, params or None


def _can_send(value: Any) -> bool:
    try:
        converter_for(Any, "elixir").dump(value)
    except ConversionError:
        return False
    return True


def _load_django(cls: Any, data: Any) -> Exception:
    base = _validation_error_of("django.core.exceptions")
    if isinstance(data, dict):
        data = ({field: _load_django(base, errors) for field, errors in data.items()},)
    elif isinstance(data, list):
        data = ([_load_django(base, inner) for inner in data],)

    error: Exception = base.__new__(cls)
    base.__init__(error, *data)  # The constructor of a subclass may have other parameters.
    return error


# -- pydantic -------------------------------------------------------------------------------------


def _dump_pydantic(error: Any) -> Any:
    shows_input = "input_value=" in str(error)  # A model can hide inputs, which may be secrets.
    return error.title, shows_input, json.loads(error.json(include_input=shows_input))


def _load_pydantic(cls: Any, data: Any) -> Exception:
    title, shows_input, errors = data
    details = [_pydantic_details(cls, inner) for inner in errors]
    error: Exception = cls.from_exception_data(title, details, hide_input=not shows_input)
    return error


def _pydantic_details(cls: Any, error: dict[str, Any]) -> dict[str, Any]:
    details = {"type": error["type"], "loc": tuple(error["loc"]), "input": error.get("input")}
    if "ctx" in error:
        details["ctx"] = error["ctx"]

    # Pydantic makes the message of its own error types from ``ctx``, if it knows the type.
    try:
        if cls.from_exception_data("", [details]).errors()[0]["msg"] == error["msg"]:
            return details
    except KeyError, TypeError:
        pass

    custom_error = sys.modules["pydantic_core"].PydanticCustomError
    return details | {"type": custom_error(error["type"], error["msg"], error.get("ctx"))}
