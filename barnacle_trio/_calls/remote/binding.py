"""Binds the arguments of a caller's version of a function to the parameters of a worker's version.

Both sides apply the same rules: the caller to choose a worker, and the worker to run the call.
"""

from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any, NamedTuple

from barnacle_trio._base.formatting import shorten
from barnacle_trio._conversion.api import ConversionError
from barnacle_trio.etf._speed import Layout
from .declaration import (
    POSITIONAL_ONLY,
    RETURN,
    VAR_POSITIONAL,
    Declaration,
    Parameter,
    read_declaration,
)
from .protocol import ARGS, KWARGS, named_items

# The number of a call's positional arguments, followed by the names of its keywords.
type Shape = tuple[Any, ...]

MAX_CACHED_SHAPES = 64  # For each worker of a function.


class Binding(NamedTuple):
    """Which of the worker's parameters receives each positional argument of a call."""

    targets: list[Parameter]  # The worker's parameter for each argument.
    kept: int  # How many arguments stay positional. The others are passed as keywords.


def bind(caller: Declaration, worker: Declaration, count: int, keywords: list[str]) -> Binding:
    """Match a call's arguments to the parameters of the worker's version of the function.

    The call has ``count`` positional arguments, and keyword arguments named ``keywords``. It was
    written for the ``caller`` version, whose parameters may be in another order.

    Raises:
      TypeError: the arguments do not match the worker's parameters.
      ConversionError: the value of an argument would be refused, or would lose a field.
    """
    pairs = [_bind_positional(caller, worker, index) for index in range(count)]
    targets = [target for _source, target in pairs]

    given = {target.name for target in targets if target.kind is not VAR_POSITIONAL}
    kept = next(
        (index for index, p in enumerate(worker.positional) if p.name not in given),
        len(worker.positional),
    )
    if kept < len(worker.positional):
        skipped = worker.positional[kept:]
        has_extras = any(target.kind is VAR_POSITIONAL for target in targets)
        if has_extras or any(p.kind is POSITIONAL_ONLY and p.name in given for p in skipped):
            raise TypeError(f"missing the positional argument {shorten(skipped[0].name)}")

    for name in keywords:
        source, target = caller.for_keyword(name), worker.for_keyword(name)
        if source is None or target is None:
            raise TypeError(f"unexpected keyword argument {shorten(name)}")
        if target is worker.named.get(name):
            if name in given:
                raise TypeError(f"multiple values for the argument {shorten(name)}")
            given.add(name)
        elif source is caller.named.get(name) and worker.named.keys() - caller.named.keys():
            # It was probably renamed. In ``**kwargs``, it would leave the new one at its default.
            raise TypeError(f"no parameter for the argument {shorten(name)}")
        pairs.append((source, target))

    for parameter in worker.parameters:
        if parameter.is_required and parameter.name not in given:
            raise TypeError(f"missing the argument {shorten(parameter.name)}")
    for source, target in pairs:
        if not source.values.may_reach(target.values):
            raise ConversionError(f"the argument {shorten(source.name)} has a different type")
        _check_fields(caller, source.name, worker, target.name)
    return Binding(targets, kept)


def _bind_positional(
    caller: Declaration, worker: Declaration, index: int
) -> tuple[Parameter, Parameter]:
    """Return the parameter of each version that takes the positional argument at ``index``.

    The worker's parameter is found by name, because 500 `cents` must not become 500 `euros`.
    """
    source = caller.at_position(index)
    if source is None:
        raise TypeError("too many positional arguments")

    if source.kind is not VAR_POSITIONAL:
        if source.name in worker.named:
            return source, worker.named[source.name]
    elif worker.var_positional is not None and worker.var_positional.name == source.name:
        return source, worker.var_positional
    raise TypeError(f"no parameter for the argument {shorten(source.name)}")


