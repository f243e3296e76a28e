"""Fragmentation and reassembly, and the rules for overtaking a large message."""

import tracemalloc
from collections import defaultdict, deque

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from barnacle_trio._base.errors import RemoteProtocolError
from barnacle_trio._beam.protocol import control, fragments
from barnacle_trio._beam.protocol.fragments import FRAGMENT_SIZE, Lanes, Reassembly, is_fragment
from barnacle_trio._beam.protocol.frames import OUR_FLAGS, FrameDecoder
from barnacle_trio.etf import Atom, DecodeError, Fun, Limits, Pid, Reference

HERE = Atom("a@127.0.0.1")
THERE = Atom("b@127.0.0.1")


def pid(number, node=HERE):
    return Pid(node, number, 0, 7)


ONE = pid(1)
TWO = pid(2)
TO = pid(3, THERE)
OTHER = pid(4, THERE)
LIMITS = Limits(max_bytes=1_000_000)


def split_into_fragments(*parts, number=1):
    """Split an encoded message into fragments, and return their frame bodies."""
    transfer = fragments.Transfer(number, list(parts))
    bodies = []
    while transfer.remaining_bytes:
        size = len(transfer)
        frame = b"".join(transfer.next_chunks())
        assert len(frame) == size
        bodies += FrameDecoder().feed(frame)
    return bodies


def frames(payload, number=1):
    """Return the fragments of a message to `TO`."""
    return split_into_fragments(
        bytes(control.encode(control.Send(ONE, TO, payload), OUR_FLAGS)), number=number
    )


def reassemble(bodies, limits=LIMITS):
    reassembly = Reassembly(limits)
    *before, last = (reassembly.feed(body) for body in bodies)
    assert before == [None] * (len(bodies) - 1)
    assert last is not None
    assert (len(reassembly), reassembly._buffered_bytes) == (0, 0)
    return last[0]


