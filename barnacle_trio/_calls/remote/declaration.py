"""`Declaration`: what a caller and a worker tell each other about their versions of a function."""

from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, NamedTuple

from barnacle_trio._base.errors import ConfigurationError, printable
from barnacle_trio._base.forks import cached_property
from barnacle_trio._calls.module_name import ANY_MODULE
from barnacle_trio._conversion.api import Style, term_kinds
from barnacle_trio.etf import Atom, DecodeError, Limits, decode, encode
from .layouts import Layout, Records, Replacement, describe_records, find_replaced_field
from .signature import Signature

# A larger declaration is neither sent nor read. Every node accepts a message of this size.
MAX_DECLARATION_BYTES = 16 * 1024
MAX_TEXT_CHARS = 500

RETURN = "return"  # Stands for the result, since no parameter can have this name.

POSITIONAL_ONLY = Atom("positional_only")
POSITIONAL_OR_KEYWORD = Atom("positional_or_keyword")
VAR_POSITIONAL = Atom("var_positional")
KEYWORD_ONLY = Atom("keyword_only")
VAR_KEYWORD = Atom("var_keyword")
_PARAMETER_KINDS = (
    POSITIONAL_ONLY,
    POSITIONAL_OR_KEYWORD,
    VAR_POSITIONAL,
    KEYWORD_ONLY,
    VAR_KEYWORD,
)

_MODULE = Atom("module")
_TEXT = Atom("text")
_PARAMETERS = Atom("parameters")
_RESULT = Atom("result")
_NAMED = Atom("named")
_RECORDS = Atom("records")
_LAYOUTS = Atom("layouts")
_SHARDS = Atom("shards")

type TermKinds = frozenset[str] | None  # None stands for all kinds.


class ValueKinds(NamedTuple):
    """The kinds of Erlang term (integer, list, map, ...) that match a type annotation.

    ``sent`` has the kinds to which its values can be converted, and ``accepted`` the kinds that can
    be converted back. Only the outermost term counts, not the items of a container.
    """

    sent: TermKinds
    accepted: TermKinds

    def may_reach(self, receiver: ValueKinds) -> bool:
        """Return whether ``receiver`` accepts any of the kinds that this annotation can send."""
        if not self.sent or receiver.accepted is None:
            return True
        return not self.sent.isdisjoint(receiver.accepted)


class Parameter(NamedTuple):
    name: str
    kind: Atom  # The kinds of `inspect.Parameter`.
    is_required: bool
    values: ValueKinds


@dataclass(frozen=True)
class Declaration:
    """The parameters and the result of one version of a function.

    ``text`` is the human-readable signature. It has no default values, which could be secrets.
    ``is_named`` says whether the function has ``name=``, which identifies it in any module.
    ``records`` has the name of each parameter that holds records, or `RETURN`, and those records.
    ``shards`` is the name of the function's `Shards`, if it has any.
    """

    module: str
    text: str
    parameters: tuple[Parameter, ...]
    result: ValueKinds
    is_named: bool
    records: tuple[tuple[str, Records], ...] = ()
    layouts: tuple[Layout, ...] = ()
    shards: str | None = None

    def __hash__(self) -> int:
        return hash(self.encoded)  # Unlike a tuple, `bytes` remembers its hash.

    def __str__(self) -> str:
        shards = "" if self.shards is None else f" with the shards {self.shards!r}"
        return f"{self.module}.{self.text}{shards}"

    @cached_property
    def named(self) -> dict[str, Parameter]:
        """The parameters other than ``*args`` and ``**kwargs``, by name."""
        return {p.name: p for p in self.parameters if p.kind not in (VAR_POSITIONAL, VAR_KEYWORD)}

    @cached_property
    def positional(self) -> list[Parameter]:
        return [p for p in self.parameters if p.kind in (POSITIONAL_ONLY, POSITIONAL_OR_KEYWORD)]

    @cached_property
    def var_positional(self) -> Parameter | None:
        return next((p for p in self.parameters if p.kind is VAR_POSITIONAL), None)

    @property
    def is_generic(self) -> bool:
        """Whether the signature is ``(*args, **kwargs)``, which says nothing about the function."""
        return [p.kind for p in self.parameters] == [VAR_POSITIONAL, VAR_KEYWORD]

    def is_unrelated_to(self, other: Declaration) -> bool:
        """Return whether two declarations with one name belong to different functions."""
        if self.is_named or other.is_named or ANY_MODULE in (self.module, other.module):
            return False
        # One file is `tasks`, `app.tasks` or `src.app.tasks`, depending on where Python starts.
        short, long = sorted((self.module, other.module), key=len)
        return not f".{long}".endswith(f".{short}")

    def replaced_field(self, name: str, other: Declaration, other_name: str) -> Replacement | None:
        """Compare the records within a parameter, or within `RETURN`, with another version's."""
        if name not in self._records_by_name or other_name not in other._records_by_name:
            return None
        return _find_replaced_field(self, name, other, other_name)

    @cached_property
    def _records_by_name(self) -> dict[str, Records]:
        return dict(self.records)

    def at_position(self, index: int) -> Parameter | None:
        """Return the parameter that takes the positional argument with this index."""
        return self.positional[index] if index < len(self.positional) else self.var_positional

    def for_keyword(self, name: str) -> Parameter | None:
        """Return the parameter that takes the keyword argument ``name``, if there is one."""
        parameter = self.named.get(name)
        if parameter is not None and parameter.kind is not POSITIONAL_ONLY:
            return parameter
        return next((p for p in self.parameters if p.kind is VAR_KEYWORD), None)

    @cached_property
    def encoded(self) -> bytes:
        """The declaration in Erlang's external term format. Equal declarations give equal bytes."""
        parameters = [
            (p.name, p.kind, p.is_required, _dump_kinds(p.values)) for p in self.parameters
        ]
        term: dict[Atom, Any] = {
            _MODULE: self.module,
            _TEXT: self.text,
            _PARAMETERS: parameters,
            _RESULT: _dump_kinds(self.result),
            _NAMED: self.is_named,
        }
        if self.layouts:
            term |= {_RECORDS: self.records, _LAYOUTS: tuple(map(tuple, self.layouts))}
        if self.shards is not None:
            term[_SHARDS] = self.shards
        return encode(term)

    @property
    def term(self) -> bytes | None:
        """The bytes to send to peers, or None if they would exceed `MAX_DECLARATION_BYTES`."""
        return self.encoded if len(self.encoded) <= MAX_DECLARATION_BYTES else None


