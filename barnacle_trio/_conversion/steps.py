"""What the loops over fields and items know about a conversion, so that they can save calls."""

from collections.abc import Callable
from typing import Any
from uuid import UUID

from barnacle_trio.etf import _speed as compiled
from .base import Conversion, Convert
from .budget import pack_within_budget, spend_elements
from .errors import ConversionError
from .scalars import CONVERSIONS, USUAL_INPUTS

type Step = tuple[type | None, Convert, type | None, bool]
"""How a field or an item is converted in one direction.

It has `Conversion.unchanged`, the function for other values, a class that the compiled loops
convert without calling the function, and whether None stays None, in which case the function must
not get it. It is a plain tuple, because those are the fastest to unpack.
"""


def _let_other_threads_run(_elements: int) -> None:
    """Do nothing. A compiled loop holds the GIL until it calls a Python function."""


# For the compiled loops: whether they dump, their error, a function that they call with the number
# of elements that they have converted, about once for every thousand, and one for packing lists.
DUMPING = (True, ConversionError, spend_elements, pack_within_budget)
LOADING = (False, ConversionError, _let_other_threads_run, None)


def dump_step(conversion: Conversion) -> Step:
    return _step(conversion.unchanged, conversion.dump)


def load_step(conversion: Conversion) -> Step:
    return _step(conversion.unchanged, conversion.load)


def _step(unchanged: type | None, convert: Convert) -> Step:
    keeps_none = hasattr(convert, "unless_none")
    convert = getattr(convert, "unless_none", convert)
    return unchanged, convert, USUAL_INPUTS.get(convert), keeps_none


def add_shortcuts(conversion: Conversion, loop: Callable[..., Any], *args: Any) -> Conversion:
    """Let the compiled loops convert the usual values of a scalar type without its functions.

    They may call those functions twice for one value. A shortcut is an attribute of the function,
    so that it is lost if a constraint wraps the function.
    """
    for convert, direction in ((conversion.dump, DUMPING), (conversion.load, LOADING)):
        convert.shortcut = loop(convert, direction, *args)  # type: ignore[attr-defined]
    return conversion


add_shortcuts(CONVERSIONS[UUID], compiled.UuidLoop, UUID)


def add_direct_path(conversion: Conversion) -> None:
    """Set ``dump_and_pack`` and ``layout``, if the compiled loops have a faster path for lists."""
    dumper, loader = (
        compiled.loop_of(getattr(convert, "unless_none", convert))
        for convert in (conversion.dump, conversion.load)
    )

    def dump_and_pack(value: Any) -> Any:
        return conversion.dump(value) if value is None else dumper.convert_and_pack(value)

    if dumper and dumper.layout:
        conversion.dump_and_pack = dump_and_pack
    conversion.layout = loader and loader.layout


def mark_optional(convert: Convert, *, unless_none: Convert) -> None:
    """Declare that ``convert`` returns None for None, and otherwise equals ``unless_none``.

    The mark is on the function, so that it is lost if a constraint wraps the function.
    """
    convert.unless_none = unless_none  # type: ignore[attr-defined]
