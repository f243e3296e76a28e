"""Long lists of records go straight to and from bytes, with the results of the Python loops."""

import gc
import sys
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, tzinfo
from decimal import Decimal
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

from barnacle_trio import remote, testing
from barnacle_trio._conversion.api import ConversionError, converter_for, within_limits
from barnacle_trio.etf import Atom, DecodeError, EncodeError, Limits, encode
from barnacle_trio.etf._decode import decode_with_layout
from barnacle_trio.etf._speed import COMPILED, PackedList
from barnacle_trio.etf._terms import UnreadList
from tests.conversion.values import atom_map
from tests.fuzz import records

pytestmark = pytest.mark.skipif(not COMPILED, reason="it compares the compiled module")
each_example = pytest.mark.parametrize("index", range(len(records.EXAMPLES)))
each_form = pytest.mark.parametrize("names_classes", [False, True])
TAGS = [records.Tag("a")] * 10


def receive(annotation, wire):
    converter = converter_for(annotation)
    return converter.load(decode_with_layout(wire, Limits(), converter.layout))


@pytest.mark.parametrize("index", [0, 1, 2, 3, 7, 8])
def test_usual_records_take_the_direct_path(index):
    converter, _reference = records.converters(index, False)
    value = records.EXAMPLES[index][1]

    sent = within_limits(Limits(), converter.dump, value)
    received = decode_with_layout(encode(sent), Limits(), converter.layout)

    assert (type(sent), type(received)) == (PackedList, UnreadList)
    assert converter.load(received) == value
    assert encode(received) == encode(sent)  # A call may be forwarded.
    assert encode([received, 2**70]) == encode([sent, 2**70])  # This takes the Python encoder.


@each_form
@each_example
def test_limits_give_the_same_errors(index, names_classes):
    pair = records.converters(index, names_classes)
    value = records.EXAMPLES[index][1]
    for limits in records.LIMITS:
        records.compare_dumps(pair, value, limits)
        records.compare_loads(pair, encode(pair[1].dump(value)), limits)


