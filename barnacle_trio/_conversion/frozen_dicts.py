"""The built-in `frozendict`, which Python has from version 3.15 on."""

import builtins
from typing import Any

# The class, or nothing if this Python lacks it. A tuple suits `isinstance`, `in` and `*`.
FROZEN_DICT: tuple[Any, ...] = (builtins.frozendict,) if hasattr(builtins, "frozendict") else ()
