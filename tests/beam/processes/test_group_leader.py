"""Logging the output of remote code."""

import logging

import pytest
from hypothesis import given
from trio.testing import wait_all_tasks_blocked

from barnacle_trio._beam.processes import group_leader
from barnacle_trio._beam.processes.group_leader import (
    decode_chardata,
    emulate_io_lib,
    handle_io_request,
)
from barnacle_trio._beam.protocol.control import Send
from barnacle_trio.etf import Atom, ImproperList
from tests.support.terms import terms

A = "a@memory"
B = "b@memory"
FORMAT = Atom("format")

FORMATTED = [
    (b"plain", [], "plain"), (b"~p and ~w~n", [1, Atom("two")], "1 and two\n"),
    (b"~s|~ts|~s", [b"x", [0xFC, b"y"], Atom("z")], "x|\u00fcy|z"), (b"~c~c", [65, 66], "AB"),
    (b"100~~", [], "100~"), (b"~i~p", [1, 2], "2"), (b"~10.3p ~-5s ~*c", [1, b"x", 3, 65], "1 x A"),
    (b"~.*p", [2, 5], "5"), (b"~2..0b", [7], "7"), (b"~p ~p", [1], "1 ?"), (b"~", [], "~"),
    (b"~c", [-1], "-1"),
]  # fmt: skip


@pytest.mark.parametrize(("template", "values", "text"), FORMATTED)
def test_format_approximates_erlang(template, values, text):
    assert emulate_io_lib(FORMAT, [template, values]) == text
    assert emulate_io_lib(FORMAT, [list(template), values]) == text


def test_other_functions_show_arguments():
    assert emulate_io_lib(Atom("write"), [1]) == "1"
    assert emulate_io_lib(FORMAT, [Atom("ok"), []]) == "ok"
    assert emulate_io_lib(FORMAT, [1, 2, 3]) == "1 2 3"


def test_chardata_is_flattened_and_truncated():
    assert decode_chardata([104, [b"i", ImproperList((33,), b"!")]]) == "hi!!"
    assert decode_chardata([0xD800, -1, Atom("x"), 0x110000]) == "\ufffd" * 4
    assert decode_chardata(b"\xff", "latin1") == "\u00ff"
    assert decode_chardata(b"\xff") == "\ufffd"
    assert len(decode_chardata([b"x" * 10_000_000, b"y"])) == group_leader.MAX_REQUEST_CHARACTERS
    assert len(decode_chardata([120] * 1_000_000)) == group_leader.MAX_REQUEST_CHARACTERS


@pytest.mark.slow
@given(terms())
def test_every_request_has_a_reply(term):
    for request in (
        term,
        (Atom("put_chars"), Atom("unicode"), term),
        (Atom("put_chars"), term),
        (Atom("put_chars"), Atom("unicode"), Atom("io_lib"), FORMAT, [b"~p~s~c~*p", [term] * 6]),
        (Atom("put_chars"), Atom("unicode"), Atom("io_lib"), FORMAT, [term, term]),
        (Atom("requests"), [term, term]),
        (Atom("requests"), term),
    ):
        reply, text = handle_io_request(request)
        assert reply is not None
        assert len(text) <= 2 * group_leader.MAX_REQUEST_CHARACTERS


async def test_output_flood_is_rate_limited(autojump_clock, caplog, network):
    caplog.set_level(logging.INFO, "barnacle_trio.io")
    async with network.open_node(A) as a, network.open_node(B) as b, b.open_mailbox() as box:
        await b.connect(A)
        leader = a._runtime.calls._group_leader
        lines = b"\x1b[31mred\n" * 10
        for number in range(50):
            request = (Atom("put_chars"), Atom("unicode"), lines)
            message = (Atom("io_request"), box.pid, number, request)
            b._runtime.processes.emit(a.name, Send(box.pid, leader, message))
        for number in range(50):
            assert await box.receive() == (Atom("io_reply"), number, Atom("ok"))
        await wait_all_tasks_blocked()
        assert len(caplog.records) == group_leader.MAX_LINES_PER_SECOND
        assert all(record.getMessage() == f"[{B}] '\\x1b[31mred'" for record in caplog.records)
        assert await a.ping(B)
