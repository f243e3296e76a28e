"""The structs, compared with those of real Elixir releases."""

import math
import subprocess
from datetime import UTC, date, datetime, time, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from barnacle_trio import Atom, etf, from_term, to_term
from tests.conversion.values import Point, State
from tests.support.elixir import elixir_environment

pytestmark = pytest.mark.slow

INDIA = timezone(timedelta(hours=5, minutes=30))

# An Elixir expression, and the Python value that has exactly the same term.
IDENTICAL = {
    "~D[2026-01-02]": date(2026, 1, 2),
    "~T[03:04:05.000006]": time(3, 4, 5, 6),
    "~N[2026-01-02 03:04:05.000006]": datetime(2026, 1, 2, 3, 4, 5, 6),  # noqa: DTZ001
    "~U[2026-01-02 03:04:05.000006Z]": datetime(2026, 1, 2, 3, 4, 5, 6, UTC),
    "%{x: 1, y: 2}": Point(1, 2),
    ":paid_in_full": State.PAID_IN_FULL,
    ":neg_infinity": -math.inf,
}
IDENTICAL_IN_RECENT_RELEASES = {
    "MapSet.new([1, 2])": {1, 2},
    "Duration.new!(second: -90, microsecond: {-5, 6})": -timedelta(seconds=90, microseconds=5),
}


@pytest.fixture(params=[False, True], ids=["default", "recent"])
def recent(request):
    return request.param


@pytest.fixture
def evaluate(recent, tmp_path):
    """Return a function that evaluates Elixir code, in which ``input`` is the given term."""

    def evaluate(code, term):
        file = tmp_path / "term"
        file.write_bytes(etf.encode(term))
        script = f"""
            defmodule Point, do: defstruct([:x, :y, :label])
            input = :erlang.binary_to_term(File.read!("term"))
            File.write!("term", :erlang.term_to_binary(({code})))
        """
        command = ["elixir", "--erl", "+S 1:1", "-e", script]
        environment = elixir_environment(extra=recent)
        subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=100)
        return etf.decode(file.read_bytes())

    return evaluate


def test_terms_are_identical(evaluate, recent):
    values = IDENTICAL | (IDENTICAL_IN_RECENT_RELEASES if recent else {})
    terms = evaluate(f"_ = input; [{', '.join(values)}]", None)
    assert terms == [to_term(value, type(value)) for value in values.values()]


def test_elixir_functions_accept_our_structs(evaluate):
    code = """
        {india, west, set} = input
        [
          DateTime.to_iso8601(india),
          DateTime.to_iso8601(DateTime.shift_zone!(india, "Etc/UTC")),
          {west.time_zone, DateTime.to_unix(west), inspect(west) =~ "-03:00"},
          inspect(set),
          Enum.sort(MapSet.union(MapSet.put(set, 3), MapSet.new([4]))),
          {MapSet.equal?(set, MapSet.new([1, 2])), 1 in set, MapSet.subset?(set, set)}
        ]
    """
    india = datetime(2026, 1, 2, 5, 30, tzinfo=INDIA)
    west = datetime(1970, 1, 1, tzinfo=timezone(timedelta(hours=-3)))
    assert from_term(evaluate(code, to_term((india, west, {1, 2})))) == [
        "2026-01-02T05:30:00.000000+05:30",
        "2026-01-02T00:00:00.000000Z",
        ("Etc/GMT+3", 3 * 3600, True),
        "MapSet.new([1, 2])",
        [1, 2, 3, 4],
        (True, True, True),
    ]


def test_elixir_accepts_what_only_python_distinguishes(evaluate):
    code = """
        {utc, repeated} = input
        {
          utc == ~U[2026-01-02 00:00:00.000000Z],
          NaiveDateTime.to_iso8601(repeated),
          NaiveDateTime.diff(repeated, ~N[2026-10-25 02:00:00]),
          ~U[2026-01-02 00:00:00Z]
        }
    """
    utc = datetime(2026, 1, 2, tzinfo=ZoneInfo("UTC"))
    repeated = datetime.combine(date(2026, 10, 25), time(2, 30, fold=1))
    *results, from_elixir = from_term(evaluate(code, to_term((utc, repeated))))
    assert results == [True, "2026-10-25T02:30:00.000000", 1800]
    assert from_elixir.tzinfo is UTC


@pytest.mark.parametrize("recent", [True], ids=["recent"])
def test_days_of_a_duration_are_seconds(evaluate):
    code = """
        {
          try do Date.shift(~D[2026-01-02], input) rescue ArgumentError -> :refused end,
          Date.add(~D[2026-01-02], div(input.second, 86_400))
        }
    """
    result = from_term(evaluate(code, to_term(timedelta(days=3))))
    assert result == (Atom("refused"), date(2026, 1, 5))


def test_elixir_values_arrive(evaluate, recent):
    duration = "Duration.new!(week: 1, hour: -2)" if recent else "input"
    code = f"""
        _ = input
        {{
          struct(Point, x: 1, y: 2),
          ~U[2026-01-02 03:04:05Z],
          MapSet.new([:a, "b"]),
          [limit: 5],
          %{{dry_run: true, mode: :fast, tags: ~c"hi"}},
          {duration}
        }}
    """
    annotation = tuple[Point, datetime, set[str], dict[str, int], dict, timedelta | None]
    assert from_term(evaluate(code, None), annotation) == (
        Point(1, 2),
        datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC),
        {"a", "b"},
        {"limit": 5},
        {"dry_run": True, "mode": Atom("fast"), "tags": [104, 105]},
        timedelta(weeks=1, hours=-2) if recent else None,
    )
