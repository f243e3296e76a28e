"""The decorator `remote`, and the `RemoteFunction` that it returns."""

from __future__ import annotations

import inspect
import math
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import update_wrapper
from importlib import import_module
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Concatenate, NoReturn, Protocol, Self, cast, overload

from barnacle_trio._base.callables import function_name, redacted_repr, signature_of
from barnacle_trio._base.errors import ConfigurationError, printable
from barnacle_trio._base.forks import cached_property
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.validation import check_choice, check_count, check_timeout
from barnacle_trio._calls.jobs.pending import RetryPolicy
from barnacle_trio._calls.module_name import module_name_of
from barnacle_trio._conversion.api import Style
from barnacle_trio._conversion.pydantic_classes import is_pydantic_field
from .batches import call_as_batch, check_batchable, check_takes_lists
from .declaration import Declaration, declare
from .exceptions import DeclaredExceptions, class_path
from .implementation import POSITIONAL_KINDS, check_implementation
from .keys import (
    check_idempotency_key,
    check_keyed_call,
    check_keyed_definition,
    check_keyed_serving,
)
from .protocol import NAME_PREFIX
from .signature import Signature
from .source import Source, is_bare_wrapper, read_source

if TYPE_CHECKING:
    from barnacle_trio._calls.shards.declaration import Shards
    from .key_parameter import KeyParameter

MAX_NAME_CHARS = 200  # The name becomes part of an atom.


@dataclass(frozen=True, eq=False)
class Definition:
    """A decorated function, with the arguments of its decorator."""

    function: Callable[..., Any]
    name: str
    raises: tuple[type[Exception], ...]
    max_concurrent: int | None
    in_process: bool
    style: Style
    source: Source
    is_named: bool  # Whether the decorator got ``name=``.
    shards: Shards[Any] | None = None
    covers: Shards[Any] | None = None
    is_watch: bool = False  # Whether it is `Stored.watch`, of whose items only the latest matters.

    @property
    def is_transaction(self) -> bool:
        return self.shards is not None and self.shards._is_stored and not self.is_watch

    @cached_property
    def wire_name(self) -> str:
        """The name under which workers serve the function: its own name, with a prefix."""
        return NAME_PREFIX + self.name

    @cached_property
    def label(self) -> str:
        """The name for logs and error messages, with control characters escaped."""
        return printable(self.name)

    @cached_property
    def signature(self) -> Signature:
        """The converters for the function's arguments and result.

        They are created at the first use, because annotations may name classes that are defined
        after the function.
        """
        return Signature(self.function, self.label, self.style)

    @cached_property
    def planned_signature(self) -> Signature:
        """The converters for the arguments of a planned call, which are stored."""
        return Signature(self.function, self.label, self.style, for_store=True)

    @cached_property
    def has_field_defaults(self) -> bool:
        """Whether a default is pydantic's ``Field(...)``, which Python would pass as it is."""
        parameters = signature_of(self.function).parameters.values()
        return any(is_pydantic_field(parameter.default) for parameter in parameters)

    @cached_property
    def full_count(self) -> int | None:
        """The number of parameters, if a call can pass every one of them by position."""
        parameters = signature_of(self.function).parameters.values()
        is_positional = all(p.kind in POSITIONAL_KINDS for p in parameters)
        return len(parameters) if is_positional else None

    @cached_property
    def is_empty(self) -> bool:
        """Whether the body is only ``...`` or a docstring, and no decorator could supply one."""
        return self.source.body == "empty" and not _wraps(self.function)

    def refuse_call(self, /, *_args: Any, **_kwargs: Any) -> NoReturn:
        """Stand in for an empty body, which would return None as if it had done the work."""
        raise NotImplementedError(
            f"{self.label}() is only declared: call it with node.run, and let the worker serve "
            f"{self.label}.implement(function). If it is meant to do nothing, write `pass`"
        )

    @cached_property
    def declaration(self) -> Declaration:
        module = module_name_of(self.function)
        shards = None if self.shards is None else self.shards.name
        return declare(self.signature, module, self.style, is_named=self.is_named, shards=shards)

    @cached_property
    def key_parameter(self) -> KeyParameter:
        """The first parameter, if the function has ``shards``."""
        from .key_parameter import KeyParameter

        return KeyParameter(self.signature, cast("Shards[Any]", self.shards))

    @cached_property
    def exceptions(self) -> DeclaredExceptions:
        return DeclaredExceptions(self.raises, self.style)

    def find_in_module(self) -> Any:
        """Return the object that the function's module has under the function's name.

        That includes the effect of any decorators above ``@remote``. Return None if the name is
        missing, or refers to something else.
        """
        try:
            found = attrgetter(self.function.__qualname__)(sys.modules[self.function.__module__])
            return found if found._definition is self else None
        except AttributeError, KeyError:
            return None

    def __reduce__(self) -> tuple[Any, ...]:
        # The decorator has taken the function's name, so `pickle` would not find the function.
        if self.find_in_module() is not None:
            return _import_definition, (self.function.__module__, self.function.__qualname__)

        options = (self.name, self.raises, self.max_concurrent, self.in_process, self.style)
        keys = (self.shards, self.covers)
        return Definition, (self.function, *options, self.source, self.is_named, *keys)


