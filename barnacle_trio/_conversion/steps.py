"""What the loops over fields and items know about a conversion, so that they can save calls."""

from .base import Conversion, Convert
from .budget import spend_elements
from .errors import ConversionError
from .scalars import USUAL_INPUTS

type Step = tuple[type | None, Convert, type | None, bool]
"""How a field or an item is converted in one direction.

It has `Conversion.unchanged`, the function for other values, a class that the compiled loops
convert without calling the function, and whether None stays None, in which case the function must
not get it. It is a plain tuple, because those are the fastest to unpack.
"""


def _let_other_threads_run(_elements: int) -> None:
    """Do nothing. A compiled loop holds the GIL until it calls a Python function."""


# For the compiled loops: whether they dump, their error, and a function that they call with the
# number of elements that they have converted, about once for every thousand.
DUMPING = (True, ConversionError, spend_elements)
LOADING = (False, ConversionError, _let_other_threads_run)


def dump_step(conversion: Conversion) -> Step:
    return _step(conversion.unchanged, conversion.dump)


def load_step(conversion: Conversion) -> Step:
    return _step(conversion.unchanged, conversion.load)


def _step(unchanged: type | None, convert: Convert) -> Step:
    keeps_none = hasattr(convert, "unless_none")
    convert = getattr(convert, "unless_none", convert)
    return unchanged, convert, USUAL_INPUTS.get(convert), keeps_none


def mark_optional(convert: Convert, *, unless_none: Convert) -> None:
    """Declare that ``convert`` returns None for None, and otherwise equals ``unless_none``.

    The mark is on the function, so that it is lost if a constraint wraps the function.
    """
    convert.unless_none = unless_none  # type: ignore[attr-defined]
