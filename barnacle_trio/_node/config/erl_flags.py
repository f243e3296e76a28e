"""Splits the environment variables and argument files of ``erl`` into flags."""

import logging
import os
import re
import stat
from collections.abc import Iterable, Iterator, Mapping
from itertools import takewhile
from pathlib import Path

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.validation import decode_text, wrap_file_errors

logger = logging.getLogger("barnacle_trio.node")


_VARIABLES = ("ERL_AFLAGS", "ERL_FLAGS", "ERL_ZFLAGS")  # In the order of erl's command line.
_WHITESPACE = frozenset(" \t\n\v\f\r")  # As defined by C's isspace().
_QUOTED_COOKIE = re.compile(r"(?<=\s-setcookie)\s.*", re.DOTALL)
_MAX_FILE_BYTES = 1 << 20
_MAX_FILE_DEPTH = 16  # The limit on nested argument files.

# A list of (flag without its hyphen, arguments), in the original order.
type Flags = list[tuple[str, list[str]]]

# The content of each anonymous pipe, by device and inode. A path such as /dev/fd/7 would not do as
# the key, because it can later name another pipe.
_pipe_contents: dict[tuple[int, int], bytes] = {}


def split_words(text: str, *, comments: bool = False) -> list[str]:
    """Split the text of an environment variable or an argument file into words, as ``erl`` does.

    If ``comments`` is true, as it is for a file, ``#`` starts a comment, and a ``#`` inside a
    word is logged.

    Quotes group text, and an unclosed quote extends to the end. Inside quotes, a backslash is an
    ordinary character. Elsewhere, it escapes the next character.
    """
    words: list[str] = []
    word: list[str] | None = None
    quote = ""
    chars = iter(text)
    for char in chars:
        if quote:
            if char == quote:
                quote = ""
            elif word is not None:
                word.append(char)
            continue

        if comments and char == "#":
            if word is not None:
                logger.warning(
                    "an argument contains #, which starts a comment (as in erl): put the argument "
                    "in quotes to keep the #"
                )
            while char != "\n":
                char = next(chars, "\n")
        if char in _WHITESPACE:
            if word is not None:
                words.append("".join(word))
            word = None
            continue

        if word is None:
            word = []
        if char in "'\"":
            quote = char
        elif char == "\\":
            word.append(next(chars, ""))
        else:
            word.append(char)

    if word is not None:
        words.append("".join(word))
    return words


def erl_flags(environ: Mapping[str, str]) -> Flags:
    """Return the flags in ``ERL_AFLAGS``, ``ERL_FLAGS`` and ``ERL_ZFLAGS``, in that order.

    Each ``-args_file`` is replaced by the flags in that file.
    """
    flags: Flags = []
    for variable in _VARIABLES:
        arguments: list[str] | None = None
        words = split_words(environ.get(variable, ""))
        for word in _expand_args_files(words):
            if word == "-extra":
                break  # The rest of this variable is for the program.
            if word == "--" or word.startswith("+"):
                arguments = None  # Skip the words after `--`, and emulator flags such as `+S 4`.
            elif word.startswith("-") and len(word) > 1:
                arguments = []
                flags.append((word[1:], arguments))
            elif arguments is not None:
                flag, _ = flags[-1]
                arguments.append(word if flag == "setcookie" else _hide_cookie(word))
    return flags


def _hide_cookie(argument: str) -> str:
    """Remove the cookie from an argument that has swallowed ``-setcookie`` and what follows it.

    An unclosed quote has that effect. The argument is then invalid, and its error quotes it.
    """
    return _QUOTED_COOKIE.sub(" ...", argument)


def _expand_args_files(words: Iterable[str], depth: int = 0) -> Iterator[str]:
    """Yield the words, replacing each ``-args_file`` with the words of that file."""
    remaining = iter(words)
    for word in remaining:
        if word != "-args_file":
            yield word
            continue

        path = next(remaining, None)
        if path is None or depth == _MAX_FILE_DEPTH:
            raise ConfigurationError("-args_file must name a file that does not include itself")
        text = _read_args_file(_hide_cookie(path))
        file_words = split_words(text, comments=True)
        # In a file, `-extra` skips only the rest of that file.
        inner = takewhile(lambda file_word: file_word != "-extra", file_words)
        yield from _expand_args_files(inner, depth + 1)


def _read_args_file(path: str) -> str:
    label = f"-args_file {shorten(path)}"
    with wrap_file_errors(label):
        data = _read_file_or_pipe(Path(path))
    if len(data) > _MAX_FILE_BYTES:
        raise ConfigurationError(f"{label}: the file is longer than {_MAX_FILE_BYTES} bytes")

    try:
        return decode_text(data)
    except ValueError as error:
        raise ConfigurationError(f"{label}: {error}") from None


def _read_file_or_pipe(path: Path) -> bytes:
    """Return the content of a file, or of a pipe.

    Clients and commands read the flags more than once, and the first read empties a pipe. So the
    content of an anonymous pipe, such as ``/dev/fd/7``, is kept. That of a named pipe is not,
    because its writer may have other flags for the next node.
    """
    with path.open("rb") as file:
        status = os.fstat(file.fileno())
        data = file.read(_MAX_FILE_BYTES + 1)
    is_anonymous_pipe = stat.S_ISFIFO(status.st_mode) and path.resolve().parent.name == "fd"
    if not is_anonymous_pipe:
        return data

    pipe = (status.st_dev, status.st_ino)
    if data:
        _pipe_contents[pipe] = data
    return _pipe_contents.get(pipe, b"")