def _import_definition(module: str, qualname: str) -> Definition:
    return definition_of(attrgetter(qualname)(import_module(module)), "pickle")


@dataclass(frozen=True)
class CallOptions:
    """The arguments of `RemoteFunction.options`."""

    node: NodeName | None = None
    timeout: float = math.inf
    retries: int = 0
    start_timeout: float = math.inf
    idempotency_key: str | None = None

    @cached_property
    def policy(self) -> RetryPolicy:
        """The `RetryPolicy` for a call, which is retried only if its worker is lost."""
        return RetryPolicy(retries_after_loss=self.retries)

    @cached_property
    def allows_convoy(self) -> bool:
        """Whether a call by key may travel with others for its key; see `shards/convoys.py`."""
        # A retry could run after its followers, and a follower after its ``start_timeout``.
        return not self.retries and self.start_timeout == math.inf


@dataclass(frozen=True)
class ServeOptions:
    """How a worker runs a function: the options of `RemoteFunction.implement`."""

    batch: int | None = None
    max_concurrent: int | None = None
    # The result of a decorator above ``@remote``, which the worker calls instead of the function.
    wrapper: Callable[..., Any] | None = None
    in_process: bool | None = None  # None leaves it to the definition.


class _Unchanged:
    def __repr__(self) -> str:
        return "..."


_UNCHANGED: Any = _Unchanged()


