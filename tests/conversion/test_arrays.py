"""NumPy arrays."""

from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from barnacle_trio import Atom, from_term, to_term
from tests.conversion.values import atom_map, dump_error, load_error, round_trip

DTYPES = ["bool", "i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8", "f2", "f4", "f8", "c8", "c16"]
MATRIX = np.arange(6).reshape(2, 3)
U8 = (Atom("u"), 8)


@pytest.mark.parametrize("dtype", DTYPES)
def test_dtype_arrives(dtype):
    array = MATRIX.astype(dtype)
    np.testing.assert_array_equal(round_trip(array, np.ndarray), array, strict=True)


@pytest.mark.parametrize(
    "array",
    [MATRIX.T, MATRIX[::-1, ::2], np.array(1.5), np.zeros((3, 0)), np.array([np.nan, np.inf])],
    ids=["transposed", "strided", "no dimensions", "empty", "not finite"],
)
def test_layout_arrives(array):
    np.testing.assert_array_equal(round_trip(array, NDArray), array, strict=True)


@pytest.mark.parametrize("dtype", ["<i2", ">i2"])
def test_term_has_the_arguments_for_nx(dtype):
    assert to_term(np.array([[1, 2]], dtype), np.ndarray) == atom_map(
        type=(Atom("s"), 16), shape=(1, 2), data=b"\x01\x00\x02\x00"
    )


def test_received_array_is_a_read_only_view():
    term = to_term(MATRIX, np.ndarray)
    array = from_term(term, np.ndarray)
    assert not array.flags.writeable
    assert np.shares_memory(array, np.frombuffer(term[Atom("data")], "u1"))


def test_annotated_dtype_is_checked():
    array = np.ones(2, "f8")
    message = "expected an array of float32, got an array of float64"
    assert dump_error(array, NDArray[np.float32]) == message
    assert load_error(to_term(array, np.ndarray), NDArray[np.float32]) == message
    for annotation in (NDArray[np.floating[Any]], NDArray[np.int8 | np.float64], NDArray[Any]):
        assert round_trip(array, annotation).dtype == array.dtype


def test_integer_classes_of_one_size_are_interchangeable():
    assert round_trip(np.ones(1, np.longlong), NDArray[np.int64]).tolist() == [1]
    assert round_trip(np.ones(1, np.longlong), NDArray[np.longlong]).tolist() == [1]
    assert "array of int64" in dump_error(np.ones(1, np.ulonglong), NDArray[np.int64])


def test_bytes_from_nx_are_accepted_as_booleans():
    term = atom_map(type=U8, shape=(2,), data=b"\x00\x01")
    assert from_term(term, NDArray[np.bool_]).tolist() == [False, True]
    assert "above 1" in load_error(term | atom_map(data=b"\x00\x02"), NDArray[np.bool_])


@pytest.mark.parametrize(
    "value",
    [[1], np.array(["a"]), np.array([None]), np.zeros(1, "M8[s]"), np.ma.array([1], mask=True)],
    ids=["list", "text", "objects", "dates", "masked"],
)
def test_other_arrays_are_refused(value):
    assert dump_error(value, np.ndarray).startswith("expected ")


@pytest.mark.parametrize(
    ("fields", "position"),
    [
        ({"type": (Atom("bf"), 16)}, "type"),
        ({"type": [b"O"]}, "type"),
        ({"shape": (2**40,)}, "data"),
        ({"shape": (-1,)}, "shape"),
        ({"shape": (1,) * 100}, "shape"),
        ({"shape": (2**40, 0), "data": b""}, "shape"),
        ({"shape": [1]}, "shape"),
    ],
)
def test_invalid_term_is_refused(fields, position):
    term = atom_map(type=U8, shape=(1,), data=b"\x01") | atom_map(**fields)
    assert load_error(term, np.ndarray).startswith(f"{position}: expected ")


def test_received_array_is_passed_on_without_a_copy():
    term = to_term(np.arange(6).reshape(2, 3), np.ndarray)
    received = from_term(term, np.ndarray)

    assert to_term(received, np.ndarray)[Atom("data")] is term[Atom("data")]
    for view in (received.T, received[::-1], received[1:], received.view(">i8")):
        assert np.array_equal(from_term(to_term(view, np.ndarray), np.ndarray), view)


def test_term_ignores_later_changes_to_an_unpickled_array():
    array = np.empty(0)
    array.__setstate__(np.zeros(1000).__reduce__()[2])  # As pickle does.
    assert type(array.base) is bytes
    view = array.view()
    view.flags.writeable = False
    term = to_term(view, np.ndarray)
    array[0] = 1

    assert not from_term(term, np.ndarray).any()
