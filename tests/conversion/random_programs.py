"""Writes random programs that nest annotations, in the old and the new spellings."""

import itertools
import sys
from collections.abc import Callable
from random import Random
from typing import NamedTuple

PRELUDE = """
import enum
from datetime import datetime, timedelta, UTC
from decimal import Decimal

from typing_extensions import Sentinel, TypedDict as BackportedTypedDict

NOT_GIVEN = Sentinel("NOT_GIVEN")  # Python 3.15 has the same class as a builtin.

class Color(enum.Enum):
    RED = 1
    GREEN = 2

type Open = Literal["new", 1]
"""

# Without their annotations, most of these values would be refused.
SCALARS = {
    "int": ["0", "-2**70"],
    "float": ["1.0", "-0.5"],
    "bool": ["True", "False"],
    "str": ["''", "'Zoë'"],
    "bytes": [r"b'\xff'"],
    "UUID": ["UUID(int=7)", "UUID(int=8)"],
    "date": ["date(2030, 1, 2)"],
    "datetime": ["datetime(2030, 1, 2, 3, 4, tzinfo=UTC)"],
    "timedelta": ["timedelta(seconds=90)"],
    "Decimal": ["Decimal('1.10')"],
    "Color": ["Color.RED", "Color.GREEN"],
    "Literal[Open, 'done']": ["'new'", "1", "'done'"],
}
MAPPINGS = {"dict": "dict", "Dict": "dict", "Mapping": "dict"}  # With the class of the values.
if sys.version_info >= (3, 15):
    MAPPINGS["frozendict"] = "frozendict"
NAMES_OF_TYPES = ["date", "datetime", "list", "dict", "tuple", "bytes", "UUID"]


class Kind(NamedTuple):
    """The source of an annotation, and a function that writes the source of a random value.

    ``concrete`` is the annotation with each type variable replaced by its argument.
    """

    text: str
    concrete: str
    value: Callable[[], str]


class Scope(NamedTuple):
    """Where an annotation is written.

    Args:
      depth: how many more levels it may have.
      variable: the type variable that it should use, if any.
      in_pydantic: whether pydantic reads it too, which supports fewer annotations.
    """

    depth: int
    variable: Kind | None = None
    in_pydantic: bool = False


def compose(template, *kinds, value):
    texts, concretes = [kind.text for kind in kinds], [kind.concrete for kind in kinds]
    return Kind(template.format(*texts), template.format(*concretes), value)