@pytest.mark.slow
@each_form
@each_example
def test_last_rows_that_differ_give_the_same_outcome(index, names_classes):
    value = records.EXAMPLES[index][1]
    count = records.count_positions(records.converters(index, names_classes)[1].dump(value))
    for position in range(count - count // 10, count):
        for change in records.CHANGES:
            records.one_input(bytes([index, names_classes, 0, *position.to_bytes(2), change]))


@pytest.mark.parametrize("key", [Atom, str.encode])
@pytest.mark.parametrize("length", [1, 2, 5, 6, 14, 15, 40])
def test_duplicate_key_is_still_refused_by_the_decoder(key, length):
    first, second = key("X" * length), key("Y" * length)
    converter = converter_for(list[records.Tag])
    wire = encode([*converter.dump(TAGS), {first: 1, Atom("name"): b"a", second: 2}])
    with pytest.raises(DecodeError):
        decode_with_layout(wire.replace(b"Y", b"X"), Limits(), converter.layout)


@pytest.mark.parametrize(
    ("item", "limits"),
    [
        (b"F\x7f\xf8" + bytes(6), Limits()),
        (b"w\1\xff", Limits()),
        (b"n\11\0" + bytes(8) + b"\1", Limits(max_bignum_bytes=8)),
    ],
    ids=["NaN", "invalid atom", "large integer"],
)
def test_invalid_term_in_an_ignored_field_is_still_refused_by_the_decoder(item, limits):
    wire = encode([atom_map(x=1, y=2, z=0)] * 10).removesuffix(b"a\0j") + item + b"j"
    with pytest.raises(DecodeError):
        decode_with_layout(wire, limits, converter_for(list[records.Point]).layout)


def test_zero_as_a_bignum_without_digits_can_end_a_list():
    wire = encode([atom_map(x=1, y=0)] * 10).removesuffix(b"a\0j") + b"n\0\0j"
    assert receive(list[records.Point], wire) == [records.Point(1, 0)] * 10


@pytest.mark.parametrize("keys", ["zxy", "xzy", "xyz", "zxvyw", "yx", "yzx"])
def test_sender_may_have_further_fields_and_another_order(keys):
    term = {Atom(key): {"x": 1, "y": 2}.get(key, [{Atom("x"): 3}]) for key in keys}
    assert receive(list[records.Point], encode([term] * 10)) == [records.Point(1, 2)] * 10


@pytest.mark.parametrize("zone", [None, UTC, ZoneInfo("UTC")])
def test_datetime_keeps_its_zone_in_any_order_of_the_later_keys(zone):
    value = datetime(2027, 2, 3, 4, 5, 6, 7, zone)
    converter = converter_for(datetime)
    first, *others = converter.dump(value).items()

    (loaded,) = converter_for(list[datetime]).load([dict([first, *reversed(others)])])

    assert (loaded, loaded.tzinfo) == (value, zone)


@pytest.mark.parametrize("order", [(0, 1, 2, 3, 4), (0, 1, 3, 2, 4), (4, 0, 1, 2, 3)])
@pytest.mark.parametrize("others", [[], [(Atom("new"), 1)]])
def test_flags_of_a_model_are_read_in_the_order_of_the_sender(order, others):
    pair = records.converters(3, False)
    (term,) = pair[1].dump([records.Model(id=1, inner={}, names=[])])
    entries = list(term.items())
    wire = encode([dict(others + [entries[index] for index in order])] * 10)
    records.compare_loads(pair, wire, Limits())


@pytest.mark.parametrize(("key", "number"), [("sign", 0), ("coef", -1), ("exp", 2**70)])
def test_decimal_with_an_invalid_number_is_refused(key, number):
    converter = converter_for(list[Decimal])
    (term,) = converter.dump([Decimal("1.5")])
    with pytest.raises(ConversionError):
        converter.load([term | {Atom(key): number}])


def test_packed_lists_share_the_budget_for_their_text():
    converter = converter_for(list[records.Tag], packs=True)
    tags = [records.Tag("x" * 1000)] * 10
    with pytest.raises(EncodeError):
        within_limits(Limits(max_bytes=25_000), lambda: [converter.dump(tags) for _ in range(3)])


@each_example
def test_conversion_leaks_no_references(index):
    converter, reference = records.converters(index, False)
    value = records.EXAMPLES[index][1]
    term = reference.dump(value)
    wires = encode(term), encode(records.changed(term, -1, records.ODD_ITEMS.index(b"\xff")))

    def count_blocks_after_round_trips():
        for wire in wires * 20:
            within_limits(Limits(), converter.dump, value)
            with suppress(ConversionError):
                converter.load(decode_with_layout(wire, Limits(), converter.layout))
        records.constructed.clear()
        gc.collect(1)
        return sys.getallocatedblocks()

    counts = [count_blocks_after_round_trips() for _ in range(4)]
    assert min(after - before for before, after in pairwise(counts)) < 20


def test_list_that_shrinks_while_it_is_packed_is_sent_as_the_python_loop_sees_it():
    class Shrinking(tzinfo):
        def utcoffset(self, _value):
            del visits[5:]
            return timedelta()

        def dst(self, _value):
            return None

        def tzname(self, _value):
            return "UTC"

    @dataclass
    class Visit:
        at: datetime

    visits = [Visit(datetime(2027, 1, day, tzinfo=Shrinking())) for day in range(1, 11)]
    sent = within_limits(Limits(), converter_for(list[Visit], packs=True).dump, visits)
    assert [visit.at.day for visit in receive(list[Visit], encode(sent))] == [1, 2, 3, 4, 5]


def test_finalizer_sees_no_discarded_record():
    deleted = []

    @dataclass
    class File:
        path: str

        def __del__(self):
            deleted.append(self.path)

    @dataclass
    class Upload:
        file: File
        name: str
        day: date | None = None

    wire = encode([atom_map(file=atom_map(path=b"a"), name=b"a", size=1)] * 10)
    uploads = receive(list[Upload], wire)
    assert (len(uploads), deleted) == (10, [])


def test_attribute_that_would_be_lost_is_refused_in_a_long_list():
    rows = [records.Row(0, "", False, b"", ()) for _ in range(10)]
    rows[9].dry_run = True
    with pytest.raises(ConversionError, match=r"\[9\].dry_run"):
        within_limits(Limits(), converter_for(list[records.Row], packs=True).dump, rows)


def join_tags(first: list[records.Tag], *, page: records.Page) -> list[records.Tag] | None:
    return first + page.more[:1]


def test_call_sends_and_receives_long_lists():
    function = remote(join_tags)
    page = records.EXAMPLES[6][1]
    with testing.open_client(function) as client:
        assert client.run(function, TAGS, page=page) == TAGS + page.more[:1]
