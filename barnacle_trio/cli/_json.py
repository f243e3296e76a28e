"""Reads the arguments of ``barnacle call`` from JSON, and formats its results as JSON."""

import ast
import json
import math
import re
import shlex
import warnings
from base64 import b64encode
from contextlib import suppress
from datetime import date, time
from typing import Any

from barnacle_trio import Atom, ConfigurationError, ConversionError, from_term
from barnacle_trio._base.errors import printable
from barnacle_trio._base.formatting import cut_middle, shorten
from barnacle_trio._conversion.base import is_map
from barnacle_trio._conversion.command_line import parse_json

_BYTES = Atom("$bytes")
_STRUCT = Atom("__struct__")
_ARRAY_KEYS = tuple(map(Atom, ("type", "shape", "data")))


def parse_value(text: str) -> Any:
    """Return the value of a JSON text, or the text itself if it is not JSON."""
    try:
        value = parse_json(text)
    except ValueError:
        return text
    except RecursionError:
        raise ConfigurationError(f"the argument {shorten(text)} is nested too deeply") from None
    return text if value in (math.inf, -math.inf) else value  # 12e45678 is rather a commit's hash.


def hint_for(text: str) -> str | None:
    """Return a hint if an argument is a string, but looks like Python or like faulty JSON."""
    has_brackets = text[:1] + text[-1:] in ("[]", "{}", "()")
    if parse_value(text) != text or not (has_brackets or text in ("True", "False", "None")):
        return None

    def quote(argument: str) -> str:
        return cut_middle(printable(shlex.quote(argument)))

    hint = f"{cut_middle(printable(text))} is not JSON, so it is sent as a string."
    if (meant := _repair(text)) is not None:
        hint += f" In JSON, write {quote(meant)}."
    example = "text" if "'" in text else text  # Shells make a single quote hard to read.
    return f"{hint} Write a string as {quote(json.dumps(example, ensure_ascii=False))}"


def _repair(text: str) -> str | None:
    """Return the JSON for a Python literal, or for JSON with trailing commas."""
    with suppress(Exception), warnings.catch_warnings(action="ignore"):  # For a `SyntaxWarning`.
        return json.dumps(ast.literal_eval(text), ensure_ascii=False, default=list)
    with suppress(ValueError):
        return json.dumps(parse_json(re.sub(r",\s*(?=[]}])", "", text)), ensure_ascii=False)
    return None


def format_term(term: Any) -> str:
    """Format a term as one line of JSON, with strings for the values that JSON cannot express."""
    text = json.dumps(_simplify(term), ensure_ascii=False)
    # JSON leaves some control characters unescaped, and a terminal would obey them.
    return "".join(char if char.isprintable() else json.dumps(char)[1:-1] for char in text)


def _simplify(value: Any) -> Any:
    match value:
        case None | bool() | int() | str():
            return value
        case float():
            return value if math.isfinite(value) else str(value)
        case Atom(name):
            return name
        case bytes():
            return _binary_as_text(value)
        case (tag, bytes(data)) if tag is _BYTES:
            return _binary_as_text(data)
        case list() | tuple():
            return [_simplify(item) for item in value]
        case set():
            return sorted(map(_simplify, value), key=str)
        case date() | time():
            return value.isoformat()
        case _ if is_map(value):
            return _simplify_map(value)
    return str(value)


def _binary_as_text(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return f"base64:{b64encode(data).decode()}"


def _simplify_map(term: Any) -> Any:
    with suppress(ConversionError, ImportError):
        if all(key in term for key in _ARRAY_KEYS):
            import numpy as np

            return _simplify(from_term(term, np.ndarray).tolist())
        if _STRUCT in term and not isinstance(value := from_term(term), dict):
            return _simplify(value)  # a date, a decimal or a set

    return {_key_as_text(key): _simplify(item) for key, item in term.items()}


def _key_as_text(key: Any) -> str:
    simple = _simplify(key)
    return simple if isinstance(simple, str) else json.dumps(simple)
