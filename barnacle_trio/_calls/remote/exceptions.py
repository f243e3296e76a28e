"""Sends the exceptions that a function lists in ``raises``, and rebuilds them at the caller."""

import inspect
import os
import typing
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any

from barnacle_trio._base.errors import ConfigurationError, RemoteError, printable
from barnacle_trio._conversion.api import Converter, Style, converter_for, within_limits
from barnacle_trio._conversion.evaluation import Deferred
from barnacle_trio._conversion.hints import constructor_hints, field_hints, without_metadata
from barnacle_trio._execution.failure import (
    DETAILS_LIMITS,
    DeclaredError,
    attached_failure,
    sole_exception,
)
from barnacle_trio._execution.rebuilding import builtin_fields, create_exception
from barnacle_trio.etf import Atom, Limits
from barnacle_trio.etf._encode import encode_bare
from barnacle_trio.etf._terms import Encoded
from .protocol import ARGS, ATTRIBUTES, CLASS, ERRORS, FIELDS, MESSAGE, PATH, RECORD, named_items
from .validation_errors import find_format

# The message and the fields of a subclass must not make an exception too large.
MAX_SUBCLASS_MESSAGE_CHARS = 32_000
FIELD_LIMITS = Limits(max_bytes=32_000, max_depth=20, max_elements=500)

_MESSAGE_ATTRIBUTE = "_barnacle_message"


class DeclaredExceptions:
    """Converts the exceptions that one function lists in ``raises`` to Erlang terms, and back.

    A peer's data is never turned into an exception of any other class.
    """

    def __init__(self, classes: tuple[type[Exception], ...], style: Style) -> None:
        self._style = style
        self._attribute_types = {cls: _attribute_types(cls) for cls in classes}

        # A class is sent by its short name, unless two share it, like Django's `DoesNotExist`.
        names = [cls.__name__ for cls in set(classes)]
        self._names = {
            cls: cls.__name__ if names.count(cls.__name__) == 1 else class_path(cls)
            for cls in classes
        }
        self._by_name = {
            name.encode(): cls for cls in classes for name in (self._names[cls], class_path(cls))
        }

    # -- at the worker ----------------------------------------------------------------------------

    def declare(self, error: Exception) -> Exception:
        """Prepare an exception of the function for sending to the caller.

        If its class is listed in ``raises``, return a `DeclaredError` that holds the encoded
        exception. Otherwise, return ``error`` unchanged.
        """
        inner = sole_exception(error)
        cls = next((base for base in type(inner).__mro__ if base in self._names), None)
        if cls is None:
            return error

        try:
            term = encode_bare(self._to_term(cls, inner), limits=DETAILS_LIMITS)
        except Exception as problem:
            note = f"Callers get RemoteError instead of {cls.__name__}: {problem}"
            with suppress(AttributeError):  # The exception is a frozen dataclass.
                error.add_note(note)  # For the worker's log.
            return DeclaredError(error, note=note)
        return DeclaredError(error, Encoded(bytes(term)))

    def _to_term(self, cls: type[Exception], error: BaseException) -> dict[Atom, Any]:
        types = self._attribute_types[cls]
        validation = find_format(cls)
        replaced = () if validation is None else validation.attributes

        slots = [name for base in cls.__mro__ for name in vars(base).get("__slots__", ())]
        values = {
            name: getattr(error, name)
            for name in (*vars(error), *slots)
            if _is_sent(name) and name not in replaced and hasattr(error, name)
        }
        attributes = {
            Atom(name): _dump(value, types.get(name, Any), name) for name, value in values.items()
        }

        # Arguments have no annotations, but most of them are stored in an attribute that has one.
        known = {id(value): attributes[Atom(name)] for name, value in values.items()}
        args = [
            known[id(value)] if id(value) in known else _dump(value, Any, f"args[{index}]")
            for index, value in enumerate(error.args if validation is None else ())
        ]

        term = {CLASS: self._names[cls], PATH: class_path(cls), ARGS: args, ATTRIBUTES: attributes}
        if fields := _dump_fields(cls, error, types):
            term[FIELDS] = fields
        if validation is not None:
            term[ERRORS] = _dump(validation.dump(error), Any, "errors")
        if (message := _message_of_subclass(cls, error)) is not None:
            term[MESSAGE] = message
        if self._style == "gleam":
            term[RECORD] = converter_for(cls, "gleam").dump(error)
        return term

    # -- at the caller ----------------------------------------------------------------------------

    def rebuild(self, error: RemoteError) -> Exception:
        """Recreate the exception that the worker raised, if its class is listed in ``raises``.

        If it is not listed, or cannot be recreated, return ``error`` itself.
        """
        failure = attached_failure(error)
        if failure is None or type(failure.raised) is not dict:
            return error

        names = [name for key in (PATH, CLASS) if type(name := failure.raised.get(key)) is bytes]
        cls = next((self._by_name[name] for name in names if name in self._by_name), None)
        if cls is None:
            error.add_note("The worker lists this exception in `raises`, but the caller does not.")
            return error

        try:
            rebuilt = self._from_term(cls, failure.raised)
        except Exception as problem:
            error.add_note(f"{cls.__name__} could not be rebuilt: {printable(str(problem))}")
            return error

        failure.attach_to(rebuilt)
        object.__setattr__(rebuilt, "__cause__", error)  # The class may be a frozen dataclass.
        return rebuilt

    def _from_term(self, cls: type[Exception], term: dict[Any, Any]) -> Exception:
        types = self._attribute_types[cls]
        attributes = named_items(term.get(ATTRIBUTES, {}))
        if attributes is None or type(term.get(ARGS)) is not list:
            raise TypeError("expected the list `args` and the map `attributes`")

        values = {
            name: _load(value, types.get(name, Any))
            for name, value in attributes.items()
            if _is_sent(name)
        }

        def load_argument(argument: Any) -> Any:
            for name, value in values.items():
                if type(attributes[name]) is type(argument) and attributes[name] == argument:
                    return value
            return _load(argument, Any)

        args = list(map(load_argument, term[ARGS]))
        values = _load_fields(term.get(FIELDS, {}), types) | values

        validation = find_format(cls)
        if validation is not None and ERRORS in term:
            error = validation.load(cls, _load(term[ERRORS], Any))
            vars(error).update(values)
        else:
            error = create_exception(cls, args, values)

        if type(term.get(MESSAGE)) is bytes:
            error = _with_message(error, values, term[MESSAGE].decode(errors="replace"))
        str(error)  # This fails if the class needs an attribute that the worker's version lacks.
        return error


