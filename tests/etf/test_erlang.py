"""Compares the codec with Erlang's own, on valid and on mutated terms.

It tries 5,000 mutated terms, or 100,000 with ``BARNACLE_TRIO_LONG=1``.
"""

import random
import re
import struct
import subprocess

import pytest

from barnacle_trio import etf
from tests.fuzz.mutation import mutated
from tests.fuzz.terms import EXAMPLES, FOREIGN_ENCODINGS
from tests.support.erlang import erlangs
from tests.support.scale import scaled
from tests.support.terms import normalize, random_terms, terms_equal

# Each request is length-prefixed, and its first byte selects the operation:
#   0: encode the sample terms in `Made`, with the options that the next byte selects.
#   1: report whether the given term is identical to `Made`.
#   2: decode a batch of length-prefixed terms. For each, return the number of bytes used, and
#      Erlang's own encoding of it.
JUDGE = """
Port = open_port({fd, 0, 1}, [binary, {packet, 4}, eof]),
Made = [
    self(), make_ref(), alias(), Port, fun lists:map/2, fun(X) -> {Port, X} end,
    "text", [], [a | b], <<"binary">>, <<5:3>>, <<>>, 0.1, -0.0, 1.0e300, 1 bsl 5000, -(1 bsl 62),
    nil, true, undefined, 'caf\\x{e9}', '\\x{2603}', {}, list_to_tuple(lists:seq(1, 300)),
    #{}, #{1 => a, 1.0 => b, true => c}, #{[] => d, #{} => e, "s" => f}, #{{self()} => g},
    [{event, N, self(), #{kind => tick}} || N <- lists:seq(1, 20)]
],
Options = #{0 => [], 1 => [{minor_version, 0}], 2 => [compressed], 3 => [{compressed, 9}]},
Answer = fun(Bytes) ->
    try binary_to_term(Bytes, [used]) of
        {Term, Used} -> iolist_to_binary([<<Used:32>>, term_to_binary(Term)])
    catch error:badarg -> <<0:32>>
    end
end,
Judge = fun Loop() ->
    receive
        {Port, {data, <<0, Variant>>}} ->
            port_command(Port, term_to_binary(Made, maps:get(Variant, Options))),
            Loop();
        {Port, {data, <<1, Bytes/binary>>}} ->
            port_command(Port, atom_to_binary(binary_to_term(Bytes) =:= Made)),
            Loop();
        {Port, {data, <<2, Batch/binary>>}} ->
            Answers = [Answer(Bytes) || <<Size:32, Bytes:Size/binary>> <= Batch],
            port_command(Port, [[<<(byte_size(Each)):32>>, Each] || Each <- Answers]),
            Loop();
        {Port, eof} -> halt(0, [{flush, false}])
    end
end,
Judge().
"""


def length_prefixed(data):
    return struct.pack("!I", len(data)) + data


