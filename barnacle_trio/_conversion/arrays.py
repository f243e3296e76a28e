"""NumPy arrays, as the type, the shape and the binary that ``Nx.from_binary`` takes."""

import math
import sys
from typing import Any, get_args

from barnacle_trio.etf import Atom
from .base import Conversion, Resolver, is_map
from .budget import spend_bytes
from .errors import ConversionError, mismatch, wrong_class
from .hints import class_of, imported_class, union_members

MAX_DIMENSIONS = 32
# An empty array needs no data, but `tolist()` creates a list for each of its rows.
MAX_EMPTY_ROWS = 1_000_000

_TYPE, _SHAPE, _DATA, _BOOL = map(Atom, ("type", "shape", "data", "bool"))

# Nx's types, and the little-endian types of NumPy.
_DTYPES = {
    (Atom(nx_kind), bits): f"<{numpy_kind}{bits // 8}"
    for nx_kind, numpy_kind, sizes in [
        ("s", "i", (8, 16, 32, 64)),
        ("u", "u", (8, 16, 32, 64)),
        ("f", "f", (16, 32, 64)),
        ("c", "c", (64, 128)),
    ]
    for bits in sizes
}
_BYTE = (Atom("u"), 8)
# Nx has no Booleans. It uses bytes, and the key `bool` tells Python the difference.
_NX_TYPES = {dtype[1:]: nx_type for nx_type, dtype in _DTYPES.items()} | {"b1": _BYTE}


def is_array(annotation: Any) -> bool:
    cls = class_of(annotation)
    return isinstance(cls, type) and cls is imported_class("numpy", "ndarray")


def array_conversion(annotation: Any, _resolver: Resolver) -> Conversion:
    import numpy as np

    scalar_classes = _scalar_classes(annotation)

    def check_dtype(dtype: Any) -> None:
        if not scalar_classes or any(np.issubdtype(dtype, cls) for cls in scalar_classes):
            return
        # C's `long` and `long long` are different classes, even where they have the same size.
        twins = [code for code in "ilqILQ" if np.dtype(code).str[1:] == dtype.str[1:]]
        if not any(np.issubdtype(twin, cls) for twin in twins for cls in scalar_classes):
            expected = " or ".join(cls.__name__ for cls in scalar_classes)
            raise ConversionError(f"expected an array of {expected}, got an array of {dtype}")

    def dump(value: Any) -> dict[Atom, Any]:
        if type(value) is not np.ndarray:
            raise wrong_class(np.ndarray, value)
        nx_type = _NX_TYPES.get(value.dtype.str[1:])
        if nx_type is None:
            # For nanoseconds, a plain `tolist()` would return integers.
            kind = value.dtype.kind
            method = f'astype("{kind}8[us]").tolist()' if kind in "mM" else "tolist()"
            raise ConversionError(
                f"expected an array of numbers or Booleans, got an array of {value.dtype.name}: "
                f"send its {method}, and annotate that as a list"
            )
        check_dtype(value.dtype)
        _check_shape(value.shape)
        spend_bytes(value.nbytes)

        data = _to_bytes(value.astype(_DTYPES[nx_type], copy=False))
        term = {_TYPE: nx_type, _SHAPE: value.shape, _DATA: data}
        return term | {_BOOL: True} if value.dtype.kind == "b" else term

    def load(term: Any) -> Any:
        if not is_map(term) or type(term.get(_DATA)) is not bytes:
            raise mismatch("an array (a map with type, shape and data)", term)
        nx_type, shape, data = term.get(_TYPE), term.get(_SHAPE), term[_DATA]
        dtype = next((np.dtype(name) for key, name in _DTYPES.items() if key == nx_type), None)
        if dtype is None:
            raise mismatch("a type that NumPy has, such as {:f, 32}", nx_type)._prepend_name("type")
        _check_shape(shape)
        if len(data) != (size := math.prod(shape) * dtype.itemsize):
            raise ConversionError(f"expected {size} bytes, got {len(data)}")._prepend_name("data")

        array = np.frombuffer(data, dtype).reshape(shape)  # A read-only view, to avoid a copy.
        if nx_type == _BYTE and (term.get(_BOOL) is True or scalar_classes == [np.bool_]):
            if array.max(initial=0) > 1:
                raise ConversionError("expected Booleans, got bytes above 1")._prepend_name("data")
            array = array.view(np.bool_)
        check_dtype(array.dtype)
        return array

    return Conversion("ndarray", dump, load, {np.ndarray}, {(dict,)})


def _to_bytes(array: Any) -> bytes:
    """Return an array's data as `bytes`, without a copy if it is a read-only view of `bytes`.

    Received arrays are such views, so forwarding one is cheap.
    """
    owner = array
    # Every view must be read-only, because an unpickled array can write to its `bytes`.
    while type(owner) is type(array) and not owner.flags.writeable:
        owner = owner.base
    if type(owner) is bytes and len(owner) == array.nbytes and array.flags.c_contiguous:
        return owner
    return bytes(array.tobytes())


def _scalar_classes(annotation: Any) -> list[type]:
    """Return the element types that an array annotation allows, or ``[]`` if it allows any.

    For example, the result for ``NDArray[float32]`` is ``[float32]``.
    """
    dtypes = get_args(annotation)[1:]
    scalars = get_args(dtypes[0]) if dtypes else ()
    classes = [class_of(member) for scalar in scalars for member in union_members(scalar)]
    return [] if Any in classes else classes


def _check_shape(shape: Any) -> None:
    if not (
        type(shape) is tuple
        and len(shape) <= MAX_DIMENSIONS
        and all(type(size) is int and 0 <= size <= sys.maxsize for size in shape)
    ):
        raise mismatch(f"a tuple of at most {MAX_DIMENSIONS} sizes", shape)._prepend_name("shape")
    if 0 in shape and math.prod(filter(None, shape)) > MAX_EMPTY_ROWS:
        problem = f"expected at most {MAX_EMPTY_ROWS} rows in an empty array"
        raise ConversionError(problem)._prepend_name("shape")
