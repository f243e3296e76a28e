"""Encoding and parsing of control messages, and the rejection of malformed ones."""

import pytest

from barnacle_trio import RemoteProtocolError, etf
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.control import parse
from barnacle_trio._beam.protocol.frames import MANDATORY_FLAGS, Flag, supports_aliases
from barnacle_trio.etf._decode import decode_bare

OURS = etf.Pid(etf.Atom("py@127.0.0.1"), 1, 2, 3)
THEIRS = etf.Pid(etf.Atom("beam@127.0.0.1"), 4, 5, 6)
REF = etf.Reference(etf.Atom("py@127.0.0.1"), 3, (7, 8, 9))
NAME = etf.Atom("echo")
EMPTY = etf.Atom("")
M = etf.Atom("m")
F = etf.Atom("f")
TERM = (etf.Atom("hello"), [1, 2.5], {b"key": None})
LEGACY_FLAGS = MANDATORY_FLAGS  # a peer with only the mandatory flags


def body(*terms):
    return b"\x70" + b"".join(map(etf.encode, terms))


MESSAGES = [
    (22, control.Send(OURS, THEIRS, TERM)),
    (6, control.RegSend(OURS, NAME, TERM)),
    (37, control.AliasSend(OURS, REF, TERM)),
    (1, control.Link(OURS, THEIRS)),
    (35, control.Unlink(1, OURS, THEIRS)),
    (35, control.Unlink(2**64 - 1, OURS, THEIRS)),
    (36, control.UnlinkAck(9, OURS, THEIRS)),
    (24, control.LinkExit(OURS, THEIRS, TERM)),
    (26, control.Exit2(OURS, THEIRS, TERM)),
    (19, control.Monitor(OURS, NAME, REF)),
    (19, control.Monitor(OURS, THEIRS, REF)),
    (20, control.Demonitor(OURS, NAME, REF)),
    (28, control.MonitorExit(NAME, THEIRS, REF, 1)),
    (7, control.GroupLeader(OURS, THEIRS)),
    (29, control.SpawnRequest(REF, OURS, THEIRS, (M, F, 2), [etf.Atom("link")], [1, 2])),
    (31, control.SpawnReply(REF, THEIRS, control.SPAWNED_MONITORED, OURS)),
    (31, control.SpawnReply(REF, THEIRS, 0, NAME)),
]
LEGACY_MESSAGES = [
    (2, control.Send(None, THEIRS, TERM)),
    (33, control.AliasSend(OURS, REF, TERM)),
    (4, control.Unlink(None, OURS, THEIRS)),
    (3, control.LinkExit(OURS, THEIRS, TERM)),
    (8, control.Exit2(OURS, THEIRS, TERM)),
    (21, control.MonitorExit(OURS, THEIRS, REF, TERM)),
]
ENCODED = [(op, control.encode(message), message) for op, message in MESSAGES]
ENCODED += [(op, control.encode(message, LEGACY_FLAGS), message) for op, message in LEGACY_MESSAGES]

TOKEN = (1, 2, 3, OURS, 4)
TRACED = [
    (body((12, EMPTY, THEIRS, TOKEN), TERM), control.Send(None, THEIRS, TERM)),
    (body((13, OURS, THEIRS, TOKEN, TERM)), control.LinkExit(OURS, THEIRS, TERM)),
    (body((16, OURS, EMPTY, NAME, TOKEN), TERM), control.RegSend(OURS, NAME, TERM)),
    (body((18, OURS, THEIRS, TOKEN, TERM)), control.Exit2(OURS, THEIRS, TERM)),
    (body((23, OURS, THEIRS, TOKEN), TERM), control.Send(OURS, THEIRS, TERM)),
    (body((25, OURS, THEIRS, TOKEN), TERM), control.LinkExit(OURS, THEIRS, TERM)),
    (body((27, OURS, THEIRS, TOKEN), TERM), control.Exit2(OURS, THEIRS, TERM)),
    (body((30, REF, OURS, THEIRS, (M, F, 1), [], TOKEN), [TERM]),
     control.SpawnRequest(REF, OURS, THEIRS, (M, F, 1), [], [TERM])),
    (body((32, REF, THEIRS, 0, NAME, TOKEN)), control.SpawnReply(REF, THEIRS, 0, NAME)),
    (body((34, OURS, REF, TOKEN), TERM), control.AliasSend(OURS, REF, TERM)),
]  # fmt: skip
"""Variants with trace tokens, which the parser drops."""

