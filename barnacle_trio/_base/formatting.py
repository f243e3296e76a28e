"""Formats untrusted values for error messages and logs."""

import re
from collections.abc import Collection
from dataclasses import fields
from itertools import accumulate, islice
from typing import Any

_GAP = " [...] "

_URL_CREDENTIALS = re.compile(
    r"""
    ://(?:
        [^\s/?]*                                 # a token, or a user and a password
      | [^\s/?:\[]*:(?!\d+[/?])[^\s@]{1,1000}    # a password with an unescaped / or ?, not a port
    )@
    """,
    re.VERBOSE,
)
# Some errors show only the path and the query. A closing quote is not part of the URL.
_URL_QUERY = re.compile(r"""\?[^\s?=]+=\S*[^\s'"]""")


def as_text(value: object) -> str:
    """Like `str`, but bytes cause no `BytesWarning` under ``python -b``."""
    return repr(value) if isinstance(value, bytes | bytearray) else str(value)


def shorten(value: object, limit: int = 80) -> str:
    """Quote, escape and truncate a string from a peer or a user, so that it fits in a log line."""
    text = value if isinstance(value, str) else as_text(value)
    prefix = text[:limit]

    if not prefix.isascii() or not prefix.isprintable():
        # Escaping can turn one character into ten, so apply the limit to the escaped length.
        escaped_lengths = accumulate(len(_escape(char)) for char in prefix)
        prefix = prefix[: sum(length <= limit for length in escaped_lengths)]

    return ascii(prefix) if prefix == text else f"{prefix!a}..."


def one_line(value: object, limit: int = 200) -> str:
    """Format an untrusted value as one truncated line, without quotes or control characters."""
    text = value if isinstance(value, str) else str(value) or type(value).__name__
    line = text[:limit]
    if not line.isprintable():
        words = " ".join(line.split())
        line = "".join(char if char.isprintable() else _escape(char) for char in words)
    return line if max(len(text), len(line)) <= limit else f"{line[:limit]}..."


def first_line(text: str) -> str:
    """Return the first line of an error message, escaped and shortened for logs."""
    return one_line(text.strip().partition("\n")[0], 300)


def cut_middle(text: str, limit: int = 200) -> str:
    """Cut the middle out of a long message, because its end often says what to do."""
    if len(text) <= limit:
        return text

    tail = limit // 4
    return text[: limit - tail - len(_GAP)] + _GAP + text[-tail:]


def join_first(messages: Collection[object], limit: int = 3) -> str:
    """Join the first ``limit`` messages or exceptions, and count the others."""
    joined = "; ".join(map(str, islice(messages, limit)))
    return joined if len(messages) <= limit else f"{joined}; and {len(messages) - limit} more"


def cut_at_password(text: str) -> str:
    """Cut a misplaced URL, DSN or strategy spec at its password, so that an error can quote it."""
    # The digits in `http://host:8080` are a port, since no `@` follows.
    start = r"://[^\s/:\[]*:(?!\d{1,5}\b[^@]*\Z)|(?:password|secret|cookie|token)\s*="
    return re.sub(rf"(?is)({start}).*?('?)\Z", r"\1...\2", text[:1000])


def hide_url_secrets(text: str) -> str:
    """Remove the credentials and the query of each URL. HTTP clients quote both in their errors."""
    return _URL_QUERY.sub("?...", _URL_CREDENTIALS.sub("://...@", text))


def repr_without_url_secrets(self: Any) -> str:
    """The ``__repr__`` of a dataclass that holds exceptions, which may quote a URL's password."""
    shown = (
        f"{field.name}={hide_url_secrets(repr(getattr(self, field.name)))}"
        for field in fields(self)
    )
    return f"{type(self).__qualname__}({', '.join(shown)})"


def safe_repr(value: object, limit: int = 80) -> str:
    """Return the ``repr`` of a value, escaped and truncated. This never raises."""
    try:
        text = repr(value)
    except BaseException:  # noqa: ASYNC103 - a user's `__repr__` can raise anything
        text = object.__repr__(value)

    prefix = "".join(char if " " <= char <= "~" else _escape(char) for char in text[:limit])
    return prefix if len(text) <= limit else f"{prefix}..."


def _escape(char: str) -> str:
    return ascii(char)[1:-1]
