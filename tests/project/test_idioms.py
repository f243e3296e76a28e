"""Rules for annotations and aliases that neither ruff nor mypy checks."""

import ast
import importlib
from typing import TypeAliasType

from tests.project.test_structure import MODULES

SOURCES = {name: path.read_text(encoding="utf-8") for name, path in MODULES.items()}


def test_future_import_is_only_beside_imports_for_type_checkers():
    # There, it keeps `inspect.signature` from raising `NameError`. Elsewhere, it does nothing.
    with_future = {name for name, text in SOURCES.items() if "\nfrom __future__ import" in text}
    assert with_future == {name for name, text in SOURCES.items() if "\nif TYPE_CHECKING:" in text}


def test_get_args_gets_no_alias_of_a_type_statement():
    # It would return an empty tuple. An alias that is read at run time needs a plain assignment.
    arguments = [
        (name, ast.unparse(node.args[0]))
        for name, text in SOURCES.items()
        if "get_args(" in text
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("get_args")
    ]
    assert arguments
    for name, argument in arguments:
        value = getattr(importlib.import_module(f"barnacle_trio.{name}"), argument, None)
        assert not isinstance(value, TypeAliasType), f"{argument} in {name}"
