"""`barnacle call`, against a real worker."""

import json
import math
import signal
from datetime import UTC, datetime, timedelta
from typing import Any

import numpy as np
import pytest

from barnacle_trio import Atom, ConfigurationError, to_term
from barnacle_trio.cli._call import parse_arguments
from barnacle_trio.cli._json import format_term
from barnacle_trio.etf import decode, encode
from tests.cli import served
from tests.support.beam import unique
from tests.support.cli_lab import (
    assert_fails,
    barnacle,
    environ,
    output,
    running,
    serving,
    tls_flags,
)
from tests.support.tls_lab import Lab


@pytest.fixture
async def worker():
    async with serving(served.__name__, "--allow", "barnacle_*") as worker:
        yield worker


def test_arguments_are_json_or_strings():
    words = ["1", "true", '"1"', "fig", "NaN", "", "1+1=2", '"a=b"', '{"a": "="}', "n=[1]", "s=a=b"]
    assert parse_arguments(words) == (
        [1, True, "1", "fig", "NaN", "", "1+1=2", "a=b", {"a": "="}],
        {"n": [1], "s": "a=b"},
    )


@pytest.mark.parametrize(
    ("words", "message"), [(["a=1", "a=2"], "given twice"), (["[" * 100_000], "nested too deeply")]
)
def test_bad_arguments(words, message):
    with pytest.raises(ConfigurationError, match=message):
        parse_arguments(words)


@pytest.mark.parametrize(
    ("value", "annotation", "expected"),
    [
        ({"a": (1, None, 2.5), 3: {2, 1}}, Any, '{"a": [1, null, 2.5], "3": [1, 2]}'),
        ([math.nan, Atom("ok"), b"text"], Any, '["nan", "ok", "text"]'),
        (datetime(2030, 1, 2, tzinfo=UTC), datetime, '"2030-01-02T00:00:00+00:00"'),
        (timedelta(seconds=90), timedelta, '"0:01:30"'),
        (np.array([[0.5, np.inf]], np.float32), np.ndarray, '[[0.5, "inf"]]'),
        ("Zoë\n\x1b\x9b\u202e", str, r'"Zoë\n\u001b\u009b\u202e"'),
    ],
)
def test_results_are_one_line_of_json(value, annotation, expected):
    assert format_term(decode(encode(to_term(value, annotation)))) == expected


async def test_calls_any_local_worker(worker):
    printed = await output("call", "echo", "fig", "-5", "n=[1, null]")
    assert json.loads(printed) == {"args": ["fig", -5], "kwargs": {"n": [1, None]}}


async def test_typed_functions(worker):
    assert await output("call", "move", '{"x": 1}', "by=2") == '{"x": 3, "y": 0.0}\n'
    assert json.loads(await output("call", "order")) == [
        {"item": "fig", "price": "1.50", "due": "2030-01-02"},
        "base64:/wA=",
    ]


async def test_stream(worker):
    assert await output("call", "count", "3") == "0\n1\n2\n"
    result = await barnacle("call", "count", "2")
    assert_fails(result, 1, "ValueError: two is unlucky")
    assert result.out == "0\n1\n"


async def test_errors_of_the_function(worker):
    result = await barnacle("call", "fail")
    assert_fails(result, 1, "KeyError", worker.name)
    verbose = await barnacle("call", "fail", "-v")
    assert "raise KeyError" in verbose.err
    assert "\x1b" not in result.err + verbose.err
    assert_fails(await barnacle("call", "move", '{"x": "a"}'), 1, "point.x: expected int")
    assert_fails(await barnacle("call", "move"), 1, "missing the argument 'point'")


@pytest.mark.slow
async def test_unknown_function(worker):
    assert_fails(await barnacle("call", "mvoe"), 1, "no connected node serves it", "move")


@pytest.mark.slow
async def test_timeout_cancels_the_call(worker):
    result = await barnacle("call", "sleep_on_trio", "--timeout", 3)
    assert_fails(result, 1, "sleep_on_trio() did not finish within 3 s")
    await worker.line("cancelled")


async def test_ctrl_c_cancels_the_call(worker):
    async with running("call", "sleep_on_trio") as call:
        await worker.line("sleeping")
        assert (await call.end(signal.SIGINT)).code == 130
    await worker.line("cancelled")


async def test_node_and_strategy_choose_the_worker(worker, tmp_path):
    call = ("call", "wait_in_thread", tmp_path)
    async with serving(served.__name__) as other:
        for chosen in (worker, other):
            assert await output(*call, "--node", chosen.name) == f"{chosen.process.pid}\n"
            result = await barnacle(*call, env=environ(BARNACLE_STRATEGY=f"epmd:{chosen.name}"))
            assert result.out == f"{chosen.process.pid}\n"


async def test_tls_and_fixed_port(tmp_path, port):
    flags = ("--fixed-port", port, *tls_flags(Lab(tmp_path).options()))
    async with serving(served.__name__, *flags) as worker:
        assert await output("call", "count", "1", "--node", worker.name, *flags) == "0\n"


async def test_unreachable_node():
    name = unique("absent")
    result = await barnacle("call", "echo", "--node", name, "--timeout", 0.5)
    assert_fails(result, 1, "could not connect", name)