def class_path(cls: type) -> str:
    """Return ``module.QualifiedName`` for a class.

    Worker processes import the main module as ``__mp_main__``, which is spelled ``__main__`` here.
    """
    module = "__main__" if cls.__module__ == "__mp_main__" else cls.__module__
    return f"{module}.{cls.__qualname__}"


# -- attributes -----------------------------------------------------------------------------------


def _attribute_types(cls: type[Exception]) -> dict[str, Any]:
    """Return the annotations of a class and of its constructor's parameters.

    Their constraints are dropped, because an exception often holds the value that violates one.
    """
    types: dict[str, Any] = {}
    for read_hints in (constructor_hints, field_hints):
        with suppress(ConfigurationError):  # Python cannot even list the annotations.
            for name, hint in read_hints(cls).items():
                if name not in types or not isinstance(hint, Deferred):
                    types[name] = _without_class_var(without_metadata(hint))
    return types


def _without_class_var(annotation: Any) -> Any:
    if (typing.get_origin(annotation) or annotation) in (typing.ClassVar, typing.Final):
        return next(iter(typing.get_args(annotation)), Any)
    return annotation


def _is_sent(name: str) -> bool:
    return not name.startswith(("__", "_barnacle_"))


def _dump(value: Any, annotation: Any, position: str) -> Any:
    try:
        return within_limits(DETAILS_LIMITS, partial(_convert, Converter.dump, annotation), value)
    except ValueError as error:
        raise ValueError(f"{position}: {error}") from None


def _load(term: Any, annotation: Any) -> Any:
    return _convert(Converter.load, annotation, term)


def _convert(method: Callable[[Converter, Any], Any], annotation: Any, value: Any) -> Any:
    """Dump or load an attribute.

    The class may be another library's, whose annotations were never meant for run time. So any
    attribute may be None, and one whose annotation cannot be evaluated counts as having none.
    """
    is_unresolved = isinstance(annotation, Deferred)
    try:
        return method(converter_for(Any if is_unresolved else annotation, "elixir"), value)
    except ValueError:
        if value is None:
            return None
        if is_unresolved:
            annotation.evaluate()  # Its error names the cause.
        raise


