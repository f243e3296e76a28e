"""A pydantic model keeps which fields were set, between Python nodes."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from itertools import compress, product
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import pydantic
import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    Field,
    RootModel,
    create_model,
    field_validator,
    model_validator,
)
from typing_extensions import TypedDict

from barnacle_trio import Atom, ConversionError, etf, from_term, remote, to_term
from barnacle_trio._conversion import registry
from barnacle_trio._conversion.api import converter_for
from barnacle_trio.testing import open_client
from tests.conversion.values import atom_map, use_python_loops


@pytest.fixture(params=["default", "pure"])
def send(request, monkeypatch):
    """A function that converts a value as a call does, with and without the compiled loops."""
    monkeypatch.setattr(registry, "_cache", {})
    if request.param == "pure":
        use_python_loops(monkeypatch)

    def send(value, annotation, received_as=None, style="elixir"):
        term = converter_for(annotation, style, for_python=True).dump(value)
        return from_term(etf.decode(etf.encode(term)), received_as or annotation, style=style)

    return send


class Address(BaseModel, frozen=True):
    street: str | None = None
    city: str | None = None
    country: str = "NO"


OSLO = Address(city="Oslo")
STYLES = pytest.mark.parametrize("style", ["elixir", "gleam"])


@STYLES
@pytest.mark.parametrize(
    "given", [{}, {"street": None}, {"country": "NO"}, {"street": "", "city": "", "country": ""}]
)
def test_set_fields_arrive(send, style, given):
    assert send(Address(**given), Address, style=style).model_dump(exclude_unset=True) == given


@STYLES
def test_unset_fields_keep_their_values(send, style):
    class Draft(BaseModel):
        id: UUID = Field(default_factory=uuid4)
        tags: list[str] = Field(default_factory=list)

    draft = Draft()
    draft.tags.append("new")
    received = send(draft, Draft, style=style)
    assert (received.id, received.tags, received.model_fields_set) == (draft.id, ["new"], set())


@dataclass
class Parcel:
    to: Address


@STYLES
@pytest.mark.parametrize(
    ("annotation", "value", "find"),
    [
        (list[Address], [OSLO] * 20, lambda items: items[-1]),
        (dict[str, tuple[Address | None, int]], {"a": (OSLO, 1)}, lambda items: items["a"][0]),
        (set[Address], {OSLO}, set.pop),
        (dict[Address, int], {OSLO: 1}, lambda counts: next(iter(counts))),
        (Parcel, Parcel(OSLO), lambda parcel: parcel.to),
        (RootModel[list[Address]], RootModel[list[Address]]([OSLO]), lambda model: model.root[0]),
    ],
    ids=["list", "dict", "set", "key", "dataclass", "root model"],
)
def test_model_within_another_value(send, style, annotation, value, find):
    assert find(send(value, annotation, style=style)).model_fields_set == {"city"}


class Tree(BaseModel):
    kind: Literal["tree"] = "tree"
    children: "list[Tree | Leaf]" = []


class Leaf(BaseModel):
    kind: Literal["leaf"] = "leaf"
    size: int = 0


@STYLES
def test_recursive_union(send, style):
    tree = send(Tree(children=[Tree(children=[Leaf(size=0)])]), Tree, style=style)
    assert tree.model_dump(exclude_unset=True) == {"children": [{"children": [{"size": 0}]}]}


def test_wide_model(send):
    wide = create_model("Wide", **{f"field{number}": (int, 0) for number in range(300)})
    assert send(wide(field1=0, field299=1), wide).model_fields_set == {"field1", "field299"}


def test_model_that_lacks_an_attribute(send):
    address = Address.model_construct(city="Oslo")
    del vars(address)["street"]
    assert send(address, Address).model_fields_set == {"city"}


def test_extra_field_is_refused(send):
    class Open(Address, extra="allow"):
        pass

    with pytest.raises(ConversionError, match='extra field "zip" would be lost'):
        send(Open(zip=1), Open)


def test_field_that_accepts_none_only_as_its_default(send):
    class Note(BaseModel):
        text: str = None

    cleared = Note(text="a")
    cleared.text = None
    assert send(cleared, Note).model_fields_set == {"text"}
    assert send(Note(), Note).model_fields_set == set()
    assert from_term(atom_map(text=None), Note).model_fields_set == set()


@pytest.mark.parametrize(
    "names", [("country", "street", "city"), ("city",), ("zip", "city", "country"), ("street",)]
)
def test_receiver_has_other_fields(send, names):
    other = create_model("Address", **dict.fromkeys(names, (str | None, None)))
    assert send(OSLO, Address, other).model_fields_set == {"city"} & set(names)


@pytest.mark.parametrize("annotation", [dict[str, Any], dict[str, str | None], Any], ids=str)
def test_receiver_with_a_dict_gets_only_the_fields(send, annotation):
    assert send(OSLO, Address, annotation) == OSLO.model_dump()


def test_dict_may_have_the_reserved_key(send):
    value = {Atom("__unset__"): b"data"}
    assert send(value, dict[Atom, bytes]) == value


@pytest.mark.parametrize("flags", [b"", b"\1" * 9, [1, 1, 1], None])
def test_malformed_flags_are_ignored(flags):
    term = to_term(OSLO, Address) | atom_map(__unset__=flags)
    assert from_term(term, Address).model_fields_set == {"street", "city", "country"}


@STYLES
@pytest.mark.parametrize("default", [None, ""])
def test_field_that_a_newer_validator_fills_in_is_set(send, style, default):
    old = create_model("Post", title=str, slug=(str | None, default), tags=(list[str], []))

    class Post(old):
        slug: str | None = None

        @model_validator(mode="before")
        @classmethod
        def fill(cls, data):
            data["slug"] = data["title"].lower()
            return data

    received = send(old(title="Hi"), old, Post, style)
    assert received.model_dump(exclude_unset=True) == {"title": "Hi", "slug": "hi"}


@STYLES
def test_validators_see_which_fields_were_set(send, style):
    class Lookup(BaseModel):
        id: int | None = None
        name: str = "anybody"

        @model_validator(mode="after")
        def require_one(self):
            if len(self.model_fields_set) != 1:
                raise ValueError("pass either id or name")
            return self

    assert send(Lookup(id=7), Lookup, style=style).model_fields_set == {"id"}


def test_other_default_at_the_receiver_is_not_used(send):
    class Swedish(Address):
        country: str = "SE"

    received = send(OSLO, Address, Swedish)
    assert (received.country, received.model_fields_set) == ("NO", {"city"})


def test_default_of_an_init_is_not_used(send):
    class Swedish(Address):
        def __init__(self, **data):
            super().__init__(**{"country": "SE"} | data)

    received = send(OSLO, Address, Swedish)
    assert (received.country, received.model_fields_set) == ("NO", {"city"})


def test_field_is_read_through_getattribute(send):
    class Masked(Address):
        def __getattribute__(self, name):
            return "hidden" if name == "street" else super().__getattribute__(name)

    assert send(Masked(street="Storgata"), Masked, Address).street == "hidden"


@STYLES
def test_validator_that_rebuilds_inner_models(send, style):
    class Customer(BaseModel):
        addresses: list[Address]

        @field_validator("addresses", mode="before")
        @classmethod
        def accept_any_model(cls, items):
            return [item.model_dump() if isinstance(item, BaseModel) else item for item in items]

    given = {"addresses": [{"city": "Oslo"}]}
    received = send(Customer.model_validate(given), Customer, style=style)
    assert received.model_dump(exclude_unset=True) == given


@STYLES
def test_constructor_may_assign_the_same_value_to_an_inner_model(send, style):
    @dataclass
    class Branch:
        leaf: Leaf

        def __post_init__(self):
            self.leaf.size = abs(self.leaf.size)

    branch = Branch(Leaf())
    branch.leaf = Leaf()
    assert send(branch, Branch, style=style).leaf.size == 0


def test_stored_row_is_fully_set(send):
    sqlmodel = pytest.importorskip("sqlmodel")

    class Base(sqlmodel.SQLModel, registry=pytest.importorskip("sqlalchemy.orm").registry()):
        pass

    class Villain(Base, table=True):
        id: int | None = sqlmodel.Field(default=None, primary_key=True)
        name: str
        age: int | None = None

    assert send(Villain(name="Ann"), Villain).model_fields_set == {"name"}

    engine = sqlmodel.create_engine("sqlite://")
    Villain.__table__.create(engine)
    with sqlmodel.Session(engine) as session:
        session.add(Villain(name="Ann"))
        session.commit()
        session.expunge_all()
        received = send(session.get(Villain, 1), Villain)
    engine.dispose()
    assert received.model_dump(exclude_unset=True) == {"id": 1, "name": "Ann", "age": None}


@remote
def echo(address: Address) -> Address:
    return address


@remote(style="gleam")
def echo_in_gleam(address: Address) -> Address:
    return address


@remote
def repeat(address: Address) -> Iterator[Address]:
    yield address


@pytest.mark.parametrize(
    "function",
    [echo, echo_in_gleam, echo.implement(lambda addresses: addresses, batch=4)],
    ids=["call", "gleam", "batch"],
)
def test_argument_and_result(function):
    with open_client(function) as client:
        assert client.run(function, address=OSLO).model_fields_set == {"city"}


def test_stream_item():
    with open_client(repeat) as client, client.stream(repeat, OSLO) as items:
        assert [item.model_fields_set for item in items] == [{"city"}]


def test_beam_gets_only_the_fields():
    fields = atom_map(street=None, city=b"Oslo", country=b"NO")
    record = (Atom("address"), Atom("none"))
    with open_client(echo, echo_in_gleam) as client:
        assert client.rpc("worker@127.0.0.1", "python", "echo", atom_map(city=b"Oslo")) == fields
        result = client.rpc("worker@127.0.0.1", "python", "echo_in_gleam", record)
    assert result == (*record, Atom("none"), b"NO")
    assert to_term(OSLO, Address) == fields


@pytest.mark.parametrize("mode", ["before", "wrap"])
def test_validator_for_raw_input_gets_every_field(send, mode):
    def flatten(data, handler=lambda data: data):
        return handler(data if "email" in data else data["user"])

    class User(BaseModel):
        name: str
        email: str | None = None

        if mode == "before":
            _flatten = model_validator(mode="before")(lambda data: flatten(data))
        else:
            _flatten = model_validator(mode="wrap")(lambda data, handler: flatten(data, handler))

    received = send(User.model_validate({"user": {"name": "a"}}), User)
    assert received.model_dump(exclude_unset=True) == {"name": "a"}


def test_constructor_sees_an_empty_default_as_unset(send):
    class Patch(BaseModel):
        name: str = ""
        tags: list[str] = []

        @model_validator(mode="after")
        def check_one_change(self):
            assert len(self.model_fields_set) == 1
            return self

    assert send(Patch(name="a"), Patch).model_fields_set == {"name"}


Rebuilt = Annotated[Address, AfterValidator(lambda address: Address(**address.model_dump()))]


def test_model_that_a_root_model_rebuilds(send):
    cls = RootModel[Rebuilt]
    assert send(cls.model_construct(OSLO), cls).root.model_fields_set == {"city"}


def test_model_that_a_pydantic_dataclass_rebuilds(send):
    @pydantic.dataclasses.dataclass(slots=True)
    class Order:
        address: Rebuilt

    order = Order(OSLO)
    order.address = OSLO
    assert send(order, Order).address.model_fields_set == {"city"}


def test_model_that_is_rebuilt_within_a_typed_dict(send):
    class Delivery(TypedDict):
        address: Rebuilt

    class Order(BaseModel):
        delivery: Delivery

    received = send(Order.model_construct(delivery={"address": OSLO}), Order)
    assert received.delivery["address"].model_fields_set == {"city"}


def test_gleam_record_under_any_has_no_flags(send):
    assert send(OSLO, Address, Any, "gleam") == from_term(
        to_term(OSLO, Address, style="gleam"), Any, style="gleam"
    )


def test_empty_defaults_stay_unset_even_if_they_are_invalid(send):
    class Post(BaseModel):
        tags: list[str] = []
        counts: dict[str, int] = {}
        authors: list[str] = Field([], min_length=1)

    first, second = send([Post(), Post(counts={})], list[Post])
    assert (first.model_fields_set, second.model_fields_set) == (set(), {"counts"})
    assert first == Post()
    assert first.tags is not second.tags


def test_each_of_many_combinations_of_set_fields_arrives(send):
    names = "abcdefgh"
    wide = create_model("Wide", **dict.fromkeys(names, (int, 0)))
    subsets = [set(compress(names, flags)) for flags in product((0, 1), repeat=len(names))] * 2
    sent = [wide(**dict.fromkeys(subset, 0)) for subset in subsets]
    assert [model.model_fields_set for model in send(sent, list[wide])] == subsets


def test_model_without_one_of_its_fields_gets_flags_for_the_others(send):
    class Three(BaseModel):
        a: int = 0
        b: int = 0
        c: int = 0

    whole, partial = Three(b=1), Three(b=1)
    del partial.a
    received = send([whole, partial, whole], list[Three])
    assert [model.model_fields_set for model in received] == [{"b"}] * 3


INVALID_DEFAULTS = {
    "decimal": (Decimal, Field(Decimal(0), gt=0)),
    "int for a decimal": (Decimal, Field(0, gt=0)),
    "int for a float": (float, Field(0, gt=0)),
    "timedelta": (timedelta, Field(timedelta(0), gt=timedelta(0))),
    "list": (list[pydantic.PositiveInt], [0]),
    "factory": (Decimal, Field(default_factory=lambda: Decimal(0), gt=0)),
    "factory with data": (float, Field(default_factory=lambda data: len(data["name"]), gt=9)),
}


@STYLES
@pytest.mark.parametrize("field", INVALID_DEFAULTS.values(), ids=INVALID_DEFAULTS)
def test_unset_default_need_not_be_a_valid_input(send, style, field):
    model = create_model("Offer", id=(UUID, Field(default_factory=uuid4)), name=str, limit=field)
    offer = model(name="tea")
    assert send(offer, model, style=style) == offer
    assert send([offer], list[model], style=style)[0].model_fields_set == {"name"}


@pytest.mark.parametrize("field", INVALID_DEFAULTS.values(), ids=INVALID_DEFAULTS)
def test_invalid_default_is_refused_if_it_was_set(send, field):
    model = create_model("Offer", name=str, limit=field)
    offer = model(name="tea")
    offer.limit = offer.limit
    with pytest.raises(ConversionError, match=r"^limit.*greater than"):
        send(offer, model)


def test_invalid_default_of_another_version_is_refused(send):
    old = create_model("Offer", price=(float, -1))
    with pytest.raises(ConversionError, match=r"^price: .*greater than 0"):
        send(old(), old, create_model("Offer", price=(float, Field(0, gt=0))))


def test_error_names_the_invalid_field_beside_an_invalid_default(send):
    model = create_model("Offer", price=(float, Field(0, gt=0)), count=pydantic.PositiveInt)
    with pytest.raises(ConversionError, match=r"^count: "):
        send(model.model_construct(count=0), model)


@pytest.mark.parametrize(
    "field",
    [(timedelta, timedelta(hours=1)), (Address, OSLO), (Address, Field(default_factory=Address))],
    ids=["timedelta", "model", "factory"],
)
def test_validator_sees_any_default_as_unset(send, field):
    class Schedule(create_model("Base", other=field, cron=(str | None, None))):
        @model_validator(mode="after")
        def require_one(self):
            assert len(self.model_fields_set) == 1
            return self

    assert send(Schedule(cron="@daily"), Schedule).model_fields_set == {"cron"}


def test_invalid_default_beside_a_validator_that_modifies_its_input(send):
    class Offer(BaseModel):
        name: str
        price: int = Field(0, gt=0)

        @model_validator(mode="before")
        @classmethod
        def take_all(cls, data):
            return {name: data.pop(name) for name in list(data)}

    assert send(Offer(name="tea"), Offer) == Offer(name="tea")


def test_invalid_default_is_not_replaced_by_that_of_an_init(send):
    old = create_model("Offer", price=(int, Field(0, gt=0)))

    class Offer(old):
        def __init__(self, **data):
            super().__init__(**{"price": 5} | data)

    with pytest.raises(ConversionError, match="greater than 0"):
        send(old(), old, Offer)
