"""Runs source code as a module, for tests that depend on how annotations are written."""

import itertools
import sys
from contextlib import contextmanager
from textwrap import dedent
from types import ModuleType

import pytest

HEADER = """\
import typing
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date
from typing import *
from uuid import UUID

import attrs
from pydantic import AfterValidator, BaseModel, Field, RootModel

from barnacle_trio import remote
"""

_numbers = itertools.count()


@contextmanager
def open_module(source, *, quoted=False):
    """Yield a new module with the common imports. With ``quoted``, its annotations are strings."""
    module = ModuleType(f"annotated_{next(_numbers)}")
    future = "from __future__ import annotations\n" if quoted else ""
    sys.modules[module.__name__] = module
    try:
        exec(future + HEADER + dedent(source), vars(module))  # noqa: S102
        yield module
    finally:
        del sys.modules[module.__name__]


both_spellings = pytest.mark.parametrize("quoted", [False, True], ids=["deferred", "quoted"])