OTHERS = [
    # The flags of these signals determine their kind.
    (body((37, 0, OURS, THEIRS), TERM), control.Send(OURS, THEIRS, TERM)),
    (body((37, 1, OURS, THEIRS), TERM), control.Send(OURS, THEIRS, TERM)),
    (body((37, 2, OURS, THEIRS, TOKEN), TERM), control.Send(OURS, THEIRS, TERM)),
    (body((37, 5, OURS, REF), TERM), control.AliasSend(OURS, REF, TERM)),
    (body((37, 7, OURS, REF, TOKEN, "later"), TERM), control.AliasSend(OURS, REF, TERM)),
    (body((37, 9, OURS, NAME), TERM), control.RegSend(OURS, NAME, TERM)),
    (body((37, 8, OURS, True), TERM), control.RegSend(OURS, etf.Atom("true"), TERM)),
    (body((37, 17, OURS, THEIRS), TERM), control.Exit2(OURS, THEIRS, TERM)),
    (body((37, 20, OURS, REF), TERM), control.AliasExit(OURS, REF, TERM)),
    (body((37, 1 << 40, OURS, THEIRS), TERM), control.Send(OURS, THEIRS, TERM)),
    # Like OTP, the parser ignores the unused cookie field and any data after the last term.
    (body((2, [b"x"], THEIRS), TERM), control.Send(None, THEIRS, TERM)),
    (control.encode(control.Send(OURS, THEIRS, TERM)) + b"junk", control.Send(OURS, THEIRS, TERM)),
    (control.encode(control.Link(OURS, THEIRS)) + b"junk", control.Link(OURS, THEIRS)),
    # Erlang encodes the arguments [1, 2] as a string.
    (body((29, REF, OURS, THEIRS, (M, F, 2), [])) + b"\x83k\0\2\1\2",
     control.SpawnRequest(REF, OURS, THEIRS, (M, F, 2), [], [1, 2])),
    *((body((op, OURS, THEIRS)), control.Unknown(op))
      for op in (0, 5, 9, 10, 11, 14, 15, 17, 38, 255, 256, -1, 2**64)),
    (body((99,), TERM), control.Unknown(99)),
]  # fmt: skip


def test_round_trip():
    for op, data, message in ENCODED:
        assert parse(data) == message
        assert data[:2] == b"\x70\x83"
        assert data[4:6] == b"a%c" % op


@pytest.mark.parametrize(("data", "message"), TRACED + OTHERS)
def test_parse_other_variants(data, message):
    assert parse(data) == message


def test_every_op_is_covered():
    covered = {op for op, _, _ in ENCODED} | {data[5] for data, _ in TRACED}
    assert covered == {*range(1, 38)} - {5, 9, 10, 11, 14, 15, 17}


def test_supports_aliases():
    assert supports_aliases(MANDATORY_FLAGS | Flag.ALIAS)
    assert supports_aliases(MANDATORY_FLAGS | Flag.ALTACT_SIG)
    assert not supports_aliases(MANDATORY_FLAGS)


@pytest.mark.parametrize(
    ("term", "name"),
    [(None, "nil"), (True, "true"), (False, "false"), (etf.Atom("undefined"), "undefined")],
)
def test_nil_and_booleans_as_names(term, name):
    assert parse(body((6, OURS, EMPTY, term), TERM)).to is etf.Atom(name)
    assert parse(control.encode(control.Monitor(OURS, etf.Atom(name), REF))).target is etf.Atom(
        name
    )


REFUSED = {
    "not agreed on": [
        b"", b"\x83D\0" + etf.encode((1, OURS, THEIRS))[1:], b"\x83E" + bytes(17),
        b"\x83F" + bytes(16), b"\x00", b"\x71" + etf.encode((1, OURS, THEIRS)),
    ],
    "must be a tuple that begins with an integer": [
        body(term, TERM)
        for term in (
            (), [1, OURS], 1, b"x", (OURS, 1), (NAME,), (1.0,), (True, OURS, THEIRS), None
        )
    ],
    "control message 37 is malformed": [  # The flags do not match the receiver.
        body((37, *rest), TERM)
        for rest in (
            (0, OURS), (-1, OURS, THEIRS), (1 << 64, OURS, THEIRS), (NAME, OURS, THEIRS),
            (0, REF, THEIRS), (0, OURS, NAME), (0, OURS, REF), (4, OURS, THEIRS),
            (8, OURS, THEIRS), (16, OURS, NAME),
        )
    ],
    "is malformed": [
        body((op, wrong, OURS, THEIRS)) for op in (35, 36) for wrong in (0, -1, 2**64, 1.0, True)
    ],
    "29": [  # The arguments do not match the arity.
        body((29, REF, OURS, THEIRS, (M, F, 1), []), arguments)
        for arguments in ([], [1, 2], (1,), b"x", None)
    ],
    "22 arrived without its payload": [body((22, OURS, THEIRS))],
}  # fmt: skip


