"""Arguments and results with large binaries, which are sent without being copied."""

import pytest
import trio

from barnacle_trio import remote
from barnacle_trio._calls.jobs import protocol
from barnacle_trio._calls.jobs.protocol import (
    decode_payload,
    encode_payload,
    pack_payload,
    payload_term,
)
from barnacle_trio.etf import DecodeError, EncodeError, Limits, decode, encode
from barnacle_trio.etf._encode import LARGE_BINARY_BYTES, as_binary
from tests.calls.jobs.workers import OK, echo, open_shared_worker

LARGE = bytes(range(256)) * (LARGE_BINARY_BYTES // 100)
TERMS = {
    "small": (1, b"small"),
    "binary": LARGE,
    "one nested": {b"data": [1, LARGE, 2], b"shape": (2, 3)},
    "nested": {b"data": [LARGE, 1, LARGE], b"shape": (2, 3)},
    "medium binaries": [LARGE[:20_000], 1] * 10 + [LARGE],
    "many items": [LARGE, *range(1000)],
    "many parts": [LARGE, *range(1000), 2**64],  # Only the Python codec encodes this integer.
}
each_term = pytest.mark.parametrize("term", TERMS.values(), ids=TERMS)


@each_term
def test_payload_has_the_usual_encoding(term):
    payload = encode_payload(term, Limits())

    assert decode(encode(as_binary(payload))) == encode(term)
    assert encode(payload_term(payload)) == encode(term)


@each_term
def test_size_limit_is_exact(term):
    size = len(encode(term))

    assert len(encode_payload(term, Limits(max_bytes=size))) == size
    with pytest.raises(EncodeError, match="max_message"):
        encode_payload(term, Limits(max_bytes=size - 1))


def test_large_binary_is_not_copied():
    binary = as_binary(encode_payload({"data": LARGE}, Limits()))

    assert any(part is LARGE for part in binary.parts)


@each_term
@pytest.mark.parametrize("may_split", [False, True])
def test_packed_payload_is_decoded(term, may_split):
    packed = decode(encode(pack_payload(encode_payload(term, Limits()), may_split=may_split)))

    assert may_split or type(packed) is bytes
    assert protocol.packed_size(packed) == len(encode(term))
    assert decode_payload(packed, Limits()) == term
    with pytest.raises(DecodeError):
        decode_payload(packed, Limits(max_bytes=len(encode(term)) - 1))


def test_binary_before_a_long_rest_is_not_copied():
    before, after = encode((LARGE, list(range(10_000)), LARGE[1:])).split(LARGE, 1)

    assert decode_payload([before, LARGE, after], Limits())[0] is LARGE


def test_split_binary_is_not_copied_by_its_receiver():
    packed = pack_payload(encode_payload({b"data": LARGE}, Limits()), may_split=True)

    assert decode_payload(packed, Limits())[b"data"] is LARGE


@pytest.mark.parametrize(
    "data",
    [
        encode((b"ab", [b"m\0\0\0\2cd", 1])),
        encode((b"ab", 1)) + b"j",
        encode((b"ab", 1))[:-2] + b"R\0",
        encode((b"ab", 1))[:-1],
        b"\0" + encode(b"ab")[1:],
    ],
)
def test_any_three_parts_mean_their_concatenation(data):
    def outcome(packed):
        try:
            return decode_payload(packed, Limits())
        except DecodeError as error:
            return str(error)

    for start in range(len(data)):
        for end in range(start, len(data) + 1):
            assert outcome([data[:start], data[start:end], data[end:]]) == outcome(data)


async def test_argument_and_result_of_a_remote_function_are_split(a, b, nursery, monkeypatch):
    @remote
    async def same(data: bytes) -> bytes:
        return data

    def record(before, binary, after, limits):
        sizes.append(len(binary))
        return decode(before + binary + after, limits=limits)

    sizes = []
    monkeypatch.setattr(protocol, "decode_split", record)
    await a.connect(b.name)
    await nursery.start(b.serve, same)

    assert await a.run(same, LARGE) == LARGE
    assert sizes == [len(LARGE)] * 2


def test_many_small_parts_are_joined():
    assert type(encode_payload(TERMS["many parts"], Limits())) is bytes


@each_term
@pytest.mark.parametrize("batch", [1, 2])
async def test_every_kind_of_caller_gets_its_result(autojump_clock, term, batch):
    async with open_shared_worker(echo, batch=batch) as (boss, _, worker, pid, _):
        assert await boss.run_job("work", term) == term
        assert await worker.run_job("work", term) == term
        assert await boss.call(pid, term) == (OK, term)


async def test_waiting_job_ignores_changes_to_its_argument(autojump_clock):
    async def slow_echo(_node, argument):
        await trio.sleep(10)
        return argument

    async def change_later():
        await trio.sleep(1)
        argument[0][:] = bytes(len(LARGE))
        argument.clear()

    argument = [bytearray(LARGE), LARGE]
    async with open_shared_worker(slow_echo) as (boss, other, _, _, nursery):
        nursery.start_soon(other.run_job, "work", "occupies the worker")
        await trio.sleep(1)
        nursery.start_soon(change_later)

        assert await boss.run_job("work", argument) == [LARGE, LARGE]