class RemoteFunction[**P, Result]:
    """A function that nodes can serve and call. The decorator `remote` creates it.

    Calling the object runs the function locally, with the declared defaults. That ignores its
    `options`, so a copy with the option ``node`` raises `ConfigurationError`. A function whose body
    is only ``...`` or a docstring raises `NotImplementedError`, unless it has an implementation.
    """

    def __init__(
        self,
        definition: Definition,
        implementation: Callable[..., Any] | None = None,
        options: CallOptions | None = None,
        serve_options: ServeOptions | None = None,
    ) -> None:
        update_wrapper(self, definition.function, updated=())
        self._definition = definition
        self._implementation = implementation
        self._options = options or CallOptions()
        self._serve_options = serve_options or ServeOptions()

    @property
    def name(self) -> str:
        """The name by which nodes identify the function."""
        return self._definition.name

    @property
    def implementation(self) -> Callable[..., Any]:
        """The callable that is served: the decorated function, unless `implement` set another."""
        return self._definition.function if self._implementation is None else self._implementation

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Result:
        if self._options.node is not None:
            raise ConfigurationError(
                f"{self.name}() would run here, not on {self._options.node}: pass the function and "
                "its arguments to node.run"
            )

        definition = self._definition
        if self._implementation is None and definition.is_empty:
            definition.refuse_call()

        result: Result
        if self._serve_options.batch is not None:
            result = call_as_batch(definition.signature, self.implementation, *args, **kwargs)
            return result

        positional: Any = args
        keywords: Any = kwargs
        if self._implementation is None and not definition.has_field_defaults:
            function = definition.function
        else:
            function = self.implementation
            if kwargs or len(args) != definition.full_count:  # Otherwise, no defaults apply.
                definition.signature.check_binding(args, kwargs)
                positional, keywords = definition.signature.with_defaults(args, kwargs)

        shards: Any = definition.shards
        if shards is not None and definition.is_transaction:
            result = shards._call_directly(definition.label, function, positional, keywords)
        else:
            result = function(*positional, **keywords)
        return result

    def __repr__(self) -> str:
        return f"<remote function {self._definition.label}>"

    def __reduce__(self) -> tuple[Any, ...]:
        parts = (self._definition, self._implementation, self._options, self._serve_options)
        return type(self), parts

    def options(
        self,
        *,
        node: str | None = _UNCHANGED,
        timeout: float = _UNCHANGED,
        retries: int = _UNCHANGED,
        start_timeout: float = _UNCHANGED,
        idempotency_key: str | None = _UNCHANGED,
    ) -> Self:
        """Return a copy of the function with options for its calls. Omitted options are kept.

            await node.run(discount.options(timeout=5, retries=2), order)

        Args:
          node: call only this node, and connect to it if necessary. If it does not serve the
            function within 3 seconds, the call raises `ProcessDown`. The default is any node.
          timeout: seconds for the whole call, including the wait for a worker and all retries. The
            call is then cancelled, and raises `TimeoutError`. By default, there is no limit.
          retries: how often the call runs again after its worker was lost; 0 by default. The lost
            worker may have run the function too, but a stored key changes only once. A call whose
            function raised is never repeated.
          start_timeout: seconds after which a call or a stream that no worker has taken raises
            `Overloaded`. The function has then not run, and will not. A call that a worker holds,
            or that was lost once, goes on until ``timeout``. By default, there is no limit.
          idempotency_key: identifies a call for a stored key, such as the ID of a request. For 7
            days, a call for the same stored key with this text does not run, and gets the first
            one's result, or its exception if ``raises`` lists that. With another function or other
            arguments, it fails.

        Raises:
          ValueError: an option is invalid, ``node`` is set for a function with ``shards``, or
            ``idempotency_key`` for a function without stored keys.
        """
        options = self._options
        if node is not _UNCHANGED:
            options = replace(options, node=None if node is None else NodeName(node))
            check_keyed_call(self._definition, options.node)
        if timeout is not _UNCHANGED:
            check_timeout("timeout", timeout)
            options = replace(options, timeout=float(timeout))
        if retries is not _UNCHANGED:
            check_count("retries", retries, minimum=0)
            options = replace(options, retries=retries)
        if start_timeout is not _UNCHANGED:
            check_timeout("start_timeout", start_timeout)
            options = replace(options, start_timeout=float(start_timeout))
        if idempotency_key is not _UNCHANGED:
            check_idempotency_key(self._definition, idempotency_key)
            options = replace(options, idempotency_key=idempotency_key)
        return type(self)(self._definition, self._implementation, options, self._serve_options)

    def implement(
        self,
        implementation: Callable[..., Any],
        *,
        batch: int | None = _UNCHANGED,
        max_concurrent: int | None = _UNCHANGED,
        in_process: bool = _UNCHANGED,
    ) -> Self:
        """Return a copy of the function that runs ``implementation`` instead of its own body.

            await node.serve(classify.implement(model.predict))
            await node.serve(embed.implement(model.encode, batch=32, max_concurrent=2))

        The defaults and options of the decorated function still apply, and so do its annotations
        when a node serves it. Decorators below ``@remote`` are replaced together with the body. The
        implementation may be plain or async, whichever the decorated function is. Omitted options
        are kept, also those of an earlier `implement`.

        Args:
          implementation: any callable that takes the declared parameters. A worker passes the
            arguments by position, except for parameters that are declared as keyword-only. The
            callable may rename parameters, but must not have a declared name at another position.
          batch: run up to this many waiting calls together. The implementation then gets one list
            for each parameter, and returns a list or an array with a result or an exception for
            each call. A batch never waits to fill, and is cancelled when all its calls are. By
            default, each call runs by itself.
          max_concurrent: how many calls, or batches, one node runs at a time. It replaces the
            option of `remote`. Without either, batches run one at a time, or one for each core with
            ``in_process``.
          in_process: replaces the option of `remote`. With False, a test can serve a lambda or a
            mock, which a worker process could not load.

        Raises:
          ConfigurationError: the implementation cannot take the declared parameters in their order,
            or expects a single value despite ``batch``; an option is invalid; ``batch`` is set for
            a stream; ``batch`` or ``in_process`` is set for a function with ``shards`` or
            ``covers``; or the function has no body of its own, but a decorator that would be
            skipped.
        """
        serving = self._serve_options
        if isinstance(implementation, RemoteFunction) and not is_wrapper(implementation):
            serving = replace(serving, batch=implementation._serve_options.batch)
            implementation = implementation._body_for(self._definition)

        if batch is not _UNCHANGED:
            serving = replace(serving, batch=batch)
        if max_concurrent is not _UNCHANGED:
            serving = replace(serving, max_concurrent=max_concurrent)
        if in_process is not _UNCHANGED:
            serving = replace(serving, in_process=in_process)
        if serving.max_concurrent is not None:
            check_count("max_concurrent", serving.max_concurrent)
        if serving.batch is not None:
            check_count("batch", serving.batch)
            check_batchable(self._definition.signature)
        check_keyed_serving(self._definition, serving.batch, in_process=serving.in_process)

        if implementation is self._definition.function:
            return type(self)(self._definition, None, self._options, serving)

        definition = self._definition
        if definition.source.body != "code" and _wraps(definition.function):
            raise ConfigurationError(
                f"{definition.label}() is only declared, so its decorator below @remote would "
                "never run: move the decorator to the function that you pass to implement()"
            )

        parameters = check_implementation(definition.label, definition.function, implementation)
        # A wrapper of the declared function shows that function's parameters instead of its own.
        if serving.batch is not None and inspect.unwrap(implementation) is not inspect.unwrap(self):
            check_takes_lists(definition.label, implementation, parameters)
        return type(self)(definition, implementation, self._options, serving)

    def _body_for(self, other: Definition) -> Callable[..., Any]:
        """Return the callable that runs when this function is the implementation of ``other``."""
        is_empty = self._implementation is None and self._definition.is_empty
        if is_empty and other is not self._definition:
            return self._definition.refuse_call
        return self.implementation


