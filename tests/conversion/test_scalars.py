"""Numbers, text, enums, literals, dates and decimals."""

import enum
import math
import os
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal, localcontext
from pathlib import Path, PosixPath, WindowsPath
from typing import Literal
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy as np
import pytest

from barnacle_trio import Atom, Pid, from_term, to_term
from tests.conversion.values import (
    State,
    annotation_error,
    assert_arrives,
    dump_error,
    load_error,
    round_trip,
    struct,
)


class Autumn(tzinfo):
    """A zone in which every wall time occurs twice."""

    key = "Europe/Berlin"

    def utcoffset(self, value):
        return timedelta(hours=1) + self.dst(value)

    def dst(self, value):
        return timedelta(hours=1 - value.fold)

    def tzname(self, value):
        return "CET" if value.fold else "CEST"


@pytest.mark.parametrize(
    ("value", "annotation"),
    [
        *((True, int), (2.0, int), (b"7", int), (1, bool), (None, int), (0, None), (7, str)),
        *((True, float), (2**53 + 1, float), (10**400, float), (b"1.5", float), (1.1, Decimal)),
        *((b"a", Atom), (Atom("a"), Pid), (Atom("a"), bytes), (5, UUID), (5, Path)),
        *((True, Literal[1]), (1, Literal[True]), (1.0, Literal[1]), ([], Literal[1])),
        *((1, State), (b"open", State), ([], State), (np.timedelta64(1, "ns"), int)),
    ],
    ids=lambda item: repr(item)[:20],
)
def test_nothing_is_coerced(value, annotation):
    assert dump_error(value, annotation).startswith("expected ")
    assert load_error(value, annotation).startswith("expected ")


def test_datetime_is_not_a_date():
    assert "it would arrive as date" in dump_error(datetime(2026, 1, 2, tzinfo=UTC), date)


def test_decimal_accepts_integer():
    assert repr(round_trip(sum([]), Decimal)) == "Decimal('0')"
    assert repr(round_trip(0, Decimal | float)) == "0.0"
    assert dump_error(True, Decimal).startswith("expected Decimal")


def test_literal_accepts_numpy_scalars():
    assert repr(round_trip(np.array(["cat"])[0], Literal["cat", "dog"])) == "'cat'"
    assert repr(round_trip(np.int64(1), Literal[0, 1])) == "1"
    assert dump_error(np.bool_(True), Literal[0, 1]).startswith("expected Literal")


def test_float_accepts_equal_integer():
    assert repr(to_term(2**53, float)) == repr(from_term(2**53, float)) == repr(2.0**53)


def test_non_finite_floats_are_atoms():
    terms = to_term([math.nan, math.inf, -math.inf], list[float])
    assert terms == [Atom("nan"), Atom("infinity"), Atom("neg_infinity")]


def test_str_accepts_atom_and_is_never_sent_as_one():
    assert from_term(Atom("fig"), str) == "fig"
    assert from_term(Atom("fig"), Literal["fig"]) == "fig"
    assert to_term("fig", str) == to_term("fig", Literal["fig"]) == b"fig"


def test_invalid_text_is_refused():
    assert "annotate it as bytes" in load_error(b"\xff", str)
    assert "charlist" in load_error([104, 105], str)
    assert "charlist" in load_error([], str)
    assert dump_error(["a\udcffb"]).startswith(
        "[0]: expected str without lone surrogates, got a string"
    )
    assert load_error(b"x" * 36, UUID).startswith("expected UUID")


@pytest.mark.parametrize("name", ["ok", "true", "false", "nil"])
def test_atom_arrives(name):
    assert_arrives(Atom(name), Atom)


def test_enum_is_lower_case_atom():
    assert to_term(State.PAID_IN_FULL, State) is Atom("paid_in_full")
    assert load_error(Atom("lost"), State) == (
        "expected State, got an atom: send one of the atoms open, paid_in_full"
    )


def test_enum_members_named_like_python_constants():
    answer = enum.Enum("Answer", ["TRUE", "FALSE", "NIL"])
    for member in answer:
        assert_arrives(member, answer)
    assert load_error(1, answer)
    assert "look alike" in annotation_error(answer | None)


def test_enum_alias_is_accepted():
    state = enum.Enum("State", {"DONE": 1, "FINISHED": 1})
    assert to_term(state.FINISHED, state) is Atom("done")
    assert from_term(Atom("finished"), state) is state.DONE


def test_ambiguous_choices_are_refused():
    assert "'mb' in lower case" in annotation_error(enum.Enum("Unit", ["Mb", "MB"]))
    assert "is a Flag" in annotation_error(enum.Flag("Access", ["READ", "WRITE"]))
    assert "the same term" in annotation_error(Literal["a", b"a"])


@pytest.mark.parametrize("value", ["a", 1, True, None, State.OPEN, Atom("ok")])
def test_literal_arrives(value):
    assert_arrives(value, Literal["a", 1, True, None, State.OPEN, Atom("ok")])


@pytest.mark.parametrize("minutes", [0, 120, -210, 345, 23 * 60])
def test_datetime_keeps_offset(minutes):
    zone = timezone(timedelta(minutes=minutes))
    assert_arrives(datetime(2026, 1, 2, 3, 4, 5, 6, zone), datetime)


@pytest.mark.parametrize("fold", [0, 1])
def test_repeated_hour_keeps_its_instant(fold):
    value = datetime(2026, 10, 25, 2, 30, tzinfo=Autumn(), fold=fold)
    assert round_trip(value, datetime).isoformat() == value.isoformat()

    term = to_term(value, datetime)
    assert term[Atom("time_zone")] == b"Europe/Berlin"
    assert (term[Atom("utc_offset")], term[Atom("std_offset")]) == (3600, 3600 * (1 - fold))


