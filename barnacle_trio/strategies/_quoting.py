"""Splits a strategy string into words, and keeps any secrets out of error messages.

Quotes group text as in a shell, but only around a whole word or a whole value. Other quotes, and
all backslashes, are ordinary characters, because paths and passwords contain them. That is why
`shlex` is not used.
"""

import re

from barnacle_trio._base.formatting import shorten

_QUOTED = r"""(?:"[^"]*"|'[^']*')"""
_QUOTED_VALUE = re.compile(rf"(?<![^\s:,=@]){_QUOTED}(?![^\s,@])")

# A DSN has its own quoting rules, so only quotes around all of it are removed.
_WORD = re.compile(
    rf"""
      (?P<prefix>postgres:[^\s@]+@) (?P<dsn>{_QUOTED}) (?!\S)
    | postgres: (?P<argument>"[^"@]*@[^"]*"|'[^'@]*@[^']*') (?!\S)
    | (?P<verbatim>postgres:\S*)
    | (?:{_QUOTED_VALUE.pattern}|\S)+
    """,
    re.VERBOSE | re.IGNORECASE,
)

_SIMPLE_WORD = re.compile(r"[\w.-]+(@[\w.-]+)?")
_SECRET_MARKER = re.compile(r"(pass|pwd|secret|token|key)\w*\s*=|://|:[^,]*@", re.IGNORECASE)


def split_words(text: str) -> list[str]:
    """Split a string at whitespace outside quotes, and remove those quotes."""
    return [_unquote(match) for match in _WORD.finditer(text)]


def _unquote(match: re.Match[str]) -> str:
    if match["dsn"]:
        return match["prefix"] + match["dsn"][1:-1]
    if match["argument"]:
        return "postgres:" + match["argument"][1:-1]
    if match["verbatim"]:
        return match[0]
    return _QUOTED_VALUE.sub(lambda quoted: quoted[0][1:-1], match[0])


def may_contain_secret(argument: str) -> bool:
    """Return whether the argument in ``strategy:argument`` looks like a DSN or a credential."""
    return _SECRET_MARKER.search(argument) is not None


def redact(word: str) -> str:
    """Quote an unrecognized word of a strategy spec for an error, hiding any possible secret."""
    name, colon, _ = word.partition(":")
    if not _SIMPLE_WORD.fullmatch(name):
        return "'...'"
    return shorten(f"{name}:..." if colon else name)