def definition_of(function: object, method: str) -> Definition:
    """Return the `Definition` of a ``@remote`` function, or raise `ConfigurationError`.

    ``method`` is the name of the method that the user called, for the error message.
    """
    if isinstance(function, RemoteFunction):
        return function._definition

    if hidden := hidden_definition(function):
        raise ConfigurationError(f"{method}() cannot be used, because {wrong_order(hidden)}")
    raise ConfigurationError(
        f"{method}() expects a function that is decorated with @remote, "
        f"got {redacted_repr(function)}"
    )


def hidden_definition(function: object) -> Definition | None:
    """Return the `Definition` that a decorator above ``@remote`` has hidden, if there is one."""
    try:
        # `functools.wraps` copies the attribute. Unlike `getattr`, this wakes up no lazy proxy.
        definition = inspect.getattr_static(function, "_definition")
    except Exception:
        return None
    return definition if type(definition) is Definition else None


def wrong_order(hidden: Definition) -> str:
    """Return the cause and the remedy for a function whose decorator a worker cannot run."""
    return (
        f"{hidden.label}() has a decorator above @remote: put that decorator below @remote, or, if "
        "you use implement(), move it to the implementation"
    )


def options_of(function: RemoteFunction[..., Any]) -> CallOptions:
    """Return the options that were set with `RemoteFunction.options`."""
    return function._options


def is_wrapper(function: object) -> bool:
    """Return whether an object is a proxy around a `RemoteFunction`, and not a real instance.

    Decorators that are built with `wrapt` return such proxies.
    """
    return isinstance(function, RemoteFunction) and not issubclass(type(function), RemoteFunction)


def serve_options_of(function: RemoteFunction[..., Any]) -> ServeOptions:
    """Return the options with which a worker runs ``function``, such as its batch size."""
    options = function._serve_options
    if options.in_process is None:
        options = replace(options, in_process=function._definition.in_process)
    return replace(options, wrapper=function) if is_wrapper(function) else options


def with_max_concurrent[**P, Result](
    function: RemoteFunction[P, Result], limit: int
) -> RemoteFunction[P, Result]:
    """Return a copy of ``function`` whose ``max_concurrent`` is ``limit``.

    Unlike a copy from `implement`, it is still served through any decorator above ``@remote``.
    """
    check_count("max_concurrent", limit)
    serving = replace(serve_options_of(function), max_concurrent=limit)
    return RemoteFunction(
        function._definition, function._implementation, function._options, serving
    )