def test_local_time_in_repeated_hour_keeps_its_fold():
    first = datetime.combine(date(2026, 10, 25), time(2, 30))
    second = first.replace(fold=1)
    for value in (first, second, second.time()):
        assert_arrives(value, type(value))
    assert to_term(second) == to_term(first) | {Atom("fold"): 1}


def test_both_kinds_of_utc_arrive_as_themselves_in_equal_terms():
    fixed, named = (datetime(2026, 1, 2, tzinfo=zone) for zone in (UTC, ZoneInfo("UTC")))
    assert_arrives([fixed, named])
    assert to_term(fixed) == to_term(named)


def test_times_that_elixir_cannot_represent_are_refused():
    assert "time zone" in dump_error(time(1, tzinfo=UTC))
    zone = timezone(timedelta(microseconds=1))
    assert "whole seconds" in dump_error(datetime(2026, 1, 2, tzinfo=zone))


@pytest.mark.parametrize("value", [timedelta.min, timedelta.max, timedelta(microseconds=-1)])
def test_timedelta_arrives(value):
    assert_arrives(value, timedelta)


@pytest.mark.parametrize(
    ("value", "key", "item", "message"),
    [
        (date.min, "year", 0, "invalid date"),
        (date.min, "year", 2**80, "invalid date"),
        (date.min, "day", True, "day: expected int, got a Boolean"),
        (date.min, "calendar", Atom("Elixir.Cldr.Coptic"), "calendar: expected Calendar.ISO"),
        (date.min, "__struct__", Atom("Elixir.DateTime"), "expected date, got the struct"),
        (time.min, "microsecond", 5, "microsecond: expected"),
        (datetime(2026, 1, 2, tzinfo=UTC), "utc_offset", 86400, "invalid datetime"),
        (timedelta(), "month", 1, "expected a Duration without years or months"),
        (timedelta(), "week", 2**80, "invalid timedelta"),
        (Decimal(1), "sign", 0, "sign: expected 1 or -1"),
        (Decimal(1), "coef", -1, "coef: expected an integer >= 0"),
        (Decimal(1), "coef", 2**14000, "expected a Decimal with at most 4000 digits"),
        (Decimal(1), "exp", 10**12, "expected a Decimal with at most"),
        (Decimal(1), "exp", -(10**12), "expected a Decimal with at most"),
    ],
    ids=lambda item: str(item)[:20],
)
def test_invalid_struct_is_refused(value, key, item, message):
    assert load_error(to_term(value) | {Atom(key): item}, type(value)).startswith(message)


@pytest.mark.parametrize(
    "text",
    ["1.10", "-0", "0E-7", "NaN", "-NaN", "-Infinity", "1E-10000", "9" * 4000 + "E+10000"],
    ids=lambda text: text[:8],
)
def test_decimal_arrives_whatever_the_precision(text):
    with localcontext(prec=2):
        assert_arrives(Decimal(text), Decimal)


def test_decimal_has_the_fields_of_the_elixir_library():
    assert to_term(Decimal("-1.10")) == struct("Decimal", sign=-1, coef=110, exp=-2)
    assert to_term(Decimal("inf")) == struct("Decimal", sign=1, coef=Atom("inf"), exp=0)
    assert to_term(Decimal("nan")) == struct("Decimal", sign=1, coef=Atom("NaN"), exp=0)


@pytest.mark.parametrize("text", ["sNaN", "NaN7", "1E+10001", "9" * 4001], ids=lambda t: t[:8])
def test_decimal_that_the_receiver_would_refuse_is_not_sent(text):
    assert dump_error(Decimal(text), Decimal)


@pytest.mark.parametrize("sign", [1, -1])
def test_huge_integer_is_refused_before_it_is_converted_to_a_decimal(sign):
    largest = sign * (10**4000 - 1)
    assert round_trip(largest, Decimal) == largest
    assert "at most 4000 digits" in dump_error(largest + sign, Decimal)
    # Converting these three million digits would outlast the test's deadline.
    assert "at most 4000 digits" in dump_error(sign << 10_000_000, Decimal)


@pytest.mark.parametrize(
    ("month", "day", "fold"),
    [(7, 1, 0), (10, 25, 0), (10, 25, 1), (3, 29, 0), (3, 29, 1)],
    ids=["summer", "repeated hour", "its repetition", "skipped hour", "its other offset"],
)
def test_datetime_keeps_its_zone(month, day, fold):
    value = datetime(2026, month, day, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=fold)
    assert_arrives(value, datetime)
    assert round_trip(value) == value


@pytest.mark.parametrize("zone", [b"Asia/Tokyo", b"Mars/Olympus", b"../UTC", b"\xff", [], None])
def test_offset_is_kept_if_the_zone_is_unknown_or_contradicts_it(zone):
    value = datetime(2026, 1, 2, tzinfo=timezone(timedelta(hours=1)))
    assert repr(from_term(to_term(value) | {Atom("time_zone"): zone})) == repr(value)


def test_bytes_are_not_described_as_str():
    assert dump_error(b"abc", str) == "expected str, got bytes: decode them, or annotate bytes"


def test_enum_value_without_a_member_is_refused():
    class Code(enum.IntEnum):
        OK = 0

        @classmethod
        def _missing_(cls, value):
            member = int.__new__(cls, value)
            member._name_, member._value_ = f"UNKNOWN_{value}", value
            return member

    assert "not one of its declared members" in dump_error(Code(7), Code)


def test_path_of_another_platform_is_refused():
    foreign = PosixPath if os.name == "nt" else WindowsPath
    assert f"use Pure{foreign.__name__}" in annotation_error(foreign)
