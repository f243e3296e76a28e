"""Helpers for the ``BARNACLE_*`` environment variables.

Env files and Kubernetes manifests can leave text in a value that a shell would have processed:
quotes, line endings and references to other variables.
"""

import os
import re

QUOTES = ("'", '"')

# $(NAME) as in Kubernetes, and ${NAME} or $NAME as in a shell. Names may contain a "$", so the last
# form counts only at the start of a value or of one of its parts.
_REFERENCE = re.compile(r"\$\(\w+\)|\$\{\w+[^}]*\}|(?<!\w)\$[A-Z_]{2}")


def read_variable(variable: str) -> str | None:
    """Return a variable's value without surrounding whitespace, or None if it is unset or empty."""
    return os.environ.get(variable, "").strip() or None


def is_quoted(text: str) -> bool:
    """Return whether a single pair of quotes encloses the whole string."""
    return text.startswith(QUOTES) and text.find(text[0], 1) == len(text) - 1


def unexpanded_reference_message(variable: str, value: str) -> str | None:
    """Return an error message if a value has an unexpanded reference such as ``$(POD_NAME)``.

    Return None otherwise. The message never includes the value.
    """
    if not _REFERENCE.search(value):
        return None
    return (
        f"{variable} contains a reference such as $(NAME) that was not expanded "
        f"(in Kubernetes, define NAME before {variable} in the same env list)"
    )