class _Decorator(Protocol):
    def __call__[**P, Result](
        self, function: Callable[P, Result], /
    ) -> RemoteFunction[P, Result]: ...


class _KeyedDecorator[Key](Protocol):
    def __call__[**P, Result](
        self, function: Callable[Concatenate[Key, P], Result], /
    ) -> RemoteFunction[Concatenate[Key, P], Result]: ...


@overload
def remote[Key, **P, Result](
    function: Callable[Concatenate[Key, P], Result],
    /,
    *,
    shards: Shards[Key],
    name: str | None = None,
    raises: type[Exception] | Iterable[type[Exception]] = (),
    max_concurrent: int | None = None,
    style: Style = "elixir",
) -> RemoteFunction[Concatenate[Key, P], Result]: ...
@overload
def remote[Key](
    *,
    shards: Shards[Key],
    name: str | None = None,
    raises: type[Exception] | Iterable[type[Exception]] = (),
    max_concurrent: int | None = None,
    style: Style = "elixir",
) -> _KeyedDecorator[Key]: ...
@overload
def remote[**P, Result](
    function: Callable[P, Result],
    /,
    *,
    name: str | None = None,
    raises: type[Exception] | Iterable[type[Exception]] = (),
    max_concurrent: int | None = None,
    in_process: bool = False,
    style: Style = "elixir",
    covers: Shards[Any] | None = None,
) -> RemoteFunction[P, Result]: ...
@overload
def remote(
    *,
    name: str | None = None,
    raises: type[Exception] | Iterable[type[Exception]] = (),
    max_concurrent: int | None = None,
    in_process: bool = False,
    style: Style = "elixir",
    covers: Shards[Any] | None = None,
) -> _Decorator: ...
def remote(
    function: Callable[..., Any] | None = None,
    /,
    *,
    name: str | None = None,
    raises: type[Exception] | Iterable[type[Exception]] = (),
    max_concurrent: int | None = None,
    in_process: bool = False,
    style: Style = "elixir",
    shards: Shards[Any] | None = None,
    covers: Shards[Any] | None = None,
) -> Any:
    """Make a function callable from other nodes, with `Node.serve` and `Node.run`.

        @remote(raises=(OutOfStock,))
        def discount(order: Order, *, percent: int = 10) -> Order: ...

    The function may be plain, async or a generator. A plain function runs in a thread. Its
    annotations decide how arguments and results are converted; see `to_term`.

    With ``shards``, the first parameter is a key, and a call runs only on the node that owns it:

        @remote(shards=TENANTS)
        async def hit(tenant: str) -> int: ...

    - A call follows a key that moves, within its ``timeout``, and still runs at most once. If it
      waits too long, the `TimeoutError` names the busy key or the hand-over. If the owner loses the
      key during the call, the call is cancelled, and raises `ProcessDown`.
    - The calls for one key run one at a time, across all functions, unless the `Shards` have a
      higher ``concurrency``. Those of one caller start in the order in which they were made. A call
      that waits for its key takes no slot, so a slow key delays no other.
    - A call that has started runs to its end, for up to a minute after its caller has timed out or
      was cancelled. With a higher ``concurrency``, it is cancelled with its caller.
    - If a call, an entry or an exit waits for a call for its own key, that fails with a
      `RemoteError`. If several wait for each other's keys, one call gets `Overloaded`.
    - A stream keeps its key open, but does not hold up the key's calls. If the key moves, the
      stream ends with `ProcessDown`.
    - Callers that do not know the ``shards``, such as Elixir, Gleam, ``barnacle call`` and older
      versions of the program, may ask any worker, which forwards the call. If the owner's version
      of the function has other ``shards`` or none, it refuses the call.

    Args:
      function: the function, if the decorator is used without arguments.
      name: identifies the function in the cluster. The default is its ``__name__``, and
        Python callers then reach only a function from the same module.
      raises: the exception classes that Python callers get as themselves, and not as `RemoteError`.
        An instance of a subclass arrives as the nearest listed class.
      max_concurrent: how many calls one node runs at a time. The default is 1 for a plain function,
        32 for one with ``shards``, one for each core with ``in_process``, and 100 for an async
        function, or 1,000 for an async generator with ``shards``.
      in_process: run a plain function in worker processes; see `in_process`.
      style: ``"gleam"`` sends values in the forms that Gleam uses.
      shards: the `Shards` to which the key belongs. With a `Stored`, each call is a transaction.
        The first parameter must be positional, and have no default. A key of another type, or one
        that is too large, raises `ConversionError` at the caller. The function cannot have
        ``in_process``, ``batch`` or the option ``node``.
      covers: the `Shards` whose open keys the function reads. `Node.run_all` then asks the owner
        of each shard exactly once. The function cannot yield, or have ``in_process`` or ``batch``.

    Raises:
      ConfigurationError: an argument is invalid, or a decorator below this one lacks
        `functools.wraps`. Annotations are checked at the first use.
    """
    classes = _exception_classes(raises)
    check_choice("style", style, ("elixir", "gleam"))
    if max_concurrent is not None:
        check_count("max_concurrent", max_concurrent)

    def decorate(function: Callable[..., Any]) -> RemoteFunction[..., Any]:
        _check_function(function)
        chosen_name = _choose_name(function, name)
        options = (classes, max_concurrent, in_process, style)
        source = read_source(function)
        is_named = name is not None
        definition = Definition(function, chosen_name, *options, source, is_named, shards, covers)
        if shards is not None or covers is not None:
            check_keyed_definition(definition)
        if shards is not None and not is_named:
            shards._add_function(chosen_name, module_name_of(function))
        return RemoteFunction(definition)

    return decorate if function is None else decorate(function)


