"""Formatting untrusted values for messages."""

from types import SimpleNamespace

import pytest

from barnacle_trio._base.formatting import one_line, safe_repr, shorten


def test_shorten_escapes_and_truncates():
    assert shorten("a\nb\u202e") == "'a\\nb\\u202e'"
    for text in ("x", "\0", "\ufffd", "\U0001f600", "'\"\\"):
        assert len(shorten(text * 10_000)) <= 85 + 80 * ("'" in text), "escaped"
    assert shorten("\0" * 20) == ascii("\0" * 20)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (0, "0"),
        ("x", "'x'"),
        (["a"], "['a']"),
        ("a\nb\u202e", "'a\\nb\\u202e'"),
        (SimpleNamespace(**{"odd\n\u202e": 1}), "namespace(odd\\n\\u202e=1)"),
        ("x" * 10_000, "'" + "x" * 79 + "..."),
    ],
)
def test_safe_repr(value, expected):
    assert safe_repr(value) == expected


def test_one_line():
    assert one_line("a  b") == "a  b"
    assert one_line("a\r\n  b\x1b") == r"a b\x1b"
    assert one_line("\x00" * 10, 20) == r"\x00" * 5 + "..."
    assert (one_line(""), one_line(KeyError())) == ("", "KeyError")