@pytest.mark.parametrize("reason", REFUSED)
def test_malformed_messages(reason):
    for data in REFUSED[reason]:
        with pytest.raises(RemoteProtocolError, match=reason):
            parse(data)


@pytest.mark.parametrize("data", [data for _, data, _ in ENCODED] + [data for data, _ in TRACED])
def test_wrong_arities_and_types(data):
    """Remove or add an element, and replace each element with values of other types."""
    tuple_, end = etf.decode_prefix(data, 1)
    op = tuple_[0]
    payload = data[end:] or etf.encode(TERM)
    longer = [(*tuple_, EMPTY)] if op != 37 else []  # Later releases may extend op 37.
    for wrong in (tuple_[:-1], *longer, (op,)):
        with pytest.raises(RemoteProtocolError, match=r"control message \d+ is malformed"):
            parse(body(wrong) + payload)
    kinds = (OURS, REF, NAME, 1, -1, 2**64, 1.5, b"x", [], [b"x"], (), {}, TOKEN)
    for index in range(1, len(tuple_)):
        refused = 0
        for kind in kinds:
            if type(kind) is type(tuple_[index]):
                continue
            changed = (*tuple_[:index], kind, *tuple_[index + 1 :])
            try:
                parse(body(changed) + payload)
            except RemoteProtocolError:
                refused += 1
        # Reasons, trace tokens and the unused cookie field may hold any term.
        checked = tuple_[index] not in (EMPTY, TOKEN, TERM)
        assert (refused >= len(kinds) - 3) if checked else (refused == 0)


def test_limits_apply_to_both_terms():
    small = etf.Limits(max_depth=4)
    deep = [[[[[[[]]]]]]]
    # An oversized payload is replaced. An oversized control term is a protocol error.
    placeholder = control.OversizedPayload("term is nested deeper than 4 (Limits.max_depth)")
    assert parse(body((22, OURS, THEIRS), deep), small) == control.Send(OURS, THEIRS, placeholder)
    with pytest.raises(RemoteProtocolError):
        parse(body((8, OURS, THEIRS, deep)), small)
    assert parse(body((22, OURS, THEIRS), deep)) == control.Send(OURS, THEIRS, deep)


def test_native_record_drops_one_message():
    """OTP 29 sends native records to any peer. This one is ``#point{x = 1}`` of module m."""
    record = b"C\0\0\0\1\0w\1mw\5pointw\1xa\1"
    for payload in (b"\x83" + record, b"\x83h\1" + record):
        message = parse(body((22, OURS, THEIRS)) + payload)
        assert isinstance(message, control.Send)
        assert "native record" in message.payload.why


@pytest.mark.parametrize("count", [1, 2, 255])
def test_atom_cache_header_is_refused(count):
    """This library does not offer the atom cache."""
    for entries in (
        bytes(count),  # references to entries that were never defined
        bytes([0x80, 1, 97]) * count,  # new entries
        b"\xff" * 300,  # segments and lengths that are out of range
        b"",
    ):
        header = b"\x83D" + bytes([count]) + bytes((count + 2) // 2)
        with pytest.raises(RemoteProtocolError, match="not agreed on"):
            parse(header + entries + etf.encode((1, OURS, THEIRS))[1:], uses_dist_header=True)


@pytest.mark.parametrize("index", [0, 1, 7, 8, 254, 255])
def test_atom_cache_reference_is_refused(index):
    atom = bytes([82, index])
    numbers = bytes(12)
    for term in (
        atom,
        b"h\1" + atom,
        *(tag + atom + numbers for tag in (b"X", b"Z\0\1", b"x")),
        b"q" + atom + atom + b"a\1",
    ):
        with pytest.raises(etf.DecodeError, match=rf"atom index {index} is out of range"):
            decode_bare(term, refs=(etf.Atom("ok"),) * index)
        with pytest.raises(RemoteProtocolError, match=rf"atom index {index} is out of range"):
            parse(b"\x83D\0h\3a\2w\0" + THEIRS.wire + term, uses_dist_header=True)


def test_unencodable_term():
    with pytest.raises(etf.EncodeError):
        control.encode(control.Send(OURS, THEIRS, object()))
    with pytest.raises(etf.EncodeError):
        control.encode(control.LinkExit(OURS, THEIRS, float("nan")))
