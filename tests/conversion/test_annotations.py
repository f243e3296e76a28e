"""Aliases, unsupported annotations, registered conversions and error messages."""

import pickle  # noqa: TID251
import subprocess
import sys
import typing
from collections.abc import Callable, Iterator
from dataclasses import dataclass, make_dataclass
from types import ModuleType
from typing import Annotated, Any, NewType, TypeVar

import pytest

from barnacle_trio import (
    Atom,
    ConfigurationError,
    ConversionError,
    from_term,
    register_conversion,
    to_term,
)
from tests.conversion.values import (
    Point,
    annotation_error,
    assert_arrives,
    atom_map,
    dump_error,
    load_error,
)
from tests.support.process import ROOT

TYPE_STATEMENTS = """
type Json = int | str | list[Json] | dict[str, Json] | None
type Nested[T] = list[Nested[T] | T]
type Number = int | float
type Endless = Endless | int

@dataclass
class Box[T]:
    content: "T"

class Reply[T](TypedDict):
    data: "T"

class Replies[T](Reply[list[T]]):
    first: "T"
"""


@pytest.mark.parametrize(
    "annotation",
    [
        Annotated[Point, "documentation"],
        Annotated[Point, ["unhashable"]],
        NewType("Origin", Point),
        TypeVar("Bound", bound=Point),
        TypeVar("Constrained", Point, int),
        typing.Optional[Point],  # noqa: UP045
    ],
    ids=str,
)
def test_wrapped_annotation_is_converted_as_its_type(annotation):
    assert_arrives([Point(1, 2)], list[annotation])
    assert dump_error(["a"], list[annotation]).startswith("[0]: expected Point")


def test_aliases_from_typing():
    annotation = typing.Dict[str, typing.List[typing.Tuple]]  # noqa: UP006
    assert_arrives({"a": [(1, "b")]}, annotation)


def test_type_statements():
    names = {"dataclass": dataclass, "TypedDict": typing.TypedDict, "__name__": __name__}
    exec(TYPE_STATEMENTS, names)  # noqa: S102

    assert_arrives({"a": [1, None, {"b": "c"}]}, names["Json"])
    assert_arrives([Point(1, 2), [[Point(3, 4)]]], names["Nested"][Point])
    assert_arrives(1.5, names["Number"] | int | None)
    assert_arrives(names["Box"](Point(1, 2)), names["Box"][Point])
    assert_arrives({"data": [Point(1, 2)], "first": Point(1, 2)}, names["Replies"][Point])
    assert dump_error([[1.5]], names["Json"]).startswith("[0][0]: expected ")
    assert "infinitely recursive" in annotation_error(names["Endless"])


@pytest.mark.parametrize(
    "annotation",
    [Callable[[], int], Iterator[int], type[int], "Point", list["Point"], dict[str], 5, [int]],
    ids=str,
)
def test_unsupported_annotation_is_refused(annotation):
    assert annotation_error(annotation)


def test_unsupported_field_is_named_before_any_value_has_it():
    wave = make_dataclass("Wave", [("samples", list[complex])])
    assert annotation_error(wave | None) == (
        "Wave.samples: complex is not a supported annotation: use a supported type, such as a "
        "dataclass with annotated fields, or call register_conversion()"
    )


def test_unknown_style_is_refused():
    assert annotation_error(int, "erlang") == "style must be 'elixir' or 'gleam', got 'erlang'"


@pytest.fixture
def celsius():
    """Return a new class, because a registration lasts."""

    class Celsius:
        def __init__(self, degrees):
            if degrees < -273.15:
                raise ValueError("too cold")
            self.degrees = degrees

        def __repr__(self):
            return f"Celsius({self.degrees})"

    return Celsius


def test_registered_type_is_sent_as_another_type(celsius):
    assert "register_conversion" in annotation_error(list[celsius])
    register_conversion(celsius, float, dump=lambda value: value.degrees, load=celsius)

    assert to_term([celsius(1.5)], list[celsius]) == [1.5]
    assert_arrives([celsius(1.5), "a", None], list[celsius | str | None])
    assert load_error([-300], list[celsius]) == "[0]: invalid Celsius: ValueError: too cold"
    assert dump_error(1.5, celsius) == "expected Celsius, got a float"
    assert "look alike" in annotation_error(celsius | float)
    assert "annotate it" in dump_error(celsius(1.5), Any)


def test_registration_replaces_cached_conversion():
    cls = make_dataclass("Id", [("number", int)])
    assert to_term([cls(1)], list[cls]) == [atom_map(number=1)]
    register_conversion(cls, int, dump=lambda value: value.number, load=cls)
    assert to_term([cls(1)], list[cls]) == [1]


def test_invalid_registration_is_refused(celsius):
    for cls, sent_as, dump in [
        (list[int], str, str),
        (celsius, complex, str),
        (celsius, celsius, str),
        (celsius, str, None),
    ]:
        with pytest.raises(ConfigurationError):
            register_conversion(cls, sent_as, dump=dump, load=str)


@pytest.mark.parametrize(
    "term",
    [b"a" * 10**6, b"\xff" * 10**6, 10**5000, [b"a"] * 10**4, Atom("a" * 255), b"a\nb\x1b"],
    ids=["text", "bytes", "integer", "list", "atom", "control characters"],
)
def test_message_is_one_short_line(term):
    message = load_error(term, bool)
    assert len(message) < 100
    assert message.isprintable()


def test_error_keeps_its_position_in_a_pickle():
    with pytest.raises(ConversionError) as caught:
        from_term([b"a"], list[int])
    copy = pickle.loads(pickle.dumps(caught.value._prepend_name("ids")))  # noqa: S301
    assert str(copy) == "ids[0]: expected int, got a string"


def test_libraries_are_imported_only_when_needed():
    code = """if True:
        import sys
        from barnacle_trio import open_node, to_term

        to_term({"a": [1.5]}, dict[str, list[int | float]])
        print(sorted({"numpy", "pydantic"} & sys.modules.keys()))
    """
    printed = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True)
    assert printed.splitlines() == ["[]"]


def test_position_shows_no_part_of_a_long_key():
    assert load_error({b"sk-" + b"7" * 61: []}, dict[str, int]).startswith("[a string]: expected")


def test_conversion_works_while_another_thread_imports_a_library(monkeypatch):
    for name in ("numpy", "pydantic"):
        monkeypatch.setitem(sys.modules, name, ModuleType(name))  # It has no attributes yet.
    assert_arrives([1, "a"], list[int | str])
    assert "not a supported annotation" in annotation_error(complex)


def test_first_use_from_several_threads():
    code = """if True:
        import sys, threading
        from concurrent.futures import ThreadPoolExecutor
        from dataclasses import dataclass
        from barnacle_trio import from_term, to_term

        @dataclass
        class Tree:
            children: "list[Tree | int]"

        def round_trip(_):
            barrier.wait()
            return from_term(to_term(tree, Tree), Tree)

        sys.setswitchinterval(1e-5)
        tree, barrier = Tree([Tree([1])] * 100), threading.Barrier(8)
        with ThreadPoolExecutor(8) as pool:
            assert list(pool.map(round_trip, range(8))) == [tree] * 8
    """
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)
