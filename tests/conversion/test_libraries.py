"""Values of pydantic, SQLModel, Django and pandas."""

import ipaddress
from collections.abc import Mapping
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pydantic
import pytest

from barnacle_trio import register_conversion, to_term
from tests.conversion.test_nested_secrets import refusal
from tests.conversion.values import (
    annotation_error,
    assert_arrives,
    atom_map,
    dump_error,
    load_error,
    round_trip,
)


@pytest.mark.parametrize(
    ("annotation", "text"),
    [
        (pydantic.HttpUrl, "https://example.com/a?b=c"),
        (pydantic.AnyUrl, "s3://bucket/key"),
        (pydantic.PostgresDsn, "postgres://ann:secret@one:1,two:2/shop"),
        (pydantic.IPvAnyAddress, "::1"),
        (pydantic.IPvAnyNetwork, "10.0.0.0/8"),
        (pydantic.IPvAnyInterface, "10.0.0.7/8"),
        (ipaddress.IPv4Address, "10.0.0.7"),
        (ZoneInfo, "UTC"),
        (pydantic.SecretStr, "secret"),
        (pydantic.SecretBytes, "secret"),
        (pydantic.Secret[str], "secret"),
    ],
    ids=lambda item: getattr(item, "__name__", ""),
)
def test_value_is_sent_as_its_text(annotation, text):
    model = pydantic.create_model("Settings", value=annotation | None)(value=text)
    assert round_trip(model, type(model)) == model
    assert round_trip(model.value, annotation) == model.value
    assert to_term(model.value, annotation) == text.encode()
    assert dump_error(text, annotation).startswith("expected ")
    assert load_error(1, annotation).startswith("expected ")


def test_invalid_text_is_refused():
    assert load_error(b"ftp://example.com", pydantic.HttpUrl).startswith("expected a valid HttpUrl")
    assert load_error(b"../UTC", ZoneInfo).startswith("expected a valid ZoneInfo")


def test_registered_conversion_wins():
    class Link(pydantic.HttpUrl):
        pass

    register_conversion(Link, list[str], dump=lambda url: [str(url)], load=lambda t: Link(t[0]))
    assert to_term(Link("http://example.com/"), Link) == [b"http://example.com/"]


@pytest.fixture(scope="module")
def shop():
    """Return an engine, and the classes of its two tables."""
    sqlmodel = pytest.importorskip("sqlmodel")

    class Item(sqlmodel.SQLModel, table=True):
        id: int | None = sqlmodel.Field(default=None, primary_key=True)
        basket_id: int = sqlmodel.Field(foreign_key="basket.id")

    class Basket(sqlmodel.SQLModel, table=True):
        id: int = sqlmodel.Field(default=None, primary_key=True)
        owner: str = sqlmodel.Field(min_length=1)
        items: list[Item] = sqlmodel.Relationship()

    engine = sqlmodel.create_engine("sqlite://")
    sqlmodel.SQLModel.metadata.create_all(engine)
    yield engine, Basket, Item
    engine.dispose()


@pytest.mark.parametrize("style", ["elixir", "gleam"])
def test_sqlmodel_arrives(style):
    sqlmodel = pytest.importorskip("sqlmodel")

    class Customer(sqlmodel.SQLModel):
        name: str
        points: int = sqlmodel.Field(default=0, alias="Points")

    assert_arrives(Customer(name="Ann", Points=2), Customer, style)


def test_error_about_a_row_shows_the_names_of_its_fields(shop):
    _, basket_class, _ = shop
    message = refusal(basket_class(owner="Ann"), basket_class, lambda _: "the owner is unknown")
    assert message.endswith("the owner is unknown")


def test_row_arrives_without_its_relationships(shop):
    from sqlmodel import Session

    engine, basket_class, item_class = shop
    with Session(engine) as session:
        basket = round_trip(basket_class(owner="Ann"), basket_class)
        basket.items.append(item_class())
        session.add(basket)
        session.commit()
        received = round_trip(basket, basket_class)
        assert (received.id, received.owner, received.items) == (basket.id, "Ann", [])
        assert len(basket.items) == 1
        assert received not in session


def test_row_is_validated(shop):
    assert load_error(atom_map(owner=b""), shop[1]).startswith("owner: invalid Basket")


def test_expired_row_needs_its_session(shop):
    from sqlmodel import Session

    engine, basket_class, _ = shop
    with Session(engine) as session:
        session.add(basket := basket_class(owner="Ann"))
        session.commit()
    assert "DetachedInstanceError" in dump_error(basket, basket_class)


def test_django_strings():
    pytest.importorskip("django")
    from django.db.models import TextChoices
    from django.utils.safestring import SafeString

    class Status(TextChoices):
        LIVE = "L"

    html = SafeString("<b>")
    assert "annotate it as str" in dump_error(html)
    assert "use str" in annotation_error(SafeString)
    assert [type(text) for text in round_trip([html, Status.LIVE], list[str])] == [str, str]
    assert round_trip([html, Status.LIVE], list[str]) == ["<b>", "L"]

    assert "Status(value)" in dump_error("L", Status)
    assert_arrives(Status("L"), Status)


def test_django_dict_with_several_values_for_a_key_is_not_a_plain_dict():
    datastructures = pytest.importorskip("django.utils.datastructures")
    query = datastructures.MultiValueDict({"a": ["1", "2"]})
    assert "convert it" in dump_error(query, dict)
    assert round_trip(query.dict(), dict) == round_trip(query, Mapping) == {"a": "2"}


@pytest.mark.slow
def test_pandas_times_arrive_unless_they_have_nanoseconds():
    pd = pytest.importorskip("pandas")
    day = pd.Timestamp("2026-01-02", tz=ZoneInfo("Europe/Berlin"))
    assert repr(round_trip(day, datetime)) == repr(day.to_pydatetime())
    assert repr(round_trip(pd.Timedelta(days=-1.5), timedelta)) == repr(timedelta(days=-1.5))
    for value in (day + pd.Timedelta(1, "ns"), pd.NaT):
        assert "convert it" in dump_error(value, datetime)
    assert "convert it" in dump_error(pd.Timedelta(1, "ns"), timedelta)