def _exception_classes(raises: Any) -> tuple[type[Exception], ...]:
    classes = tuple(raises) if isinstance(raises, Iterable) else (raises,)
    if not all(isinstance(cls, type) and issubclass(cls, Exception) for cls in classes):
        raise ConfigurationError(f"raises must list exception classes, got {safe_repr(raises)}")
    if len(set(map(class_path, classes))) < len(set(classes)):
        raise ConfigurationError(
            "the classes in raises must differ in their names or modules, "
            f"got {safe_repr(raises, 200)}"
        )
    return classes


def _check_function(function: Any) -> None:
    if not (inspect.isfunction(function) or inspect.ismethod(function) or _wraps(function)):
        raise ConfigurationError(
            f"@remote expects a function, got {redacted_repr(function)}. Options are keyword "
            "arguments, as in @remote(name=...). To serve another kind of callable, declare a "
            "function and use its method implement()"
        )

    if next(iter(signature_of(function).parameters), None) == "self":
        raise ConfigurationError(
            f"@remote cannot decorate the method {redacted_repr(function)}: declare a function "
            "without `self`, and serve function.implement(instance.method)"
        )


def _wraps(function: object) -> bool:
    """Return whether a callable is the result of a decorator, such as `functools.cache`."""
    return hasattr(function, "__wrapped__") and not isinstance(function, RemoteFunction)


def _choose_name(function: Callable[..., Any], name: object) -> str:
    chosen = function.__name__ if name is None else name
    if chosen == "<lambda>":
        raise ConfigurationError("a lambda has no name: pass name=... to remote()")
    if not isinstance(chosen, str) or not 0 < len(chosen) <= MAX_NAME_CHARS:
        raise ConfigurationError(
            f"name must be a string of 1 to {MAX_NAME_CHARS} characters, got {safe_repr(chosen)}"
        )

    if is_bare_wrapper(function) or (name is None and _is_anonymous_wrapper(function)):
        raise ConfigurationError(
            f"@remote got {function_name(function)}, which looks like the wrapper of a decorator, "
            "and hides the name and the annotations of the decorated function: use functools.wraps "
            "in the decorator. If it is not a wrapper, declare its parameters"
        )
    return chosen


def _is_anonymous_wrapper(function: Callable[..., Any]) -> bool:
    """Return whether a function looks like the result of a decorator without `functools.wraps`."""
    kinds = [parameter.kind for parameter in signature_of(function).parameters.values()]
    takes_anything = kinds == [inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD]
    return takes_anything and "<locals>" in function_name(function)
