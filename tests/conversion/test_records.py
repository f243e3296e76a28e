"""Dataclasses, attrs classes, pydantic models, `TypedDict` and `NamedTuple`."""

from __future__ import annotations  # So that these classes test annotations that are strings.

from collections import namedtuple
from dataclasses import KW_ONLY, InitVar, dataclass, field, make_dataclass
from decimal import Decimal
from typing import (
    Annotated,
    ClassVar,
    Final,
    Generic,
    NamedTuple,
    NotRequired,
    Required,
    Self,
    TypedDict,
    TypeVar,
)

import attrs
import pydantic
import pytest
from pydantic.alias_generators import to_camel
from typing_extensions import TypeAliasType  # noqa: UP035 - the backport is a class of its own

from barnacle_trio import Atom, from_term, to_term
from tests.conversion.values import (
    Line,
    Order,
    Pair,
    Point,
    annotation_error,
    assert_arrives,
    atom_map,
    dump_error,
    load_error,
    round_trip,
    struct,
)

T = TypeVar("T")
U = TypeVar("U")

both_styles = pytest.mark.parametrize("style", ["elixir", "gleam"])


@dataclass(frozen=True, slots=True)
class Options:
    registry: ClassVar[complex] = 1j
    name: Final[str]
    _: KW_ONLY
    size: int = 1
    attempts: int = field(default=0, init=False)


@attrs.frozen
class Account:
    _owner: str
    balance: int = attrs.field(default=0, alias="opening", validator=attrs.validators.ge(0))


class Movie(TypedDict):
    title: str
    year: NotRequired[int]


class Query(TypedDict, total=False):
    text: Annotated[Required[str], "documentation"]
    limit: int


class User(pydantic.BaseModel, strict=True):
    user_name: str = pydantic.Field(alias="userName")
    scores: list[Annotated[int, pydantic.Field(ge=0)]] = []
    home: Point | None = None

    @pydantic.field_validator("user_name")
    @classmethod
    def strip(cls, name):
        return name.strip()


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]


@dataclass
class Box(Generic[T]):
    content: T


@dataclass
class Labelled(Box[list[T]], Generic[U, T]):
    label: U


@dataclass
class TextBox(Box[str]):
    pass


class Envelope(TypedDict, Generic[T]):
    body: T


class PointEnvelope(Envelope[Point]):
    sender: str


@dataclass
class Tree:
    children: list[Tree]
    parent: Tree | None = None


@dataclass
class Unresolved:
    value: Missing  # noqa: F821


@both_styles
@pytest.mark.parametrize(
    ("value", "annotation"),
    [
        (Order(1, [Line("fig", Decimal("1.50"))]), Order),
        (Account("Ann", opening=5), Account),
        ({"title": "Up", "year": 2009}, Movie),
        (Pair(1, "a"), Pair),
        (User(userName="Ann", scores=[1], home=Point(1, 2)), User),
        (Page[Point](items=[Point(1, 2)]), Page[Point]),
        (pydantic.RootModel[list[Point]]([Point(1, 2)]), pydantic.RootModel[list[Point]]),
        (Box(Point(1, 2)), Box[Point]),
        (Box(b"a"), Box),
        (Labelled([Point(1, 2)], Pair(1)), Labelled[Pair, Point]),
        ({"body": Point(1, 2), "sender": "Ann"}, PointEnvelope),
        (Tree([Tree([], Tree([]))]), Tree),
    ],
)
def test_record_arrives(value, annotation, style):
    assert_arrives(value, annotation, style)


def test_record_is_map_with_atom_keys():
    assert to_term(Pair(1, "a"), Pair) == atom_map(number=1, text=b"a")
    assert to_term(User(userName="A"), User) == atom_map(user_name=b"A", scores=[], home=None)


@pytest.mark.parametrize(
    "term", [struct("Shop.Point", x=1, y=2), {b"x": 1, b"y": 2}, {"x": 1, Atom("y"): 2}], ids=repr
)
def test_structs_and_string_keys_are_accepted(term):
    assert from_term(term, Point) == Point(1, 2)


def test_unknown_fields_are_ignored_and_missing_fields_take_defaults():
    assert from_term(atom_map(id=1, coupon=b"\xff"), Order) == Order(1)
    assert from_term(atom_map(number=1), Pair) == Pair(1, "default")
    assert from_term(atom_map(_owner=b"Ann"), Account) == Account("Ann")
    assert from_term(atom_map(name=b"a"), Options) == Options("a")
    assert from_term(atom_map(user_name=b"Ann", age=3), User) == User(userName="Ann")


def test_errors_have_positions():
    lines = [to_term(Line("fig", Decimal(1)), Line), atom_map(item=b"fig", price=b"abc")]
    message = "lines[1].price: expected Decimal, got a string"
    assert load_error(atom_map(id=1, lines=lines), Order) == message
    assert dump_error(Order(1, [Line("fig", Decimal(1)), Line("fig", "abc")]), Order) == message
    assert load_error(atom_map(x=1), Point) == "y: this field of Point is missing"
    assert load_error([], Point) == "expected Point, got a list of length 0"