@lru_cache(maxsize=256)  # A worker needs the result for each call from another version.
def _find_replaced_field(
    one: Declaration, name: str, other: Declaration, other_name: str
) -> Replacement | None:
    ours, theirs = dict(one.records)[name], dict(other.records)[other_name]
    return find_replaced_field(one.layouts, ours, other.layouts, theirs)


def declare(
    signature: Signature, module: str, style: Style, *, is_named: bool, shards: str | None = None
) -> Declaration:
    """Build the `Declaration` that describes a local function to other nodes.

    Raises:
      ConfigurationError: it is too large to send, and the order of the parameters or the shards
        matter.
    """
    parameters = tuple(
        Parameter(
            p.name,
            Atom(p.kind.name.lower()),
            p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD),
            ValueKinds(*term_kinds(p.annotation, style)),
        )
        for p in signature.parameters
    )
    result = ValueKinds(*term_kinds(signature.result_annotation, style))
    text = _shorten(signature.text)
    declaration = Declaration(_shorten(module), text, parameters, result, is_named, shards=shards)
    if declaration.term is None and (len(declaration.positional) > 1 or shards is not None):
        # The worker could not bind the arguments by name, so they might reach other parameters.
        raise ConfigurationError(
            f"{signature.name}() has too many parameters ({len(parameters)}) to compare its "
            "versions: make them keyword-only, or put them into a dataclass"
        )
    return _with_records(declaration, signature, style)


def _with_records(declaration: Declaration, signature: Signature, style: Style) -> Declaration:
    """Add the layouts of the function's records. If they are too large, omit the innermost."""
    annotations = {p.name: p.annotation for p in signature.parameters}
    annotations[RETURN] = signature.result_annotation
    outermost, layouts = describe_records(list(annotations.values()), style)
    records = tuple((name, r) for name, r in zip(annotations, outermost, strict=True) if r)

    while layouts:
        extended = replace(declaration, records=records, layouts=layouts)
        if extended.term is not None:
            return extended
        layouts = layouts[: len(layouts) * 9 // 10]
    return declaration


@lru_cache(maxsize=256)
def _parse(encoded: bytes) -> Declaration:
    term = decode(encoded, limits=Limits(max_bytes=MAX_DECLARATION_BYTES))
    parameters = tuple(
        Parameter(name.decode(), kind, is_required is True, _load_kinds(values))
        for name, kind, is_required, values in term[_PARAMETERS]
    )
    if any(parameter.kind not in _PARAMETER_KINDS for parameter in parameters):
        raise ValueError("unknown kind of parameter")

    module = _shorten(term[_MODULE].decode())
    text = _shorten(term[_TEXT].decode())
    result = _load_kinds(term[_RESULT])
    is_named = term[_NAMED] is True
    records = _load_records(term.get(_RECORDS, ()))
    layouts = tuple(
        Layout(name.decode(), is_positional is True, _load_records(fields))
        for name, is_positional, fields in term.get(_LAYOUTS, ())
    )
    shards = _shorten(term[_SHARDS].decode()) if _SHARDS in term else None
    return Declaration(module, text, parameters, result, is_named, records, layouts, shards)


def _load_records(term: Any) -> tuple[tuple[str, Records], ...]:
    loaded = tuple((name.decode(), tuple(records)) for name, records in term)
    if any(type(index) is not int or index < 0 for _name, records in loaded for index in records):
        raise ValueError("invalid index of a layout")
    return loaded


def read_declaration(term: Any) -> Declaration | None:
    """Decode a declaration from a peer. Return None if it is missing, malformed or too large."""
    if type(term) is not bytes or len(term) > MAX_DECLARATION_BYTES:
        return None
    try:
        return _parse(term)
    except AttributeError, DecodeError, LookupError, TypeError, ValueError:
        return None


def _dump_kinds(values: ValueKinds) -> tuple[Any, ...]:
    return tuple(None if kinds is None else sorted(kinds) for kinds in values)


def _load_kinds(term: Any) -> ValueKinds:
    return ValueKinds(
        *(None if kinds is None else frozenset(map(bytes.decode, kinds)) for kinds in term)
    )


def _shorten(text: str) -> str:
    text = printable(text)
    return text if len(text) <= MAX_TEXT_CHARS else text[: MAX_TEXT_CHARS - 3] + "..."
