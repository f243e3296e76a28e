"""The wire format and the name registry, without sockets."""

import struct

import pytest

from barnacle_trio._base.errors import RemoteProtocolError
from barnacle_trio.epmd import _wire as wire


def entry(name="a", port=1234):
    return wire.PortEntry(name=name, port=port)


def test_registration_matches_beam():
    expected = bytes.fromhex("7880cd4d00000600050003653235" + "0000")
    request = wire.encode_request(wire.ALIVE2_REQ, wire.pack_entry(entry("e25", 0x80CD)))
    assert request == struct.pack(">H", len(expected)) + expected


@pytest.mark.parametrize("size", [0, wire.MAX_REQUEST_BYTES + 1, 0xFFFF])
def test_bad_request_length(size):
    with pytest.raises(RemoteProtocolError, match="bytes"):
        wire.extract_request(struct.pack(">H", size))


@pytest.mark.parametrize("creation", [4, 5, 6, 7, 0x12345678, 2**32 - 1])
def test_legacy_creation_is_1_to_3(creation):
    data = wire.encode_alive_response(creation, highest=5)
    assert data in (b"y\0\0\1", b"y\0\0\2", b"y\0\0\3")


def test_bad_lines_are_skipped():
    lines = [
        b"name good at port 1", b"name a@b at port 2", b"name with blank at port 2",
        b"name \xff at port 2", b"name nul\0 at port 2", b"name \xc3\xa9 at port 2",
        b"name zero at port 0", b"name high at port 65536", b"name long at port 123456",
        b"name  at port 2", b"", b"name good at port 3", b"name " + b"n" * 256 + b" at port 2",
        b"fine name at port 2", b"name last at port 65535",
        b"name cut at port 12",  # may be a truncated 1234
    ]  # fmt: skip
    answer = wire.parse_names_response(bytes(4) + b"\n".join(lines))
    assert answer.names == {"good": 1, "last": 65535}
    assert answer.skipped == len(lines) - 2


def test_excess_names_are_skipped():
    entries = [entry(f"n{number}") for number in range(wire.MAX_NAMES + 7)]
    answer = wire.parse_names_response(wire.encode_names_response(4369, entries))
    assert (len(answer.names), answer.skipped) == (wire.MAX_NAMES, 7)
    assert answer.is_reliable_for("n0")
    assert not answer.is_reliable_for(f"n{wire.MAX_NAMES}")


def test_list_reliability():
    # OTP's epmd accepts a name that contains a newline: "x at port 1\nname victim".
    lines = b"name a b at port 2\nname x at port 1\nname victim at port 6\nname victim at port 5\n"
    for rest, is_complete in ((b"", True), (b"name n at po", False)):
        answer = wire.parse_names_response(bytes(4) + lines + rest)
        reliable = {name: answer.is_reliable_for(name) for name in ("x", "victim", "nobody")}
        assert reliable == {"x": True, "victim": False, "nobody": is_complete}


def test_inherited_names_may_exceed_limit():
    registry = wire.NameRegistry(max_names=1)
    registry.update(a=7, b=7)
    assert len(registry) == 2
    assert not registry.register(entry("c"), 7)


def test_first_creation_is_random():
    starts = {wire.NameRegistry(9).next_creation for _ in range(20)}
    assert len(starts) == 20
    assert all(4 <= start < 2**32 for start in starts)
