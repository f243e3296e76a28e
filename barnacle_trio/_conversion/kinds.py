"""Summarizes a conversion as kinds of term, so that callers and workers can compare types."""

from types import NoneType
from typing import Any

from barnacle_trio.etf import Atom, BitString, Export, Fun, Pid, Port, Reference
from .base import STRUCT, Conversion

# The first element of a shape, and its kind. Nodes exchange these names, so they must not change.
_KINDS: dict[Any, str] = {
    int: "integer",
    float: "float",
    bytes: "binary",
    Atom: "atom",
    bool: "atom",
    NoneType: "atom",
    list: "list",
    tuple: "tuple",
    dict: "map",
    STRUCT: "map",
    Pid: "pid",
    Port: "port",
    Reference: "reference",
    Export: "function",
    Fun: "function",
    BitString: "bitstring",
}


def kinds_of(conversion: Conversion) -> tuple[frozenset[str], frozenset[str]] | tuple[None, None]:
    """Return the kinds of term that a conversion can produce, and the kinds that it can accept.

    A kind is the name of a term's outermost type, such as ``"map"``. None means every kind.
    """
    if not conversion.shapes and not conversion.delegates:  # `Any`
        return None, None

    sent = frozenset(_KINDS[shape[0]] for shape in conversion.shapes)
    accepted = sent.union(_KINDS[cls] for cls in conversion.also_loads)
    for delegate_sent, delegate_accepted in map(kinds_of, conversion.delegates):
        if delegate_sent is None or delegate_accepted is None:
            return None, None
        sent |= delegate_sent
        accepted |= delegate_accepted
    return sent, accepted