class Judge:
    def __init__(self, erlang):
        self._process = subprocess.Popen(
            erlang.command("-noinput", "-boot", "no_dot_erlang", "-eval", JUDGE),
            env=erlang.environ(ERL_CRASH_DUMP_BYTES="0"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )

    def request(self, data):
        self._process.stdin.write(length_prefixed(data))
        self._process.stdin.flush()
        header = self._process.stdout.read(4)
        assert header, "Erlang crashed on the request"
        return self._process.stdout.read(int.from_bytes(header))

    def ask(self, inputs):
        """For each input, return the bytes used (0 if it is invalid) and Erlang's encoding."""
        answer = self.request(b"\2" + b"".join(map(length_prefixed, inputs)))
        verdicts = []
        while answer:
            end = 4 + int.from_bytes(answer[:4])
            verdicts.append((int.from_bytes(answer[4:8]), answer[8:end]))
            answer = answer[end:]
        return verdicts

    def close(self):
        self._process.stdin.close()
        self._process.stdout.close()
        self._process.wait(timeout=10)


@pytest.fixture(scope="module", params=erlangs())
def judge(request):
    judge = Judge(request.param)
    yield judge
    judge.close()


@pytest.mark.parametrize("count", [50, pytest.param(scaled(300, 10_000), marks=pytest.mark.slow)])
def test_round_trip_through_erlang(judge, count):
    terms = random_terms(count)
    written = [etf.encode(term) for term in terms]
    for term, data, (used, reencoded) in zip(terms, written, judge.ask(written), strict=True):
        assert used == len(data)
        assert terms_equal(etf.decode(reencoded), normalize(term))


@pytest.mark.parametrize("options", range(4), ids=["usual", "minor 0", "compressed", "best"])
def test_erlang_terms_return_unchanged(judge, options):
    theirs = judge.request(bytes((0, options)))
    compressed = options >= 2
    assert (theirs[1] == 80) is compressed
    term = etf.decode(theirs, compressed=compressed)
    assert judge.request(b"\1" + etf.encode(term)) == b"true"
    assert [type(item) for item in term[:4]] == [etf.Pid, etf.Reference, etf.Reference, etf.Port]
    assert term[4] == etf.Export(etf.Atom("lists"), etf.Atom("map"), 2)
    assert isinstance(term[5], etf.Fun)
    assert term[6] == [116, 101, 120, 116]
    assert term[-4][1.0] == etf.Atom("b")
    assert term[-3][{}] == etf.Atom("e")


MUTATED_COUNT = scaled(5_000, 100_000)

# Errors for input that Erlang accepts. Except for the first, nodes never send such input.
ACCEPTED_BY_ERLANG = re.compile(
    "native record"  # OTP 29 and later.
    "|tag 7[345]"  # Internal references to atoms and binaries, meaningless to other nodes.
    "|1 to 5 words, got 0$"
    "|arity of an export"  # Greater than 255.
    "|fun does not have its declared size"
    "|float text"  # A comma as the decimal point.
    "|0 bits in the last of 0 bytes"  # OTP 25 reads an empty binary, and OTP 28 crashes.
)

# Errors for input that crashes `binary_to_term`. Such input is not sent to Erlang.
CRASHES_ERLANG = re.compile(
    "fun does not have its declared size|fun has a field of the wrong type"  # OTP 25, sometimes
    "|0 bits in the last of 0 bytes"  # OTP 28
)


def try_decode(data):
    """Return the term and its end offset, or the error message."""
    try:
        return etf.decode_prefix(data)
    except etf.DecodeError as error:
        return str(error)


def test_mutated_terms_are_judged_alike(judge):
    rng = random.Random(25)
    # Erlang validates its own node's pids more strictly, so move them to another node.
    theirs = etf.decode(judge.request(b"\0\0"))
    foreign = [etf.encode(term).replace(b"nonode@nohost", b"other@nowhere") for term in theirs]
    sources = [*map(etf.encode, EXAMPLES), *foreign, *FOREIGN_ENCODINGS]
    results = {}
    while len(results) < MUTATED_COUNT:
        data = mutated(rng.choice(sources), rng, sources)
        result = try_decode(data)
        if not (isinstance(result, str) and CRASHES_ERLANG.search(result)):
            results[data] = result
    accepted = {}
    for (data, result), (used, reencoded) in zip(results.items(), judge.ask(results), strict=True):
        if isinstance(result, str):
            assert not used or ACCEPTED_BY_ERLANG.search(result), (result, data)
        else:
            assert used == result[1], (result, data)
            accepted[etf.encode(result[0])] = reencoded

    # Erlang re-encodes funs, so compare its encodings of the original and of our output.
    for (data, reencoded), (_used, again) in zip(
        accepted.items(), judge.ask(accepted), strict=True
    ):
        assert again == reencoded, data
    assert MUTATED_COUNT // 10 < len(accepted) < MUTATED_COUNT - MUTATED_COUNT // 10