def _check_fields(caller: Declaration, source: str, worker: Declaration, target: str) -> None:
    """Raise `ConversionError` if a field within a parameter, or the result, may have been renamed.

    The receiver would ignore the field's value, and use a default instead.
    """
    if (replaced := caller.replaced_field(source, worker, target)) is not None:
        ours, theirs = map(shorten, replaced)
        raise ConversionError(
            f"the caller has the field {ours} where the worker has {theirs}: keep the old field, "
            "and add the new one after it, until all callers and workers have the new one"
        )


def _find_conflict(caller: Declaration, worker: Declaration) -> Exception | None:
    """Return the error for a difference that makes the worker refuse all of the caller's calls."""
    if caller.is_unrelated_to(worker):
        return TypeError(
            "the functions are from different modules: if they are the same function, decorate it "
            "with @remote(name=...), and otherwise start a worker for the caller's function"
        )
    # A caller without shards is safe, because the worker forwards its calls to their owners.
    if caller.shards not in (None, worker.shards):
        return TypeError(
            "the functions have different shards, so two nodes could run calls for one key: give "
            "the new version another name, or update the workers before the callers"
        )
    try:
        _check_fields(caller, RETURN, worker, RETURN)
    except ConversionError as error:
        return error.with_traceback(None)
    return None


def fit_test(caller: Declaration, worker: Declaration) -> Callable[[Any], bool] | None:
    """Return a function that says whether the worker's version can run a call of the caller's.

    That function takes a `Shape`: the number of the call's positional arguments, followed by the
    names of its keyword arguments. Return None if the worker can run every call.
    """
    if _find_conflict(caller, worker) is not None or not worker.result.may_reach(caller.result):
        return lambda _shape: False
    if not _needs_binding(caller, worker):
        return None

    @lru_cache(maxsize=MAX_CACHED_SHAPES)
    def can_run(shape: Shape) -> bool:
        count, *keywords = shape
        try:
            bind(caller, worker, count, keywords)
        except TypeError, ConversionError:
            return False
        return True

    return can_run


def _needs_binding(caller: Declaration, worker: Declaration) -> bool:
    if caller.is_generic or worker.is_generic:
        return False
    return caller.parameters != worker.parameters or any(
        caller.replaced_field(p.name, worker, p.name) for p in caller.parameters
    )


class Binder:
    """Adapts incoming arguments if their caller has a different version of the served function.

    For example, it reorders positional arguments if the order of the parameters has changed.
    """

    def __init__(self, declaration: Declaration, layout: Layout = None) -> None:
        self.declaration = declaration
        self.term = declaration.term
        self.layout = layout

    def adapter_for(self, caller_term: Any) -> Callable[[Any], Any] | None:
        caller = read_declaration(caller_term)
        if caller is None:
            return None
        if (conflict := _find_conflict(caller, self.declaration)) is not None:
            return partial(self._refuse, caller, conflict)
        if not _needs_binding(caller, self.declaration):
            return None
        return partial(self._rebind, caller)

    def _refuse(self, caller: Declaration, error: Exception, request: Any) -> Any:
        if type(request) is not dict:
            return request
        # `Signature.load_request` raises this error, so that the call fails like any other.
        problem = f"{error}; the worker serves {self.declaration}, but the caller has {caller}"
        return {**request, ARGS: type(error)(problem)}

    def _rebind(self, caller: Declaration, request: Any) -> Any:
        if type(request) is not dict:
            return request  # `Signature.load_request` reports malformed requests.
        terms = request.get(ARGS, [])
        keywords = named_items(request.get(KWARGS, {}))
        if type(terms) is not list or keywords is None:
            return request

        worker = self.declaration
        try:
            binding = bind(caller, worker, len(terms), list(keywords))
        except (TypeError, ConversionError) as error:
            return self._refuse(caller, error, request)

        by_name = {}
        extras = []
        for target, term in zip(binding.targets, terms, strict=True):
            if target.kind is VAR_POSITIONAL:
                extras.append(term)
            else:
                by_name[target.name] = term

        args = [by_name.pop(p.name) for p in worker.positional[: binding.kept]]
        kwargs = {name.encode(): term for name, term in (keywords | by_name).items()}
        return {**request, ARGS: args + extras, KWARGS: kwargs}
