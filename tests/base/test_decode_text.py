"""Text files are UTF-8, with any line ends."""

import pytest

from barnacle_trio._base.validation import decode_text

TEXT = "list: [1]\nname: café\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_byte_order_mark_and_line_ends(encoding, newline):
    assert decode_text(TEXT.replace("\n", newline).encode(encoding)) == TEXT


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_wide_encodings_are_refused(encoding):
    with pytest.raises(ValueError, match="save the file as UTF-8"):
        decode_text("only ASCII\n".encode(encoding))


def test_error_names_the_line_and_holds_no_content():
    with pytest.raises(ValueError, match=r"^line 2 is not UTF-8 text: save the file") as caught:
        decode_text(TEXT.encode("latin-1"))
    assert caught.value.__context__ is None


def test_truncated_byte_order_mark_is_not_an_empty_file():
    with pytest.raises(ValueError, match="line 1 is not UTF-8"):
        decode_text(b"\xef\xbb")
