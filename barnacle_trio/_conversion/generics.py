"""Binds the type parameters of generic classes and aliases to their arguments."""

from collections.abc import Iterable, Mapping
from types import get_original_bases
from typing import Any, TypeVar, TypeVarTuple, Unpack, get_args, get_origin

from barnacle_trio._base.errors import ConfigurationError
from .evaluation import arguments_of, default_of, has_default, namespace_of, with_arguments

# The argument of each type parameter. That of a `TypeVarTuple` is a tuple.
type Bindings = Mapping[Any, Any]


def bindings_of(annotation: Any) -> dict[Any, Any]:
    """Return ``{T: int}`` for ``Box[int]``. A parameter without an argument gets its default.

    Raises:
      ConfigurationError: the number of arguments is wrong. Python does not check that for an alias.
    """
    return _bind(annotation, get_args(annotation))


def _bind(annotation: Any, arguments: tuple[Any, ...]) -> dict[Any, Any]:
    generic = get_origin(annotation) or annotation
    parameters = _parameters_of(generic)
    if not parameters:
        return {}
    given = _pair_up(parameters, arguments) if generic is not annotation else {}

    bindings: dict[Any, Any] = {}
    for parameter in parameters:
        # A default may use earlier parameters. For a class, Python fills it in as it is written.
        if has_default(parameter) and (
            parameter not in given or _is_default(parameter, given[parameter])
        ):
            bindings[parameter] = _default_argument(parameter, bindings)
        elif parameter in given:
            bindings[parameter] = given[parameter]

    is_variadic = any(not isinstance(parameter, TypeVar) for parameter in parameters)
    has_too_many = len(arguments) > len(parameters) and not is_variadic
    if has_too_many or (arguments and len(bindings) < len(parameters)):
        names = ", ".join(parameter.__name__ for parameter in parameters)
        raise ConfigurationError(
            f"{generic.__name__}[{names}] got {len(arguments)} type argument(s): give one for "
            "each of its type parameters"
        )
    return bindings


def _parameters_of(generic: Any) -> tuple[Any, ...]:
    if model := _model_metadata(generic):
        return tuple(model["parameters"])
    # An alias lists `Ts` as `*Ts`.
    return tuple(_unpacked(p) or p for p in getattr(generic, "__parameters__", ()))


def _pair_up(parameters: tuple[Any, ...], arguments: tuple[Any, ...]) -> dict[Any, Any]:
    """Pair parameters with arguments. A `TypeVarTuple` takes those that the others leave."""
    for start, parameter in enumerate(parameters):
        if isinstance(parameter, TypeVarTuple):
            end = start + len(arguments) - (len(parameters) - 1)
            if end > start or (end == start and not has_default(parameter)):
                arguments = (*arguments[:start], arguments[start:end], *arguments[end:])
    return dict(zip(parameters, arguments, strict=False))


def _default_argument(parameter: Any, earlier: Bindings) -> Any:
    if isinstance(parameter, TypeVarTuple):
        return _substitute_all([default_of(parameter)], earlier)
    try:
        return substitute(default_of(parameter), earlier)
    except ConfigurationError:
        return parameter  # The error is raised again if a field needs the default.


def _is_default(parameter: Any, argument: Any) -> bool:
    try:
        return bool(argument == parameter.__default__)
    except Exception:  # The default names a missing type, but this argument replaces it.
        return False


def bindings_of_bases(annotation: Any) -> dict[type, dict[Any, Any]]:
    """Return the bindings of a class and of each base class, starting with the most basic one.

    For ``Sub[int]`` and ``class Sub[T](Base[list[T]])``, that of ``Base`` is ``list[int]``.
    """
    return _bind_bases(get_origin(annotation) or annotation, bindings_of(annotation))


def _bind_bases(cls: type, bindings: dict[Any, Any]) -> dict[type, dict[Any, Any]]:
    found: dict[type, dict[Any, Any]] = {}
    for base in reversed(bases_of(cls)):
        arguments = get_args(base)
        if arguments:  # They may be quoted, as in `class Tree(Node["Tree"])`.
            evaluate = namespace_of(cls).evaluate_or_defer
            arguments = _substitute_all(map(evaluate, arguments), bindings)
        inherited = bindings | _bind(base, arguments)
        for ancestor, theirs in _bind_bases(get_origin(base) or base, inherited).items():
            found[ancestor] = found.get(ancestor, {}) | theirs
    return found | {cls: bindings}


def bases_of(cls: type) -> list[Any]:
    """Return the bases of a class as they are written, such as ``Base[int]``."""
    bases = get_original_bases(cls)
    return [base for base in bases if isinstance(get_origin(base) or base, type)]


def substitute(annotation: Any, bindings: Bindings) -> Any:
    """Replace the type variables in an annotation with their arguments.

    Python's own ``annotation[arguments]`` would miss those in a pydantic model, which is a class.
    """
    if not bindings:
        return annotation
    if isinstance(annotation, TypeVar):
        return bindings.get(annotation, annotation)
    if model := _model_metadata(annotation):
        return _substitute_in_model(annotation, model, bindings)
    return with_arguments(annotation, _substitute_all(arguments_of(annotation), bindings))


def _substitute_all(arguments: Iterable[Any], bindings: Bindings) -> tuple[Any, ...]:
    """Like `substitute`, for a list of arguments, in which ``*Ts`` stands for any number."""
    result: list[Any] = []
    for argument in arguments:
        unpacked = _unpacked(argument)
        if isinstance(unpacked, TypeVarTuple) and unpacked in bindings:
            result += bindings[unpacked]
        elif get_origin(unpacked) is tuple and ... not in get_args(unpacked):
            result += _substitute_all(get_args(unpacked), bindings)
        else:
            result.append(substitute(argument, bindings))
    return tuple(result)


def _unpacked(argument: Any) -> Any:
    """Return ``Ts`` for ``*Ts``, the tuple for ``*tuple[int, str]``, and otherwise None."""
    if get_origin(argument) is Unpack:
        return get_args(argument)[0]
    return argument if getattr(argument, "__unpacked__", False) else None


def has_type_variables(annotation: Any) -> bool:
    if model := _model_metadata(annotation):
        return bool(model["args"] and model["parameters"])
    is_variable = isinstance(annotation, TypeVar | TypeVarTuple)
    return is_variable or any(map(has_type_variables, arguments_of(annotation)))


def _model_metadata(annotation: Any) -> Mapping[str, Any] | None:
    """Return the ``origin``, ``args`` and ``parameters`` of a pydantic model, or else None."""
    if not isinstance(annotation, type):
        return None
    return getattr(annotation, "__pydantic_generic_metadata__", None)


def _substitute_in_model(cls: Any, model: Mapping[str, Any], bindings: Bindings) -> Any:
    # For the very `T` with which `Page` is declared, pydantic's `Page[T]` is `Page` itself.
    if bindings.keys().isdisjoint(model["parameters"]):
        return cls
    try:
        return cls[tuple(bindings.get(parameter, parameter) for parameter in model["parameters"])]
    except Exception as error:
        raise ConfigurationError(
            f"pydantic does not accept the type arguments of {cls.__name__}: {error}"
        ) from error