@both_styles
def test_subclass_is_refused(style):
    @dataclass(frozen=True)
    class Point3D(Point):
        z: int

    assert "annotate the subclass" in dump_error(Point3D(1, 2, 3), Point, style)


def test_field_without_parameter_is_restored():
    options = Options("a", size=2)
    object.__setattr__(options, "attempts", 3)
    assert_arrives(options, Options)


def test_class_that_cannot_be_rebuilt_is_refused():
    @dataclass
    class Login:
        password: InitVar[str]

    @dataclass(init=False)
    class Parsed:
        number: int

        def __init__(self, text):
            self.number = int(text)

    assert "Login.password is an InitVar" in annotation_error(Login)
    assert "does not take its fields" in annotation_error(Parsed)


def test_validators_run_at_the_receiver():
    assert from_term(atom_map(user_name=b" Ann "), User).user_name == "Ann"
    assert load_error([atom_map(user_name=b"Ann", scores=[1, -1])], list[User]) == (
        "[0].scores[1]: invalid User: Input should be greater than or equal to 0"
    )
    assert load_error(atom_map(_owner=b"Ann", balance=-1), Account).startswith(
        "invalid Account: ValueError"
    )


def test_data_outside_of_fields_is_refused():
    class Loose(pydantic.BaseModel, extra="allow"):
        pass

    assert dump_error(Loose(size=1), Loose).startswith('the extra field "size" would be lost')
    assert dump_error({"title": "Up", "stars": 5}, Movie) == 'Movie has no key "stars"'


def test_typed_dict_keys_may_be_optional():
    assert_arrives({"title": "Up"}, Movie)
    assert_arrives({"text": "a"}, Query)
    assert dump_error({"year": 1}, Movie) == "title: this field of Movie is missing"
    assert load_error({}, Query) == "text: this field of Query is missing"


def test_generic_model_accepts_instance_without_type_arguments():
    assert round_trip(Page(items=[1]), Page[int]) == Page(items=[1])


def test_type_arguments_are_checked():
    assert dump_error(TextBox(1), TextBox) == "content: expected str, got an integer"
    assert (
        dump_error(Labelled([1], 2), Labelled[int, str])
        == "content[0]: expected str, got an integer"
    )


def test_fields_without_annotations_are_any():
    untyped = namedtuple("Untyped", "a b")
    assert_arrives(untyped("a", b"b"), untyped)


def test_local_class_can_refer_to_itself():
    @dataclass
    class Link:
        next: Link | None

    assert_arrives(Link(Link(None)), Link)


def test_annotations_that_are_not_fields_need_not_be_defined():
    class Mixin:
        session: Missing  # noqa: F821

    @dataclass
    class Logged(Mixin):
        log: ClassVar[Missing]  # noqa: F821
        count: int

    class Failed(Exception):
        log: ClassVar[Missing]  # noqa: F821
        count: int = 1

    assert_arrives(Logged(1), Logged)
    assert to_term(Failed(), Failed, style="gleam") == (Atom("failed"), 1)


@both_styles
def test_self_is_the_annotated_class(style):
    @dataclass
    class Branch:
        children: list[Self]
        sibling: Annotated[Self, "documentation"] | None = None

    @dataclass
    class Twig(Branch):
        length: int = 1

    class Comment(pydantic.BaseModel):
        replies: list[Self]

    assert_arrives(Twig([Twig([])], Twig([])), Twig, style)
    assert_arrives(Comment(replies=[Comment(replies=[])]), Comment, style)


Shapes = Point | list["Shapes"] | None
Named = TypeAliasType("Named", "Point | list[Named]")


def test_recursive_alias_without_type_statement():
    @dataclass
    class Drawing:
        shapes: Shapes

    assert_arrives(Drawing([None, [[[Point(1, 2)]]]]), Drawing)
    assert dump_error(Drawing([[[1]]]), Drawing).startswith("shapes[0][0][0]: expected")
    assert "TypeAliasType" in annotation_error(Shapes)
    assert_arrives([[[Point(1, 2)]]], Named)


@dataclass
class Note:
    text: str = None


@attrs.define
class AttrsNote:
    text: str = None


class TupleNote(NamedTuple):
    text: str = None


class ModelNote(pydantic.BaseModel):
    text: str = None


@pydantic.dataclasses.dataclass
class ValidatedNote:
    text: str = pydantic.Field(None)


