"""Each test gets a refusal, does what its message says, and sees the value arrive."""

import enum
import os
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time
from pathlib import Path
from typing import Any, Literal
from uuid import UUID

import numpy as np
import pydantic
import pytest

from barnacle_trio import Atom, register_conversion
from barnacle_trio._conversion import registry
from tests.conversion.values import State, annotation_error, assert_arrives, dump_error, round_trip


@pytest.fixture(autouse=True)
def _temporary_registrations(monkeypatch):
    monkeypatch.setattr(registry, "_custom_types", {})
    monkeypatch.setattr(registry, "_cache", {})


def test_subclass_of_record():
    @dataclass
    class User:
        name: str
        kind: Literal["user"] = "user"

    @dataclass
    class Admin(User):
        kind: Literal["admin"] = "admin"

    message = dump_error(Admin("Ann"), User)
    assert "annotate the subclass, or a union of both with a Literal field" in message
    assert_arrives(Admin("Ann"), Admin)
    assert_arrives([Admin("Ann"), User("Bob")], list[User | Admin])


def test_union_that_looks_alike():
    assert "wrap them in records with a Literal field" in annotation_error(str | Path)
    text = make_dataclass("Text", [("value", str), ("kind", Literal["text"], "text")])
    file = make_dataclass("File", [("value", Path), ("kind", Literal["file"], "file")])
    assert_arrives([text("a"), file(Path("a"))], list[text | file])


@pytest.mark.parametrize("value", [UUID(int=7), State.OPEN, Path("a")], ids=repr)
def test_value_under_any(value):
    assert "annotate it, or convert it to a built-in type" in dump_error({"a": value})
    assert_arrives({"a": value}, dict[str, type(value)])
    assert_arrives({"a": str(value)})


@pytest.mark.parametrize("dtype", ["U3", object])
def test_array_of_strings(dtype):
    labels = np.array(["cat"], dtype)
    assert "send its tolist(), and annotate that as a list" in dump_error(labels, np.ndarray)
    assert round_trip(labels.tolist(), list[str]) == ["cat"]


def test_array_of_dates():
    days = np.array(["2026-01-02"], "M8[ns]")
    assert 'send its astype("M8[us]").tolist()' in dump_error(days, np.ndarray)
    received = round_trip(days.astype("M8[us]").tolist(), list[datetime])
    assert received == [datetime.combine(date(2026, 1, 2), time())]


@pytest.mark.slow
def test_data_frame():
    pd = pytest.importorskip("pandas")
    assert "call register_conversion()" in annotation_error(pd.DataFrame)
    register_conversion(
        pd.DataFrame, dict[str, list], dump=lambda frame: frame.to_dict("list"), load=pd.DataFrame
    )
    frame = pd.DataFrame({"name": ["fig"], "price": [1.5]})
    assert round_trip(frame, pd.DataFrame).equals(frame)


@pytest.mark.parametrize(
    ("field", "raw"),
    [(pydantic.Base64Bytes, b"aGVsbG8="), (pydantic.Json[list[int]], "[1]")],
    ids=["Base64Bytes", "Json"],
)
def test_model_that_parses_raw_input(field, raw):
    model = pydantic.create_model("Upload", data=field)
    assert "call register_conversion()" in dump_error(model(data=raw), model)
    register_conversion(
        model,
        str,
        dump=lambda value: value.model_dump_json(round_trip=True),
        load=model.model_validate_json,
    )
    assert_arrives(model(data=raw), model)


def test_flag():
    access = enum.Flag("Access", ["READ", "WRITE"])
    assert "call register_conversion()" in annotation_error(access)
    register_conversion(access, int, dump=lambda flags: flags.value, load=access)
    assert_arrives(access.READ | access.WRITE, access)


def test_abstract_class():
    assert "use a supported type" in annotation_error(os.PathLike)
    assert_arrives(Path("a"), Path)


@pytest.mark.parametrize(
    ("value", "annotation", "advice", "other_value", "other_annotation"),
    [
        (b"a", str, "annotate bytes", b"a", bytes),
        ("\udcff", str, "send it as bytes", b"\xff", bytes),
        (np.float32(1), np.float32, "use int, float", 1.0, float),
        (Atom("nil"), Any, "annotate it as Atom", Atom("nil"), Atom),
        ({Atom("a"): 1}, Any, "dict[Atom, ...]", {Atom("a"): 1}, dict[Atom, int]),
        (time(1, tzinfo=UTC), time, "send a datetime", datetime.now(UTC), datetime),
    ],
    ids=["bytes", "surrogate", "NumPy scalar", "reserved atom", "atom key", "aware time"],
)
def test_other_annotation(value, annotation, advice, other_value, other_annotation):
    with pytest.raises(ValueError, match=advice.replace("[", r"\[")):
        round_trip(value, annotation)
    assert_arrives(other_value, other_annotation)


@pytest.mark.parametrize("in_union", [False, True])
@pytest.mark.parametrize(
    "define",
    [lambda: make_dataclass("Order", [("number", int)]), lambda: enum.Enum("Order", ["FIRST"])],
    ids=["record", "enum"],
)
def test_class_that_was_imported_twice(define, in_union):
    expected, other = define(), define()
    expected.__module__, other.__module__ = "src.shop", "shop"
    annotation = expected | int if in_union else expected
    message = dump_error(other(1), annotation)
    assert "expected src.shop.Order, got an instance of shop.Order" in message
    assert_arrives(expected(1), annotation)