class Writer:
    """Writes one program, with the annotation `A`, its `VALUES` and `STYLES`, and functions."""

    def __init__(self, seed):
        self._random = Random(seed)
        self._choose = self._random.choice
        self._numbers = itertools.count()
        self._definitions = [PRELUDE]
        self._styles = ["elixir", "gleam"]

    def program(self):
        kind = self._kind(Scope(depth=4))
        values = ", ".join(kind.value() for _ in range(3))
        return "\n".join(
            [
                *self._definitions,
                f"A = {kind.text}",
                f"VALUES = [{values}]",
                f"STYLES = {self._styles}",
                f"@remote\nasync def echo(value: {kind.text}) -> {kind.text}:\n    return value",
                "type Stream[T] = AsyncIterator[T]",
                f"@remote\nasync def repeat(value: A) -> Stream[{kind.text}]:\n    yield value",
            ]
        )

    def _name(self, prefix):
        return f"{prefix}{next(self._numbers)}"

    def _several(self, write):
        return "".join(f"{write()}, " for _ in range(self._choose([0, 1, 1, 2])))

    def _kind(self, scope):
        if scope.depth == 0:
            return scope.variable or self._scalar()
        writers = [self._sequence, self._tuple, self._set, self._mapping, self._union]
        writers += [self._wrapper, self._recursive_alias, self._extra_items]
        writers += [self._alias, self._record] * 3
        return self._choose(writers)(scope._replace(depth=scope.depth - 1))

    def _scalar(self):
        text = self._choose(list(SCALARS))
        return Kind(text, text, lambda: self._choose(SCALARS[text]))

    # -- containers and unions --------------------------------------------------------------------

    def _sequence(self, scope):
        item = self._kind(scope)
        template, cls = self._choose(
            [
                *[(name + "[{}]", "list") for name in ("list", "List", "Sequence")],
                *[(name + "[{}, ...]", "tuple") for name in ("tuple", "Tuple")],
            ]
        )
        return compose(template, item, value=lambda: f"{cls}([{self._several(item.value)}])")

    def _tuple(self, scope):
        one, other = self._kind(scope), self._kind(scope._replace(depth=0))
        template = self._choose(["tuple[{}, {}]", "Tuple[{}, {}]"])
        return compose(template, one, other, value=lambda: f"({one.value()}, {other.value()})")

    def _set(self, _scope):
        member = self._scalar()
        name = self._choose(["set", "Set", "frozenset", "FrozenSet"])
        return compose(name + "[{}]", member, value=lambda: f"{name.lower()}([{member.value()}])")

    def _mapping(self, scope):
        key, item = self._scalar(), self._kind(scope)
        name = self._choose(list(MAPPINGS))

        def value():
            pairs = self._several(lambda: f"({key.value()}, {item.value()})")
            return f"{MAPPINGS[name]}([{pairs}])"

        return compose(name + "[{}, {}]", key, item, value=value)

    def _union(self, scope):
        if self._choose([True, False]):
            one, other = self._kind(scope), Kind("None", "None", lambda: "None")
            template = self._choose(["{} | {}", "Union[{1}, {0}]", "Optional[{}]"])
        else:
            one, other = self._sequence(scope), self._scalar()
            if not scope.in_pydantic and self._choose([True, False]):
                other = Kind("NOT_GIVEN", "NOT_GIVEN", lambda: "NOT_GIVEN")
            template = self._choose(["{} | {}", "Union[{}, {}]"])
        return compose(template, one, other, value=lambda: self._choose([one, one, other]).value())

    def _wrapper(self, scope):
        inner = self._kind(scope)
        if scope.variable is None and self._choose([True, False]):
            name = self._name("New")
            self._definitions.append(f"{name} = NewType('{name}', {inner.text})")
            return Kind(name, name, inner.value)
        return compose("Annotated[{}, 'note']", inner, value=inner.value)

    # -- aliases and records ----------------------------------------------------------------------

    def _parameter(self, scope):
        """Choose how a new alias or class is generic.

        Return its type variable or None, the variable's default or None, and the template of its
        uses with the kind for that template.
        """
        argument = self._kind(scope)
        how = self._choose(["argument", "argument", "default", "not generic"])
        if how == "argument" or scope.variable is not None:
            return Kind(self._name("T"), argument.concrete, argument.value), None, argument
        if how == "default":
            return Kind(self._name("T"), argument.concrete, argument.value), argument.text, None
        return None, None, None

    def _declare(self, variable, default, *, is_old):
        """Return the source of a list of type parameters, or define an old type variable."""
        if variable is None:
            return ""
        if not is_old:
            return f"[{variable.text} = {default}]" if default else f"[{variable.text}]"
        option = f", default={default}" if default else ""
        self._definitions.append(f"{variable.text} = TypeVar('{variable.text}'{option})")
        return ""

    def _use(self, name, argument, value):
        if argument is None:
            return Kind(name, name, value)
        return compose(name + "[{}]", argument, value=value)

    def _alias(self, scope):
        name, is_old = self._name("Alias"), self._choose([False, False, True])
        variable, default, argument = self._parameter(scope._replace(in_pydantic=True))
        inner = self._kind(scope._replace(variable=variable, depth=min(scope.depth, 2)))
        parameters = self._declare(variable, default, is_old=is_old)
        if is_old:
            option = f", type_params=({variable.text},)" if variable else ""
            value = repr(inner.text) if self._choose([True, False]) else inner.text
            self._definitions.append(f"{name} = TypeAliasType('{name}', {value}{option})")
        else:
            self._definitions.append(f"type {name}{parameters} = {inner.text}")
        return self._use(name, argument, inner.value)

    def _recursive_alias(self, scope):
        name, leaf = self._name("Tree"), self._kind(scope)
        inner = self._choose([f"{name}[T]", f"'{name}[T]'"])
        self._definitions.append(f"type {name}[T] = tuple[T, list[{inner}]]")
        return self._use(name, leaf, lambda: f"({leaf.value()}, [({leaf.value()}, [])])")

    def _record(self, scope):
        bases = ["dataclass", "NamedTuple", "TypedDict", "BaseModel"]
        base = self._choose(bases if scope.in_pydantic else [*bases, "attrs.define"])
        scope = scope._replace(in_pydantic=scope.in_pydantic or base == "BaseModel")
        name, is_old = self._name("Record"), self._choose([False, False, True])
        variable, default, argument = self._parameter(scope._replace(in_pydantic=True))
        inner = self._kind(scope._replace(variable=variable, depth=min(scope.depth, 2)))

        parameters = self._declare(variable, default, is_old=is_old)
        is_decorator = base in ("dataclass", "attrs.define")
        decorator = f"@{base}\n" if is_decorator else ""
        parents = [] if is_decorator else [base]
        if variable and is_old:
            parents.append(f"Generic[{variable.text}]")
        may_hide = is_decorator and not scope.in_pydantic
        field = self._choose(NAMES_OF_TYPES) if may_hide else "item"
        self._definitions.append(
            f"{decorator}class {name}{parameters}({', '.join(parents)}):\n"
            f"    {field}: {inner.text}{self._field_default(base) if may_hide else ''}"
        )

        if argument and base != "NamedTuple" and self._choose([True, False]):
            parent, name = name, self._name("Record")
            self._definitions.append(f"{decorator}class {name}[U]({parent}[U]):\n    pass")
        cls = f"{name}[{argument.concrete}]" if argument and base == "BaseModel" else name
        return self._use(name, argument, lambda: f"{cls}({field}={inner.value()})")

    def _extra_items(self, scope):
        self._styles = ["elixir"]  # A Gleam record cannot hold them.
        name, item = self._name("Extra"), self._kind(scope)
        base = "TypedDict" if sys.version_info >= (3, 15) else "BackportedTypedDict"
        extra = "T" if scope.in_pydantic else self._choose(["T", "ReadOnly[T]", "'T'"])
        self._definitions.append(f"class {name}[T]({base}, extra_items={extra}):\n    id: UUID")
        return self._use(name, item, lambda: f"dict(id=UUID(int=7), extra={item.value()})")

    def _field_default(self, base):
        field = "field()" if base == "dataclass" else "attrs.field()"
        return self._choose(["", " = None", f" = {field}"])
