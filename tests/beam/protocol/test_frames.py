"""Splitting a stream into frames, with bounded memory use."""

import tracemalloc
from itertools import cycle

import pytest

from barnacle_trio._base.errors import RemoteProtocolError
from barnacle_trio._beam.protocol.frames import MAX_FRAME_BYTES, TICK, FrameDecoder, frame


def test_mixed_read_sizes():
    body = bytes(range(251)) * 4000
    stream = frame(body) + frame(b"next")
    for sizes in ([1, 4095, 4096, 4097, 70_000, 3], [100], [5000], [4096, 1], [2_000_000]):
        decoder = FrameDecoder()
        bodies = []
        offset = 0
        for size in cycle(sizes):
            bodies += decoder.feed(stream[offset : offset + size])
            offset += size
            if offset >= len(stream):
                break
        assert bodies == [body, b"next"]
        assert decoder.partial == 0


def test_tick_is_an_empty_frame():
    assert frame() == frame(b"") == TICK == b"\0\0\0\0"
    assert FrameDecoder().feed(TICK * 3) == [b"", b"", b""]


def test_frame_joins_its_parts():
    assert frame(b"ab", b"", b"c") == b"\0\0\0\3abc"


def test_partial_counts_missing_bytes():
    decoder = FrameDecoder()
    seen = []
    for byte in frame(b"abc"):
        decoder.feed(bytes([byte]))
        seen.append(decoder.partial)
    assert seen == [3, 2, 1, 3, 2, 1, 0]
    decoder.feed(frame(b"x") + frame(b"abc")[:5])
    assert decoder.partial == 2


@pytest.mark.parametrize("cut", range(13))
def test_oversized_frame_is_refused_early(cut):
    stream = frame(b"1234") + (11).to_bytes(4) + b"x"
    decoder = FrameDecoder(max_frame=10)
    with pytest.raises(RemoteProtocolError) as caught:
        decoder.feed(stream[:cut]) + decoder.feed(stream[cut:])
    assert str(caught.value) == "a frame of 11 bytes was announced, but the limit is 10"
    with pytest.raises(RuntimeError):
        decoder.feed(TICK)


def test_frame_size_limit():
    assert FrameDecoder(max_frame=10).feed(frame(bytes(10))) == [bytes(10)]
    assert FrameDecoder().feed(MAX_FRAME_BYTES.to_bytes(4)) == []
    for size in (MAX_FRAME_BYTES + 1, 2**32 - 1):
        with pytest.raises(RemoteProtocolError, match=f"{size} bytes"):
            FrameDecoder().feed(size.to_bytes(4))


@pytest.fixture
def memory():
    """Yield a function that returns the bytes allocated since the test began and still in use."""
    tracemalloc.start()
    yield lambda: tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()


def test_length_field_allocates_nothing(memory):
    decoders = [FrameDecoder() for _ in range(10)]
    for decoder in decoders:
        decoder.feed(MAX_FRAME_BYTES.to_bytes(4) + b"some")
    assert memory() < 100_000


def test_tiny_reads_have_little_overhead(memory):
    size = 90_000
    decoder = FrameDecoder()
    decoder.feed(size.to_bytes(4))
    for _ in range(size // 3 - 1):
        decoder.feed(b"abc")
    assert memory() < 3 * size
    assert decoder.partial == 3
    assert decoder.feed(b"abc") == [b"abc" * (size // 3)]


def test_large_frame_is_released(memory):
    decoder = FrameDecoder()
    data = frame(bytes(5_000_000)) + TICK
    bodies = [
        body
        for offset in range(0, len(data), 2**16)
        for body in decoder.feed(data[offset:][: 2**16])
    ]
    assert [len(body) for body in bodies] == [5_000_000, 0]
    del bodies, data
    assert memory() < 200_000
