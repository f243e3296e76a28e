"""Converts the arguments and results of a remote function, as its annotations say."""

import inspect
import typing
from collections import abc
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from inspect import Parameter
from typing import Annotated, Any, NamedTuple

from barnacle_trio._base.callables import signature_of
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import safe_repr, shorten
from barnacle_trio._conversion.api import (
    ConversionError,
    DefaultsToNone,
    Style,
    converter_for,
    from_command_line,
)
from barnacle_trio._conversion.evaluation import function_hints, namespace_of
from barnacle_trio._conversion.hints import class_of, expand_alias, name_of
from barnacle_trio._conversion.pydantic_classes import is_pydantic_field, require_supported_version
from barnacle_trio.etf import Atom
from barnacle_trio.etf._speed import Layout
from .protocol import ARGS, KWARGS, READS_UNSET, TYPED, named_items

MAX_COMMAND_LINE_BYTES = 2 * 1024 * 1024  # As on Linux.

_ASYNC_ITERATORS = (abc.AsyncIterable, abc.AsyncIterator, abc.AsyncGenerator)
_ITERATORS = (abc.Iterator, abc.Generator, *_ASYNC_ITERATORS)
_CALL_OPTIONS = ("node", "timeout", "retries", "start_timeout", "idempotency_key")


class _Slot(NamedTuple):
    """The converters for one parameter, or for the result. ``position`` names it in errors.

    A result that contains pydantic models has ``dump_for_python``, which includes their unset
    fields. Its ``dump`` is for other callers. Arguments are always dumped for a Python worker.
    """

    position: str
    annotation: Any
    dump: Callable[[Any], Any]
    load: Callable[[Any], Any]
    layout: Layout
    dump_for_python: Callable[[Any], Any] | None = None

    def load_typed(self, term: Any, text: bytes | None) -> Any:
        """Convert an argument that the user typed for the command ``barnacle call``.

        If ``term`` does not fit the annotation, parse ``text``, the argument as it was typed.
        """
        try:
            return self.load(term)
        except ConversionError:
            if text is not None:
                with suppress(ConfigurationError):  # Only the Gleam style supports the annotation.
                    return from_command_line(text.decode(errors="replace"), self.annotation)
            raise


