"""Long lists of records go straight to and from bytes, with the results of the Python loops."""

from dataclasses import dataclass
from datetime import date

import pytest

from barnacle_trio import remote, testing
from barnacle_trio._conversion.api import ConversionError, converter_for, within_limits
from barnacle_trio.etf import DecodeError, Limits, encode
from barnacle_trio.etf._decode import decode_with_layout
from barnacle_trio.etf._speed import COMPILED, PackedList
from barnacle_trio.etf._terms import UnreadList
from tests.conversion.values import atom_map
from tests.fuzz import records

pytestmark = pytest.mark.skipif(not COMPILED, reason="it compares the compiled module")
each_example = pytest.mark.parametrize("index", range(len(records.EXAMPLES)))
each_form = pytest.mark.parametrize("names_classes", [False, True])
TAGS = [records.Tag("a")] * 10


@pytest.mark.parametrize("index", range(4))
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


def test_duplicate_key_is_still_refused_by_the_decoder():
    converter = converter_for(list[records.Tag])
    wire = encode([*converter.dump(TAGS), atom_map(name=b"a", nome=None)])
    with pytest.raises(DecodeError):
        decode_with_layout(wire.replace(b"nome", b"name"), Limits(), converter.layout)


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

    converter = converter_for(list[Upload])
    wire = encode([atom_map(file=atom_map(path=b"a"), name=b"a", size=1)] * 10)
    uploads = converter.load(decode_with_layout(wire, Limits(), converter.layout))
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
    page = records.EXAMPLES[-1][1]
    with testing.open_client(function) as client:
        assert client.run(function, TAGS, page=page) == TAGS + page.more[:1]