SHAPES = [
    bytes,
    lambda size: [Atom("x"), *range(size // 5)],
    lambda size: (Atom("chunk"), bytes(size), b"end"),
    lambda size: ({b"k": [1, bytes(size)]}, bytes(size), []),
    lambda size: ([1.5] * 2000, bytes(size)),
]
SIZES = st.integers(1, 4 * FRAGMENT_SIZE) | st.integers(3 * FRAGMENT_SIZE, 3 * FRAGMENT_SIZE + 3)


@settings(deadline=None, max_examples=60)
@given(st.builds(lambda shape, size: shape(size), st.sampled_from(SHAPES), SIZES))
def test_round_trip(payload):
    message = reassemble(frames(payload))
    assert message == control.Send(ONE, TO, message.payload)
    assert message.payload == payload


def with_payload(payload):
    """Return the fragments of a message to `TO` with this encoded payload."""
    return split_into_fragments(
        control.encode_head(control.Send(ONE, TO, None), OUR_FLAGS) + payload
    )


LONG_BINARY = b"m" + (3 * FRAGMENT_SIZE).to_bytes(4) + bytes(3 * FRAGMENT_SIZE)


@pytest.mark.parametrize(
    "payload",
    [b"h\2R\0" + LONG_BINARY, b"h\2" + LONG_BINARY + b"R\0", b"h\3R\0" + LONG_BINARY + b"R\0"],
)
def test_atom_reference_is_not_the_binary(payload):
    with pytest.raises(DecodeError, match="atom index 0 is out of range: the header has 0"):
        reassemble(with_payload(payload))


def test_binary_inside_fun():
    rest = b"w\1ma\1a\1" + pid(1).wire + LONG_BINARY
    header = b"\0" + bytes(16) + bytes(4) + (1).to_bytes(4)
    wire = b"p" + (4 + len(header) + len(rest)).to_bytes(4) + header + rest
    message = reassemble(with_payload(b"h\2" + wire + LONG_BINARY))
    assert message.payload == (Fun(wire), bytes(3 * FRAGMENT_SIZE))


def test_fragment_wire_format():
    first, *rest = frames(bytes(2 * FRAGMENT_SIZE + 10), number=0x0102)
    head = control.encode_head(control.Send(ONE, TO, None), OUR_FLAGS)[3:]
    assert first[:19] == b"\x83E" + (0x0102).to_bytes(8) + (3).to_bytes(8) + b"\0"
    assert first[19:].startswith(head + b"m" + (2 * FRAGMENT_SIZE + 10).to_bytes(4))
    for number, fragment in zip((2, 1), rest, strict=True):
        assert fragment[:18] == b"\x83F" + (0x0102).to_bytes(8) + number.to_bytes(8)
    assert len(first) == len(rest[0]) == 18 + FRAGMENT_SIZE
    assert all(map(is_fragment, (first, *rest)))
    assert not is_fragment(control.encode(control.Link(ONE, TO), OUR_FLAGS))
    assert not is_fragment(control.encode(control.Link(ONE, TO)))


def test_part_boundaries_do_not_matter():
    body = bytes(control.encode(control.Send(ONE, TO, bytes(range(256)) * 1000), OUR_FLAGS))
    for cuts in (
        (100,),
        (100, FRAGMENT_SIZE + 2),
        (FRAGMENT_SIZE, FRAGMENT_SIZE + 1),
        (150, 200, 250_000),
    ):
        parts = [body[a:b] for a, b in zip((0, *cuts), (*cuts, None), strict=True)]
        assert reassemble(split_into_fragments(*parts)).payload == bytes(range(256)) * 1000


@settings(deadline=None, max_examples=40)
@given(st.randoms(use_true_random=False), st.integers(2, 8))
def test_interleaved_messages(rng, count):
    pending = {
        number: deque(frames([number] * rng.randrange(1, 3 * FRAGMENT_SIZE), number=number))
        for number in range(count)
    }
    reassembly = Reassembly(Limits())
    while pending:
        number = rng.choice(sorted(pending))
        whole = reassembly.feed(pending[number].popleft())
        assert (whole is None) == bool(pending[number])
        if whole is not None:
            del pending[number]
            assert set(whole[0].payload) == {number}


def test_invalid_fragments():
    first, second, third = frames(bytes(2 * FRAGMENT_SIZE + 10))
    ids = first[2:18]
    cached = b"\x83E" + ids + b"\xff" + bytes(128) + b"\x80\1a" * 255 + first[19:]
    for reason, bodies in {
        "ends within its header": [first[:17]],
        "continues an unknown message": [second],
        "is out of order": [first, third],
        "has already started": [first, first],
        "zero fragments": [first[:10] + bytes(8) + first[18:]],
        "to an atom cache": [first[:18] + b"\1" + first[19:]],
        "an atom cache that was not agreed on": [cached],
        "without payload": [
            b"\x83E" + ids + b"\0" + control.encode(control.Link(ONE, TO), OUR_FLAGS)[3:]
        ],
        "refers to an atom": [b"\x83E" + ids],
        "ends inside a binary": [b"\x83E" + ids[:8] + (1).to_bytes(8) + first[18:]],
        "must be a tuple": [b"\x83E" + ids + b"\0a\1"],
    }.items():
        with pytest.raises(RemoteProtocolError, match=reason):
            deque(map(Reassembly(LIMITS).feed, bodies))


def test_unfinished_messages_are_bounded(monkeypatch):
    first = frames(bytes(5 * FRAGMENT_SIZE))[0]

    def begin(number):
        return first[:2] + number.to_bytes(8) + first[10:200]

    reassembly = Reassembly(LIMITS)
    for number in range(fragments.MAX_UNFINISHED):
        assert reassembly.feed(begin(number)) is None
    with pytest.raises(RemoteProtocolError, match="messages are in fragments"):
        reassembly.feed(begin(10_000))

    monkeypatch.setattr(fragments, "MAX_UNFINISHED_BYTES", 0)
    reassembly = Reassembly(Limits(max_bytes=FRAGMENT_SIZE))  # The capacity is four such messages.
    for number in range(100):
        reassembly.feed(first[:2] + number.to_bytes(8) + first[10:60_000])
    assert reassembly._buffered_bytes <= 4 * FRAGMENT_SIZE

    dropped = reassemble(frames(bytes(5 * FRAGMENT_SIZE)), Limits(max_bytes=2 * FRAGMENT_SIZE))
    assert dropped.payload.why.startswith("a message of more than 131072 bytes")


@pytest.mark.parametrize(("size", "buffers"), [(900_000, 1), (5_000_000, 0)])
def test_memory_for_announced_binaries_is_bounded(size, buffers):
    first = frames(bytes(size))[0]
    reassembly = Reassembly(LIMITS)

    tracemalloc.start()
    try:
        for number in range(20):
            reassembly.feed(first[:2] + number.to_bytes(8) + first[10:200])
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak // size == buffers


NAME = Atom("sink")
NAME2 = Atom("echo")
ALIAS = Reference(THERE, 7, (1, 2, 3))


def transfer(n=1):
    return fragments.Transfer(
        n, [bytes(control.encode(control.Send(ONE, TO, bytes(FRAGMENT_SIZE)), OUR_FLAGS))]
    )


@pytest.mark.parametrize(
    ("large", "small", "waits"),
    [
        ((ONE, TO), (ONE, TO), True),
        ((ONE, TO), (ONE, OTHER), False),
        ((ONE, TO), (TWO, TO), False),
        ((ONE, NAME), (ONE, NAME), True),
        ((ONE, NAME), (ONE, NAME2), False),
        ((ONE, NAME), (TWO, NAME), False),
        ((ONE, NAME), (ONE, TO), True),  # The name may belong to that pid.
        ((ONE, TO), (ONE, ALIAS), True),
        ((ONE, ALIAS), (ONE, NAME), True),
        ((ONE, TO), (None, TO), True),
        ((ONE, TO), (None, OTHER), False),
        ((NAME, TO), (ONE, TO), True),  # The sender may be given by name.
    ],
)
def test_which_signals_wait(large, small, waits):
    lanes = Lanes()
    assert not lanes.would_block(small)
    one = transfer()
    assert not lanes.add(large, one)
    assert lanes.would_block(small) is waits
    assert lanes.add(small, b"small") is waits
    assert lanes.finish(one) == ([b"small"] if waits else [])
    assert not len(lanes)


def test_signal_waits_for_two_transfers():
    for order in (1, -1):
        lanes = Lanes()
        large = [transfer(1), transfer(2)]
        assert not lanes.add((ONE, TO), large[0])
        assert not lanes.add((ONE, OTHER), large[1])
        assert lanes.add((ONE, TO), b"to one")
        assert lanes.add((ONE, NAME), b"to whoever")
        assert lanes.add((ONE, OTHER), b"to the other")
        first, second = large[::order]
        assert lanes.finish(first) == []
        assert lanes.finish(second) == [b"to one", b"to whoever", b"to the other"]
        assert not len(lanes)


def test_overfull_lane_blocks_all_signals():
    lanes = Lanes()
    large = transfer()
    lanes.add((ONE, NAME), large)
    for number in range(100, 101 + fragments.MAX_PAIRS_PER_LANE):
        assert lanes.add((ONE, pid(number, THERE)), b"%d" % number)
    assert lanes.add((TWO, OTHER), b"anybody")
    assert lanes.finish(large)[-1] == b"anybody"


@pytest.mark.slow
@settings(deadline=None, max_examples=60)
@given(st.randoms(use_true_random=False))
def test_order_is_kept_per_pair(rng):
    """Signals between two processes stay in order, for any mix of sizes, pids and names."""
    lanes = Lanes()
    active = []
    pair_of = {}
    sent = defaultdict(list)
    received = defaultdict(list)

    def transmit(item):
        if isinstance(item, fragments.Transfer):
            active.append(item)
        else:
            received[pair_of[item]].append(item)

    def finish_any():
        done = active.pop(rng.randrange(len(active)))
        received[pair_of[done]].append(done)
        for released in lanes.finish(done):
            transmit(released)

    for number in range(60):
        pair = (rng.choice([ONE, TWO]), rng.choice([TO, OTHER, NAME, NAME2]))
        item = transfer(number) if rng.random() < 0.2 else b"%d" % number
        pair_of[item] = (pair[0], TO if pair[1] == NAME else pair[1])  # NAME belongs to TO.
        sent[pair_of[item]].append(item)
        if not lanes.add(pair, item):
            transmit(item)
        while active and rng.random() < 0.3:
            finish_any()
    while active:
        finish_any()
    assert received == sent
    assert not len(lanes)


def test_last_binary_is_held_until_the_next_message_starts():
    reassembly = Reassembly(LIMITS)
    first, *others = frames(bytes(200_000))
    *_, (message, _size) = map(reassembly.feed, [first, *others])
    assert reassembly.last_binary is message.payload

    reassembly.feed(first)
    assert reassembly.last_binary is None


def test_huge_binary_is_not_held(monkeypatch):
    monkeypatch.setattr(fragments, "MAX_HELD_BYTES", 100_000)
    reassembly = Reassembly(LIMITS)
    deque(map(reassembly.feed, frames(bytes(200_000))))
    assert reassembly.last_binary is None
