"""A type argument reaches every place that uses its parameter, and never becomes `Any`."""

from textwrap import dedent
from uuid import UUID

import pytest

from tests.conversion.modules import both_spellings, open_module
from tests.conversion.values import annotation_error, assert_arrives, round_trip

PRELUDE = """
ID = UUID(int=7)
T = TypeVar("T")

class Page[T](BaseModel):
    items: list[T]

@dataclass
class Box[T = UUID]:
    item: T
"""

# Each program defines the annotation `A` and the value `V`. As `Any`, a `UUID` is refused.
PROGRAMS = {
    "default of an old type variable": """
        A, V = list[TypeVar("D", default=UUID)], [ID]
    """,
    "quoted default and bound": """
        D, B = TypeVar("D", default="UUID"), TypeVar("B", bound="UUID")
        type Pair[K = "UUID"] = tuple[K, D, B]
        A, V = Pair, (ID, ID, ID)
    """,
    "default that uses an earlier parameter of an alias": """
        type Pair[K, L = list[K]] = tuple[K, L]
        A, V = Pair[UUID], (ID, [ID])
    """,
    "default that uses an earlier parameter of a class": """
        @dataclass
        class Pair[K, L = list[K]]:
            rest: L
        A, V = Pair[UUID], Pair([ID])
    """,
    "default of a base class": """
        @dataclass
        class A(Box):
            pass
        V = A(ID)
    """,
    "default of a TypedDict and a NamedTuple": """
        class Row[T = UUID](TypedDict):
            id: T
        class Named[T = Row](NamedTuple):
            row: T
        A, V = Named, Named({"id": ID})
    """,
    "default of a model": """
        class A[T = UUID](BaseModel):
            id: T
        V = A(id=ID)
    """,
    "model with a default in another model": """
        class Inner[T = UUID](BaseModel):
            id: T
        A, V = Page[Inner], Page[Inner](items=[Inner(id=ID)])
    """,
    "argument instead of a default that is missing": """
        type Items[T = OnlyForTypeCheckers] = list[T]
        A, V = Items[UUID], [ID]
    """,
    "missing default that no field needs": """
        @dataclass
        class A[T = OnlyForTypeCheckers]:
            id: UUID
        V = A(ID)
    """,
    "bound of a variable without an argument": """
        A, V = list[TypeVar("B", bound=UUID | int, default=int)], [ID, 1]
    """,
    "None as the default of a variable without an argument": """
        A, V = list[TypeVar("D", default=None)], [None, "fallback"]
    """,
    "models deep in an alias": """
        type Pages[T] = dict[str, list[Page[Page[T]]]]
        A, V = Pages[UUID], {"a": [Page[Page[UUID]](items=[Page[UUID](items=[ID])])]}
    """,
    "old spelling as the argument of a model": """
        type Pages[U] = Page[U]
        type Nested[U] = Pages[List[U]]
        A, V = Nested[UUID], Page[List[UUID]](items=[[ID]])
    """,
    "model that refers to itself": """
        class Tree[T](BaseModel):
            children: dict[T, Tree[T] | None]
        A = Tree[UUID]
        V = A(children={ID: A(children={ID: None})})
    """,
    "type of an attrs field": """
        @attrs.define
        class Base(Generic[T]):
            id = attrs.field(type=T)
        @attrs.define
        class A(Base[UUID]):
            pass
        V = A(ID)
    """,
    "root model in an alias": """
        type Roots[T] = list[RootModel[list[T]]]
        A, V = Roots[UUID], [RootModel[list[UUID]]([ID])]
    """,
    "model that shares the type variable": """
        class Shared(BaseModel, Generic[T]):
            id: T
        @dataclass
        class Reply(Generic[T]):
            shared: Shared[T]
        A, V = Reply[UUID], Reply(Shared[UUID](id=ID))
    """,
    "model as the argument of a base class": """
        @attrs.define
        class Base[T]:
            item: T
        @attrs.define
        class Sub[U](Base[Page[U]]):
            pass
        A, V = Sub[UUID], Sub(Page[UUID](items=[ID]))
    """,
    "quoted argument of a base class": """
        @dataclass
        class A(Box["list[UUID]"]):
            pass
        V = A([ID])
    """,
    "inherited field with a constraint": """
        @dataclass
        class Base[T]:
            items: Annotated[list[T], Field(min_length=1)]
        @dataclass
        class A(Base[UUID]):
            pass
        V = A([ID])
    """,
    "inherited key with a constraint": """
        class Base[T](TypedDict):
            items: Annotated[list[T], Field(min_length=1)]
        class Middle(Base[list[T]], Generic[T]):
            pass
        A, V = Middle[UUID], {"items": [[ID]]}
    """,
    "quoted recursion in a type statement": """
        type Tree[T] = list["Tree[T]"] | T
        A, V = Tree[UUID], [[[ID]]]
    """,
    "variadic alias": """
        type Row[First, *Middle, Last] = tuple[Last, *Middle, First]
        A, V = tuple[Row[int, UUID, str, UUID], Row[int, UUID]], ((ID, ID, "a", 1), (ID, 1))
    """,
    "variadic class and its base": """
        @dataclass
        class Base[*Ts, Last]:
            first: tuple[*Ts]
            last: Last
        @dataclass
        class Sub[*Ts](Base[int, *Ts]):
            pass
        A, V = Sub[str, UUID], Sub((1, "a"), ID)
    """,
    "variadic default": """
        type Row[T, *Ts = *tuple[UUID, T]] = tuple[T, *Ts]
        A, V = Row[int], (1, ID, 2)
    """,
    "aliases within a Literal": """
        type Open = Literal["new", 1]
        type Unfinished = Literal[Open, "paused"] | None
        A, V = list[Literal[Unfinished, "done"]], ["new", 1, "paused", None, "done"]
    """,
    "alias within a redundant Literal": """
        type Auto = Literal["auto"]
        A, V = list[Literal[Auto] | str], ["auto", "other"]
    """,
}

