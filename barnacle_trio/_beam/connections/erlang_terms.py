"""Parses Erlang terms from text: atoms, integers, strings, binaries of text, lists and tuples.

Sources: "Erlang Reference Manual", Data Types, and ``file:consult/1``.
"""

import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from barnacle_trio._base.erlang_escapes import unescape
from barnacle_trio.etf import Atom

MAX_TERM_DEPTH = 30

_LINE_BREAK = re.compile(r"\r\n|\r|\n")
_TOKEN = re.compile(
    r"""
      (?P<blank> (?: \s | %[^\r\n]* )+ )
    | (?P<binary> << \s* "(?P<bytes> (?: [^"\\] | \\. )*+ )" (?: \s* /utf8 )? \s* >> )
    | (?P<string> "(?: [^"\\] | \\. )*+" )
    | (?P<quoted> '(?: [^'\\] | \\. )*+' )
    | (?P<atom> [a-z][0-9A-Za-z_@]* )
    | (?P<integer> -?[0-9]++ (?![0-9A-Za-z_#.]*[0-9A-Za-z_#]) )
    | (?P<stop> \. (?= \s | % | \Z ) )
    | (?P<punctuation> [\[\]{},] )
    """,
    re.VERBOSE | re.DOTALL,
)


class _Token(NamedTuple):
    """A token. ``kind`` is the name of a group in `_TOKEN`, or empty at the end of the input."""

    kind: str
    text: str
    line: int

    def error(self, reason: str) -> ValueError:
        return ValueError(f"line {self.line}: {reason}")


def parse_terms(text: str) -> list[Any]:
    """Parse a sequence of Erlang terms. Errors give the line number, but never quote the input."""
    tokens = _tokenize(text)
    terms: list[Any] = []
    while (token := next(tokens)).kind:
        terms.append(_parse_term(token, tokens, 0))
        token = next(tokens)
        if token.kind != "stop":
            raise token.error("a full stop is missing")
    return terms


def _tokenize(text: str) -> Iterator[_Token]:
    offset = 0
    line = 1
    while offset < len(text):
        match = _TOKEN.match(text, offset)
        if match is None:
            raise ValueError(f"line {line}: invalid or unsupported syntax")

        offset = match.end()
        line += len(_LINE_BREAK.findall(match[0]))
        if match["blank"] is None:
            yield _Token(match.lastgroup or "", match[0], line)
    yield _Token("", "", line)


def _parse_term(token: _Token, tokens: Iterator[_Token], depth: int) -> Any:
    if depth > MAX_TERM_DEPTH:
        raise token.error("terms are nested too deeply")

    text = token.text
    match token.kind:
        case "integer":
            return int(text)
        case "atom":
            return Atom(text)
        case "quoted":
            return Atom(unescape(text[1:-1]))
        case "string":
            return unescape(text[1:-1])
        case "binary":
            return unescape(text[text.index('"') + 1 : text.rindex('"')]).encode()

    if text == "[":
        return [*_parse_items("]", tokens, depth + 1)]
    if text == "{":
        return tuple(_parse_items("}", tokens, depth + 1))
    raise token.error("a term is missing")


def _parse_items(closing: str, tokens: Iterator[_Token], depth: int) -> Iterator[Any]:
    """Yield the comma-separated terms up to the ``closing`` bracket."""
    token = next(tokens)
    while token.text != closing:
        yield _parse_term(token, tokens, depth)

        token = next(tokens)
        if token.text == ",":
            token = next(tokens)
            if token.text == closing:
                raise token.error("a term is missing")
        elif token.text != closing:
            raise token.error(f"{closing} is missing")