@pytest.mark.parametrize("cls", [Note, AttrsNote, TupleNote, ModelNote, ValidatedNote])
def test_field_accepts_none_if_that_is_its_default(cls):
    assert_arrives([cls(), cls(text="a")], list[cls])
    assert to_term(cls(), cls) == atom_map(text=None)
    assert to_term(cls(text="a"), cls, style="gleam")[1] == b"a"
    assert dump_error(cls(), cls, "gleam") == "text: expected str, got None"


def test_default_of_none_leaves_nil_to_a_type_that_has_it():
    cls = make_dataclass("Flag", [("name", Atom, None)])
    assert_arrives(cls(Atom("nil")), cls)
    assert dump_error(cls(), cls) == "name: expected Atom, got None"


def test_pydantic_dataclass_with_aliases():
    @pydantic.dataclasses.dataclass(config={"alias_generator": to_camel})
    class Row:
        first_name: str
        class_: str = pydantic.Field(alias="class")
        size: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices("n", "count"))

    row = Row(**{"firstName": "Ann", "class": "a", "count": 2})
    assert_arrives(row, Row)
    assert to_term(row, Row) == atom_map(first_name=b"Ann", class_=b"a", size=2)


@pytest.mark.parametrize(
    "generator",
    [to_camel, pydantic.AliasGenerator(to_camel), pydantic.AliasGenerator(str.upper, to_camel)],
    ids=["function", "alias", "validation alias"],
)
def test_pydantic_dataclass_with_generated_aliases(generator):
    @pydantic.dataclasses.dataclass(config={"alias_generator": generator})
    class Row:
        first_name: str = ""

    assert_arrives(Row(firstName="Ann"), Row)


def test_pydantic_dataclass_with_overridden_alias():
    @pydantic.dataclasses.dataclass(config={"alias_generator": to_camel})
    class Row:
        first_name: str = pydantic.Field("", alias="name", alias_priority=1)

    assert_arrives(Row(firstName="Ann"), Row)


def test_pydantic_dataclass_with_alias_paths():
    path = pydantic.AliasPath

    @pydantic.dataclasses.dataclass
    class Query:
        size: int = pydantic.Field(10, validation_alias=path("page", "size"))
        first: int = pydantic.Field(0, validation_alias=path("page", "ids", 0))
        last: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices(path("ids", -1)))

    assert from_term(atom_map(size=50), Query) == Query(page={"size": 50})
    assert_arrives(Query(page={"size": 50, "ids": [1, 2]}, ids=[3, 4]), Query)


def test_shortest_alias_path_is_used():
    choices = pydantic.AliasChoices(pydantic.AliasPath("page", "size"), pydantic.AliasPath("size"))

    @pydantic.dataclasses.dataclass
    class Query:
        page: dict[str, int]
        size: int = pydantic.Field(validation_alias=choices)

    assert_arrives(Query(page={}, size=2), Query)


def test_alias_path_into_another_field():
    @pydantic.dataclasses.dataclass
    class Query:
        page: dict[str, int]
        size: int = pydantic.Field(10, validation_alias=pydantic.AliasPath("page", "size"))

    assert_arrives(Query(page={"size": 50, "number": 2}), Query)
    assert_arrives(Query(page={}), Query)


def test_pydantic_dataclass_that_accepts_no_aliases():
    config = {"alias_generator": to_camel, "validate_by_alias": False}

    @pydantic.dataclasses.dataclass(config=config)
    class Row:
        first_name: str = ""

    assert_arrives(Row(first_name="Ann"), Row)


def test_unresolved_annotation_is_refused():
    assert "annotations of Unresolved: name 'Missing'" in annotation_error(Unresolved)


@both_styles
def test_cycle_is_refused(style):
    root = Tree([])
    root.children += [Tree([], root), Tree([], root)]
    assert dump_error(root, Tree, style) == "children[0].parent: the value contains itself"


def test_subclass_of_root_model_is_refused():
    class Ids(pydantic.RootModel[list[int]]):
        pass

    class SortedIds(Ids):
        pass

    assert "annotate the subclass" in dump_error(SortedIds([1]), Ids)


def test_pydantic_types_that_stand_for_built_in_types():
    class Event(pydantic.BaseModel):
        at: pydantic.AwareDatetime
        day: pydantic.PastDate | None
        details: pydantic.JsonValue

    event = Event(at="2026-01-02T03:04:05Z", day="2000-01-02", details={"a": [1, None]})
    assert round_trip(event, Event) == event


def test_email_address_stands_for_str():
    pytest.importorskip("email_validator")
    assert_arrives("ann@example.com", pydantic.EmailStr)


def test_validation_error_does_not_quote_the_input():
    password = Annotated[str, pydantic.Field(min_length=12)]
    login = pydantic.dataclasses.dataclass(make_dataclass("Login", [("password", password)]))
    assert load_error(atom_map(password=b"hunter2"), login) == (
        "password: invalid Login: String should have at least 12 characters"
    )
    assert "hunter2" not in load_error(b"hunter2", pydantic.RootModel[password])