REFUSED = {
    "type Pair[K, V] = tuple[K, V]; A = Pair[int]": "Pair[K, V] got 1 type argument(s)",
    "type Items[T] = list[T]; A = Items[int, str]": "Items[T] got 2 type argument(s)",
    "Tree = list['Tree[T]'] | T\n@dataclass\nclass A:\n  tree: Tree[UUID]": "a `type` statement",
    "type Row[T] = tuple[int, *tuple[T, ...]]; A = Row[str]": "supported",
    "type Pages[T] = Page[T]; A = Pages[memoryview]": "pydantic does not accept",
    "type Number = int; A = Literal[Number]": "may contain only strings, integers",
    "type A = Literal[A, 1]": "infinitely recursive",
}


@both_spellings
@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_value_arrives(program, quoted):
    with open_module(PRELUDE + dedent(program), quoted=quoted) as module:
        assert_arrives(module.V, module.A)
        assert_arrives(module.V, module.A, "gleam")


@pytest.mark.parametrize("program", REFUSED, ids=REFUSED.values())
def test_annotation_is_refused(program):
    with open_module(PRELUDE + program) as module:
        assert REFUSED[program] in annotation_error(module.A)


def test_class_without_arguments_has_the_default_and_not_the_bound():
    source = """
        @dataclass
        class Data[T: UUID | str = UUID]:
            id: T

        class Model[T: UUID | str = UUID](BaseModel):
            id: T
    """
    with open_module(source) as module:
        assert_arrives(module.Data(UUID(int=7)), module.Data)
        assert_arrives(module.Model(id=UUID(int=7)), module.Model)


def test_generic_exception_as_a_gleam_error():
    source = """
        class NotFound[K](Exception):
            def __init__(self, key: K):
                self.key = key
    """
    with open_module(source) as module:
        error = round_trip(module.NotFound(UUID(int=7)), module.NotFound[UUID], "gleam")
        assert error.key == UUID(int=7)


@pytest.mark.parametrize(
    ("annotation", "cls"),
    [
        ("Page[UUID | None]", "Page[None | UUID]"),
        ("Page", "Page[UUID]"),
        ("Pages[UUID]", "Page[UUID]"),
        ("RootModel[list[UUID]]", "RootModel[List[UUID]]"),
    ],
)
def test_model_may_spell_its_type_arguments_differently(annotation, cls):
    source = """
        class Page[T = UUID](RootModel[list[T]]):
            pass

        type Pages[T] = Page[T] | int
    """
    with open_module(f"{dedent(source)}A, V = {annotation}, {cls}([UUID(int=7)])") as module:
        assert round_trip(module.V, module.A).root == module.V.root