def _dump_fields(
    cls: type[Exception], error: BaseException, types: dict[str, Any]
) -> dict[Atom, Any]:
    """Convert the attributes of ``error`` that are not in its ``__dict__`` to Erlang terms.

    These are the fields of built-in exceptions, such as ``errno``, and the class attributes of
    ``cls`` that the error's own class overrides, such as an HTTP status. A value that cannot be
    sent is left out, because the exception is useful without it.
    """
    overridden = [
        name
        for subclass in type(error).__mro__
        if subclass not in cls.__mro__
        for name in vars(subclass)
        if _is_sent(name) and (name in types or _has_plain_attribute(cls, name))
    ]

    terms = {}
    for name in (*builtin_fields(error), *overridden):
        with suppress(Exception):
            term = _dump_leniently(getattr(error, name), types.get(name, Any))
            encode_bare(term, limits=FIELD_LIMITS)
            terms[Atom(name)] = term
    return terms


def _load_fields(term: Any, types: dict[str, Any]) -> dict[str, Any]:
    values = {}
    for name, value in (named_items(term) or {}).items():
        if _is_sent(name):
            with suppress(ValueError):  # The caller's version of the class has another annotation.
                values[name] = _load(value, types.get(name, Any))
    return values


def _has_plain_attribute(cls: type, name: str) -> bool:
    """Return whether a class has an attribute that is neither a method nor a property."""
    return hasattr(cls, name) and not hasattr(inspect.getattr_static(cls, name), "__get__")


def _dump_leniently(value: Any, annotation: Any) -> Any:
    """Convert a value to an Erlang term. If that fails, try it as a plain `int` or `str`.

    That lets a member of `HTTPStatus` travel as its number, and a path as a string.
    """
    try:
        return _dump(value, annotation, "")
    except ValueError:
        if isinstance(value, int):
            return _dump(int(value), annotation, "")
        return _dump(str.__str__(os.fspath(value)), annotation, "")


# -- messages -------------------------------------------------------------------------------------


def _message_of_subclass(cls: type[Exception], error: BaseException) -> bytes | None:
    """Return ``str(error)``, encoded, if the error's class overrides the ``__str__`` of ``cls``.

    The caller rebuilds the error as a ``cls``, so it could not produce that message itself.
    """
    if type(error).__str__ in (cls.__str__, KeyError.__str__):  # KeyError only adds quotes.
        return None
    try:
        return str(error)[:MAX_SUBCLASS_MESSAGE_CHARS].encode(errors="replace")
    except Exception:
        return None


def _with_message(error: Exception, values: dict[str, Any], message: str) -> Exception:
    """Make a rebuilt exception show ``message``, as the original did. Return it, or a copy.

    If possible, `str` then returns the message. Otherwise, the message is added as a note.
    ``values`` has the attributes that a copy needs.
    """
    if str(error) == message:
        return error

    cls = type(error)
    can_use_args = not error.args and cls.__str__ is BaseException.__str__
    if _needs_exact_class(cls):
        vars(error)["__notes__"] = [printable(message)]  # `add_note` fails for a frozen dataclass.
        # Unpickling passes ``args`` to ``__init__``, which only the built-in one surely accepts.
        if can_use_args and not inspect.isfunction(cls.__init__):
            object.__setattr__(error, "args", (message,))
        return error
    if can_use_args:
        object.__setattr__(error, "args", (message,))
        return error

    # The arguments stay as they were raised, so only a subclass can change the message.
    with suppress(Exception):  # The class may refuse subclasses.
        attributes = vars(error) | values | {_MESSAGE_ATTRIBUTE: message}
        return _create_with_message(cls, error.args, attributes)
    return error


def _needs_exact_class(cls: type) -> bool:
    """Return whether it is unsafe to substitute a generated subclass for ``cls``.

    With a custom ``__eq__``, the subclass's instances could compare unequal. With
    ``__init_subclass__``, the subclass could replace ``cls`` in a registry.
    """
    bases = set(cls.__mro__) - {object, typing.Generic}
    return any(vars(base).keys() & {"__eq__", "__init_subclass__"} for base in bases)


def _create_with_message(cls: type, args: Any, attributes: dict[str, Any]) -> Exception:
    return create_exception(_subclass_with_message(cls), args, attributes)


@cache
def _subclass_with_message(cls: type) -> type[Exception]:
    def message(error: Exception) -> str:
        return str(getattr(error, _MESSAGE_ATTRIBUTE))

    def reduce(error: Exception) -> tuple[Any, ...]:
        return _create_with_message, (cls, error.args, builtin_fields(error) | vars(error))

    names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__}
    return type(cls.__name__, (cls,), names | {"__str__": message, "__reduce__": reduce})