class Signature:
    """Converts one function's arguments and results to and from Erlang terms, by annotation.

    With ``for_store``, the arguments are those of a planned call; see `converter_for`.

    Raises:
      ConfigurationError: an annotation is not supported.
    """

    def __init__(
        self, function: Callable[..., Any], name: str, style: Style, *, for_store: bool = False
    ) -> None:
        self.name = name
        self._for_store = for_store
        self._style = style
        self._signature = signature_of(function)
        hints = function_hints(function)
        self.text = name + _format_signature(self._signature, hints)
        # The parameters, with the resolved annotations by which their values are converted.
        self.parameters: list[Parameter] = []

        self._positional: list[_Slot] = []
        self._keywords: dict[str, _Slot] = {}
        self._extra_positional: _Slot | None = None  # ``*args``
        self._extra_keywords: _Slot | None = None  # ``**kwargs``
        self._keys: dict[str, Atom] = {}
        self._indexes: dict[str, int] = {}  # The index of each positional-or-keyword parameter.
        self._fields: dict[str, Any] = {}  # Each pydantic `Field()` that holds a default.
        self._required: list[tuple[int | None, str | None]] = []  # Index and keyword.
        for parameter in self._signature.parameters.values():
            self._add_parameter(parameter, hints.get(parameter.name, Any))
        # The numbers of positional arguments that need no further check, if there are no keywords.
        too_many = len(self._positional) + 1
        needed = [too_many if index is None else index + 1 for index, _keyword in self._required]
        self._plain_counts = range(max(needed, default=0), too_many)

        result = hints.get("return", Any)
        try:
            expanded = expand_alias(result)
        except ConfigurationError as error:
            raise ConfigurationError(f"{name}(): result: {error}") from None
        origin = class_of(expanded)
        self.is_stream = yields(function) or origin in _ITERATORS
        # A decorator may pass the items on or collect them. Only an annotation can tell which.
        self.may_be_stream = result is Any and yields(inspect.unwrap(function))
        self.is_async_stream = origin in _ASYNC_ITERATORS
        if self.is_stream:
            self._result = self._slot("item", self._item_type(expanded), is_result=True)
        elif class_of(result) is abc.Iterable:  # It could declare a stream as well as a list.
            raise ConfigurationError(
                f"{name}() does not yield, so its result cannot be an Iterable: annotate it as "
                "list[...], or as Iterator[...] for a stream"
            )
        else:
            self._result = self._slot("result", result, is_result=True)

        # With these, the job layer leaves long lists of records encoded, which saves time.
        self.result_layout = None if self.is_stream else self._result.layout
        self.request_layout = self._request_layout()

    def _request_layout(self) -> Layout:
        slots = enumerate(self._positional)
        args: dict[Any, Layout] = {index: slot.layout for index, slot in slots if slot.layout}
        kwargs = {self._keys[name]: slot.layout for name, slot in self._keywords.items()}
        return {ARGS: args, KWARGS: kwargs} if args or any(kwargs.values()) else None

    @property
    def result_annotation(self) -> Any:
        """The annotation of the result, or of a stream's items."""
        return self._result.annotation

    @property
    def has_fixed_parameters(self) -> bool:
        """Whether there is at least one parameter, and neither ``*args`` nor ``**kwargs``."""
        is_variadic = self._extra_positional or self._extra_keywords
        return bool(self._signature.parameters) and not is_variadic

    def _add_parameter(self, parameter: Parameter, annotation: Any) -> None:
        field = parameter.default
        if is_pydantic_field(field):
            require_supported_version("Field()")
            annotation = Annotated[annotation, field]
            if field.is_required():
                parameter = parameter.replace(default=Parameter.empty)
            else:
                parameter = parameter.replace(default=field.default)
                self._fields[parameter.name] = field
        if parameter.default is None:
            annotation = DefaultsToNone(annotation)
        slot = self._slot(parameter.name, annotation)
        self.parameters.append(parameter.replace(annotation=annotation))
        if parameter.kind is Parameter.VAR_POSITIONAL:
            self._extra_positional = slot
            return
        if parameter.kind is Parameter.VAR_KEYWORD:
            self._extra_keywords = slot
            return

        index = keyword = None
        if parameter.kind is not Parameter.KEYWORD_ONLY:
            index = len(self._positional)
            self._positional.append(slot)
        if parameter.kind is not Parameter.POSITIONAL_ONLY:
            keyword = parameter.name
            self._keywords[keyword] = slot
            self._keys[keyword] = Atom(keyword)

        if index is not None and keyword is not None:
            self._indexes[keyword] = index
        if parameter.default is Parameter.empty:
            self._required.append((index, keyword))

    def _item_type(self, annotation: Any) -> Any:
        if class_of(annotation) not in (*_ITERATORS, abc.Iterable, Any):
            raise ConfigurationError(
                f"{self.name}() yields, so its return annotation must be Iterator[...] or "
                f"AsyncIterator[...], got {safe_repr(annotation)}"
            )
        return next(iter(typing.get_args(annotation)), Any)

    def _slot(self, position: str, annotation: Any, *, is_result: bool = False) -> _Slot:
        label = f"{self.name}(): {position}"
        is_stored = self._for_store and not is_result
        find = partial(
            converter_for, annotation, self._style, packs=not is_stored, for_store=is_stored
        )
        try:
            caller, worker = find(is_strict=is_stored), find(is_strict=True)
        except ConfigurationError as error:
            raise ConfigurationError(f"{label}: {error}") from None
        sender, receiver = (worker, caller) if is_result else (caller, worker)
        slot = _Slot(position, annotation, sender.dump, receiver.load, receiver.layout)
        if not sender.has_models:
            return slot

        dump = find(is_strict=is_result or is_stored, for_python=True).dump
        return slot._replace(dump_for_python=dump) if is_result else slot._replace(dump=dump)

    # -- arguments --------------------------------------------------------------------------------

    def dump_request(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[Atom, Any]:
        """Convert a call's arguments to the request that is sent to a worker.

        Raises `TypeError` if they do not match the parameters, and `ConversionError` for a bad
        value.
        """
        if kwargs or len(args) not in self._plain_counts:
            self.check_binding(args, kwargs)

        terms: list[Any] = []
        request: dict[Atom, Any] = {ARGS: terms}
        if self._result.dump_for_python is not None:
            request[READS_UNSET] = True
        slots = self._slots_for(len(args))
        try:
            for value in args:
                slot = slots[len(terms)]
                terms.append(slot.dump(value))
            if kwargs:
                keywords = request[KWARGS] = {}
                for name, value in kwargs.items():
                    slot = self._keyword_slot(name)
                    # The keys of ``**kwargs`` are user data, which must not become atoms.
                    keywords[self._keys.get(name, name)] = slot.dump(value)
        except ConversionError as error:
            raise self._locate(error, slot) from error.__cause__
        return request

    def load_request(self, request: Any) -> tuple[list[Any], dict[str, Any]]:
        """Convert a request from a caller to positional and keyword arguments.

        Raises `TypeError` if they do not match the parameters, and `ConversionError` for a bad
        value.
        """
        terms = keywords = None
        if type(request) is dict:
            terms = request.get(ARGS, [])
            keywords = named_items(request[KWARGS]) if KWARGS in request else {}
        if type(terms) is not list or keywords is None:
            if isinstance(terms, Exception):  # From `Binder`.
                raise terms
            raise TypeError(
                f"{self.name}(): expected a map with the list `args` and the keywords `kwargs`, "
                f"got {_outline(request)}"
            )
        texts = _typed_arguments(request[TYPED]) if TYPED in request else None
        if texts:
            self._check_spelling([texts.get(index, b"") for index in range(len(terms))], keywords)
        if keywords or len(terms) not in self._plain_counts:
            self.check_binding(terms, keywords)

        args: list[Any] = []
        slots = self._slots_for(len(terms))
        try:
            for term in terms:
                slot = slots[len(args)]
                args.append(
                    slot.load_typed(term, texts.get(len(args))) if texts else slot.load(term)
                )
            for name, term in keywords.items():
                slot = self._keyword_slot(name)
                keywords[name] = (
                    slot.load_typed(term, texts.get(name.encode())) if texts else slot.load(term)
                )
        except ConversionError as error:
            raise self._locate(error, slot) from error.__cause__
        # The function itself would get a `Field()` in place of its default.
        return self.with_defaults(args, keywords) if self._fields else (args, keywords)

    def load_first(self, request: Any) -> Any:
        """Convert only the first argument of a request. The errors are those of `load_request`."""
        slot = self._positional[0]
        position: int | bytes
        terms = request.get(ARGS, []) if type(request) is dict else None
        if type(terms) is list and terms:
            term, position = terms[0], 0
        elif terms == [] and slot.position in (keywords := named_items(request.get(KWARGS)) or {}):
            term, position = keywords[slot.position], slot.position.encode()
        else:
            return self.load_request(request)[0][0]  # It raises, and says what is wrong.

        try:
            if TYPED in request and (texts := _typed_arguments(request[TYPED])):
                return slot.load_typed(term, texts.get(position))
            return slot.load(term)
        except ConversionError as error:
            raise self._locate(error, slot) from None

    def erpc_request(self, terms: Sequence[Any]) -> dict[Atom, Any]:
        """Build a request from the arguments of a call through Erlang's ``erpc``.

        ``erpc`` has only positional arguments, so an extra keyword list at the end supplies the
        keyword arguments.
        """
        if len(terms) > len(self._positional) and type(terms[-1]) is list:
            if self._extra_positional is None:
                has_keywords = named_items(terms[-1]) is not None
            else:  # The list could also belong to ``*args``.
                takes_keywords = self._extra_keywords or len(self._keywords) > len(self._indexes)
                has_keywords = bool(takes_keywords and named_items(terms[-1]))
            if has_keywords:
                return {ARGS: list(terms[:-1]), KWARGS: terms[-1]}
        return {ARGS: list(terms)}

    def by_name(self, request: dict[Any, Any]) -> tuple[list[Any], dict[str, Any]]:
        """Return the terms of a request, of which as many as possible are keyword arguments.

        They then mean the same to a version of the function whose parameters have another order.
        The first argument, which is the key, stays positional.
        """
        terms, keywords = list(request.get(ARGS, [])), named_items(request.get(KWARGS, {})) or {}
        if not terms:
            terms = [keywords.pop(self._positional[0].position)]
        while 1 < len(terms) <= len(self._positional):
            name = self._positional[len(terms) - 1].position
            if name not in self._indexes or name in keywords:
                break
            keywords[name] = terms.pop()
        return terms, keywords

    def with_defaults(
        self, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> tuple[list[Any], dict[str, Any]]:
        """Return the arguments with defaults filled in, and as many as possible made positional."""
        bound = self._signature.bind(*args, **kwargs)
        for name, field in self._fields.items():
            if name not in bound.arguments:
                bound.arguments[name] = field.get_default(
                    call_default_factory=True, validated_data=dict(bound.arguments)
                )
        bound.apply_defaults()
        return list(bound.args), bound.kwargs

    def check_binding(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Raise `TypeError` if the arguments do not match the parameters.

        `inspect.Signature.bind` does the same, but is too slow to use for every call.
        """
        count = len(args)
        if count > len(self._positional) and self._extra_positional is None:
            raise self._binding_error(
                f"expected at most {len(self._positional)} positional argument(s), got {count}"
            )

        for name in kwargs:
            if name not in self._keywords and self._extra_keywords is None:
                problem = f"unexpected keyword argument {shorten(name)}"
                if name in _CALL_OPTIONS:
                    problem += f" (for the call option, use {self.name}.options({name}=...))"
                raise self._binding_error(problem)
            if self._indexes.get(name, count) < count:
                raise self._binding_error(f"multiple values for the argument {name!r}")

        for index, keyword in self._required:
            if (index is None or index >= count) and keyword not in kwargs:
                name = keyword or self._positional[index or 0].position
                raise self._binding_error(f"missing the argument {name!r}")

    def _check_spelling(self, words: list[bytes], keywords: Mapping[str, Any]) -> None:
        """Raise `TypeError` if an argument of ``barnacle call`` misspells an omitted parameter.

        ``words`` are the positional arguments as typed. ``dry-run=true`` is one of them, because
        ``dry-run`` is not an identifier.
        """
        from barnacle_trio._conversion.spelling import intended_name

        # Each name that is not a parameter, with its index if it is in a positional argument.
        unknown: list[tuple[str, int | None]] = []
        for index, word in enumerate(words):
            name, equals, _value = word.decode(errors="replace").partition("=")
            if equals:
                unknown.append((name, index))
        if self._extra_keywords is None:
            unknown += [(name, None) for name in keywords if name not in self._keywords]

        candidates = [name for name in self._keywords if name not in keywords]
        for name, word_index in unknown:
            if meant := intended_name(name, candidates):
                position = self._indexes.get(meant, len(words))
                if position >= len(words) or position == word_index:  # No other word supplies it.
                    advice = "" if word_index is None else ", or put a string in JSON quotes"
                    problem = f"no parameter {shorten(name)}: write {meant}=...{advice}"
                    raise self._binding_error(problem)

    def _binding_error(self, problem: str) -> TypeError:
        signature = self.name + _format_signature(self._signature, {})
        return TypeError(f"{self.name}(): {problem}; the signature is {signature}")

    def _slots_for(self, count: int) -> list[_Slot]:
        """Return the converters for ``count`` positional arguments. The list may be longer."""
        slot = self._extra_positional
        if slot is None:
            return self._positional
        indexes = range(count - len(self._positional))
        return self._positional + [slot._replace(position=f"{slot.position}[{i}]") for i in indexes]

    def _keyword_slot(self, name: str) -> _Slot:
        slot = self._extra_keywords
        if slot is None or name in self._keywords:
            return self._keywords[name]
        return slot._replace(position=f"{slot.position}[{shorten(name)}]")

    # -- results ----------------------------------------------------------------------------------

    def dump_result(self, value: Any, request: Any) -> Any:
        """Convert the result of ``request``, or an item of its stream, to an Erlang term."""
        try:
            if self._result.dump_for_python is not None and READS_UNSET in request:
                return self._result.dump_for_python(value)
            return self._result.dump(value)
        except ConversionError as error:
            raise self._locate(error, self._result) from error.__cause__

    def load_result(self, term: Any) -> Any:
        """Convert an Erlang term to a call's result, or to a stream's item."""
        try:
            return self._result.load(term)
        except ConversionError as error:
            raise self._locate(error, self._result) from error.__cause__

    def _locate(self, error: ConversionError, slot: _Slot) -> ConversionError:
        return error._prepend_name(f"{self.name}(): {slot.position}").with_traceback(None)


def _typed_arguments(term: Any) -> dict[Any, bytes] | None:
    """Validate the raw command-line arguments that ``barnacle call`` adds to its request.

    Return them as a dict by position or keyword, or None if they are malformed or too large.
    """
    if type(term) is not dict or any(type(text) is not bytes for text in term.values()):
        return None
    return term if sum(map(len, term.values())) <= MAX_COMMAND_LINE_BYTES else None


def _outline(request: Any) -> str:
    """Describe a malformed request without its values, which could be secrets."""
    if type(request) is not dict:
        return f"a value of type {type(request).__name__}"
    if type(request.get(ARGS, [])) is not list:
        return f"`args` of type {type(request[ARGS]).__name__}"
    return "`kwargs` that are not a keyword list or a map with names as keys"


class _Text(str):
    """A string whose `repr` has no quotes, so that `inspect.Signature` prints it as it is."""

    def __repr__(self) -> str:
        return str(self)


def _format_signature(signature: inspect.Signature, hints: Mapping[str, Any]) -> str:
    """Format a signature with the annotations in ``hints``.

    Default values are shown as ``...``, because they could be secrets.
    """

    def annotation(name: str) -> Any:
        return _Text(name_of(hints[name])) if name in hints else Parameter.empty

    parameters = [
        parameter.replace(
            annotation=annotation(parameter.name),
            default=Parameter.empty if parameter.default is Parameter.empty else _Text("..."),
        )
        for parameter in signature.parameters.values()
    ]
    return str(inspect.Signature(parameters, return_annotation=annotation("return")))


def returns_async_iterator(function: Callable[..., Any]) -> bool:
    """Return whether the annotation of a function's result is that of an async iterator."""
    try:
        annotation = signature_of(function).return_annotation
        result = expand_alias(namespace_of(function).evaluate(annotation))
    except Exception:  # The annotations of an implementation need not be valid at run time.
        return False
    return class_of(result) in _ASYNC_ITERATORS


def yields(function: Callable[..., Any]) -> bool:
    """Return whether a function is a generator function, plain or async."""
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
