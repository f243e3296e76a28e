"""Decodes the escape sequences in Erlang strings and quoted atoms."""

import re
import sys

_ESCAPE = r"\\(?:x\{([0-9A-Fa-f]{1,6})\}|x([0-9A-Fa-f]{2})|([0-7]{1,3})|\^(.)|(.))"
_LETTER_ESCAPES = {
    "b": "\b",
    "d": "\x7f",
    "e": "\x1b",
    "f": "\f",
    "n": "\n",
    "r": "\r",
    "s": " ",
    "t": "\t",
    "v": "\v",
}
_CONTROL_MASK = 0x1F  # Turns the A of \^A into Ctrl-A.


def unescape(text: str) -> str:
    """Decode the text between the quotes of an Erlang atom or string."""
    return re.sub(_ESCAPE, _decode_escape, text, flags=re.DOTALL)


def _decode_escape(escape: re.Match[str]) -> str:
    braced_hex, short_hex, octal, control, letter = escape.groups()
    if letter is not None:
        return _LETTER_ESCAPES.get(letter, letter)
    if control is not None:
        return chr(ord(control) & _CONTROL_MASK)

    code_point = int(octal, 8) if octal is not None else int(braced_hex or short_hex, 16)
    return chr(code_point) if code_point <= sys.maxunicode else "\N{REPLACEMENT CHARACTER}"
