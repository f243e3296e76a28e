"""Tests for `remember`: its answers during an outage, its file, and disk failures."""

import json
import logging
import os
import stat
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio

from barnacle_trio import ConfigurationError, NodeName
from barnacle_trio.strategies import _remember, epmd, remember
from barnacle_trio.strategies._files import MAX_FILE_BYTES
from barnacle_trio.strategies._remember import MAX_NODES, format_memory, parse_memory, replace_file
from tests.support.platforms import WINDOWS, needs_posix
from tests.support.process import until
from tests.support.strategies import DOWN, LOCAL, A, B, C, Source, ask, outcome, partial_error


@pytest.fixture
def file(tmp_path):
    return tmp_path / "nodes.json"


def kept(file):
    return set(parse_memory(file.read_bytes()))


def assert_private(file):
    if not WINDOWS:  # It has no file modes.
        assert stat.S_IMODE(file.stat().st_mode) == 0o600


def files_beside(file):
    return [entry.name for entry in file.parent.iterdir()]


@pytest.fixture
def clock(monkeypatch):
    """Replace the wall clock that `remember` uses."""
    clock = SimpleNamespace(now=1_800_000_000.5)
    clock.time = clock.monotonic = lambda: clock.now
    monkeypatch.setattr(_remember, "time", clock)
    return clock


def test_invalid_arguments(file):
    assert repr(remember(Source([A]), file)) == f"remember(Source(), {str(file)!r})"
    for strategy, path, options, expected_error in (
        ([A], file, {}, "takes strategies"),
        (epmd([A]), 7, {}, "path must be a string or a path-like object"),
        *((epmd([A]), file, {"max_nodes": n}, "max_nodes") for n in (0, MAX_NODES + 1, True, 1.5)),
    ):
        with pytest.raises(ConfigurationError, match=expected_error):
            remember(strategy, path, **options)


async def test_complete_answer_is_stored(file, clock):
    answer = await ask(remember(Source([B, A, LOCAL, "junk"]), file))
    assert (answer.kind, answer.nodes) == ("complete", {A, B, LOCAL})
    assert answer.rejected.keys() == {"junk"}
    assert json.loads(await trio.Path(file).read_bytes()) == {
        "version": 1,
        "nodes": {A: 1_800_000_000, B: 1_800_000_000},
    }
    assert_private(file)
    assert files_beside(file) == [file.name]


# As the first release with `remember` wrote it. Every later release must read it; never change it.
VERSION_1 = b"""{
 "version": 1,
 "nodes": {
  "a@10.0.0.1": 1799999000,
  "b@host.example.com": 1799999000,
  "c@::1": 1799999000
 }
}
"""


async def test_file_of_version_1_opens_whole(file, clock):
    await trio.Path(file).write_bytes(VERSION_1)
    answer = await ask(remember(Source(DOWN), file))
    assert answer.nodes == {"a@10.0.0.1", "b@host.example.com", "c@::1"}
    assert await trio.Path(file).read_bytes() == VERSION_1


@pytest.mark.parametrize("failure", [DOWN, OSError("no route"), trio.TooSlowError()])
async def test_stored_nodes_cover_outage(file, failure):
    answer = await ask(remember(Source(failure), file))
    assert answer.kind == "failed", "there are no nodes to remember"
    assert (answer.error is DOWN) == (failure is DOWN)
    assert not files_beside(file)
    await ask(remember(Source([A, B]), file))
    answer = await ask(remember(Source(failure), file))  # Simulate a restart.
    assert (answer.kind, answer.nodes) == ("partial", {A, B})
    assert answer.error.reason.endswith("; using 2 remembered nodes")


async def test_hang_times_out_and_bug_is_raised(file, steady_clock):
    await ask(remember(epmd([A]), file))
    source = Source(DOWN)
    strategy = remember(source, file)
    await ask(strategy)  # This reads the file, so the short deadline does not apply to the disk.

    source.answer = [B]
    source.after = 1000
    answer = await ask(strategy, within=1)
    assert (answer.kind, answer.nodes) == ("partial", {A})
    assert answer.error.reason == "timed out; using 1 remembered node"
    with pytest.raises(KeyError):
        await ask(remember(Source(KeyError("nodes")), file))


async def test_complete_replaces_partial_extends(file):
    source = Source([A])
    strategy = remember(source, file)
    for answer, given_then, kept_then in (
        ([A], ("complete", {A}), {A}),
        (partial_error(B), ("partial", {A, B}), {A, B}),
        ([C, A, LOCAL], ("complete", {A, C, LOCAL}), {A, C}),
        # The last node of a cluster does not forget the others.
        ([LOCAL], ("complete", {LOCAL}), {A, C}),
        ([], ("complete", set()), {A, C}),
        (DOWN, ("partial", {A, C}), {A, C}),
    ):
        source.answer = answer
        assert await outcome(strategy) == given_then
        assert kept(file) == kept_then
    for answer, reason in (
        (partial_error(A), "half of it; using 1 remembered node"),
        (partial_error(A, C), "half of it"),
    ):
        source.answer = answer
        assert (await ask(strategy)).error.reason == reason


async def test_max_age(file, clock):
    source = Source([A, B])
    strategy = remember(source, file, max_age=100)
    await ask(strategy)
    clock.now += 60
    source.answer = partial_error(B)
    assert await outcome(strategy) == ("partial", {A, B})
    source.answer = DOWN
    for expected in (("partial", {B}), ("failed", set())):
        clock.now += 60
        assert await outcome(strategy) == expected
        assert await outcome(remember(source, file, max_age=100)) == expected
    clock.now -= 1_000_000  # Setting the clock back expires no nodes.
    assert await outcome(remember(source, file, max_age=100)) == ("partial", {A, B})


async def test_max_nodes(file, clock):
    many = [f"n{number:04}@10.0.0.2" for number in range(MAX_NODES + 1)]
    await ask(remember(Source(many), file, max_nodes=MAX_NODES))
    assert len(kept(file)) == MAX_NODES
    source = Source(many[:5])
    strategy = remember(source, file, max_nodes=5)
    await ask(strategy)
    clock.now += 10
    source.answer = partial_error(*many[5:8])
    await ask(strategy)
    source.answer = DOWN
    answer = await ask(strategy)
    assert len(answer.nodes) == 5
    assert set(many[5:8]) < answer.nodes


async def test_writes_on_change_or_interval(file, clock):
    source = Source([A])
    strategy = remember(source, file)
    inode = None
    for answer, seconds, is_written in (
        ([A], 0, True),
        ([A], 0, False),
        ([A], 599, False),
        ([A], 2, True),
        ([A, B], 0, True),
        ([A, B], 0, False),
        (DOWN, 0, False),
    ):
        source.answer = answer
        clock.now += seconds
        await ask(strategy)
        before = inode
        inode = file.stat().st_ino
        assert (inode != before) is is_written
    # After a restart, the first successful answer updates the timestamps.
    await ask(remember(Source([A, B]), file))
    assert file.stat().st_ino != inode


@pytest.mark.parametrize(
    ("content", "expected_error"),
    [
        (b"", "it is not JSON"),
        (b"\xff\xfe\x00", "it is not JSON"),
        (b'{"version": 1, "nodes": {"a@10.0', "it is not JSON"),
        pytest.param(b"[" * 100_000, "it is nested too deeply", id="deep"),
        (b"[]", "it contains no list of nodes"),
        (b'{"version": 1}', 'expected a JSON object under "nodes"'),
        (b'{"version": 1, "nodes": []}', 'expected a JSON object under "nodes"'),
        (b'{"version": 2, "nodes": {}}', "expected format version 1, got 2"),
        (b'{"version": 1, "nodes": {"a b": 1}}', "is not a node name"),
        (b'{"version": 1, "nodes": {"a@b": "now"}}', "'now' is not a timestamp"),
        (b'{"version": 1, "nodes": {"a@b": 1e400}}', "inf is not a timestamp"),
        (b'{"version": 1, "nodes": {"a@b": true}}', "True is not a timestamp"),
        (b'{"version": 1, "nodes": {"a@b": -1}}', "-1 is not a timestamp"),
        pytest.param(
            None,
            "cannot be read, so nodes are not remembered: its permissions are too open (0666)",
            marks=needs_posix("file modes"),
        ),
    ],
)
async def test_untrusted_file_is_logged_once(file, caplog, content, expected_error):
    await trio.Path(file).write_bytes(format_memory({B: 1 << 35}) if content is None else content)
    await trio.Path(file).chmod(0o666 if content is None else 0o600)
    source = Source(DOWN)
    strategy = remember(source, file)
    for _ in range(3):
        assert await outcome(strategy) == ("failed", set())
    [record] = caplog.records
    assert record.levelno == logging.WARNING
    assert record.getMessage().startswith(f"{file} ")
    assert expected_error in record.getMessage()
    if content is not None:
        assert " is ignored because it is invalid: " in record.getMessage()
    source.answer = [A]
    await ask(strategy)
    assert kept(file) == {A}
    assert_private(file)


async def test_disk_failure_and_recovery_are_logged(tmp_path, caplog):
    caplog.set_level(logging.INFO)
    folder = tmp_path / "absent"
    source = Source([A])
    strategy = remember(source, folder / "nodes.json")
    for _ in range(3):
        assert await outcome(strategy) == ("complete", {A})
    source.answer = DOWN
    assert await outcome(strategy) == ("partial", {A}), "the nodes are still remembered in memory"
    source.answer = [A]
    folder.mkdir()
    await ask(strategy)
    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO"]
    assert "cannot be written" in caplog.text
    assert kept(folder / "nodes.json") == {A}


async def test_unencodable_path(caplog):
    assert await outcome(remember(Source([A]), "nodes \ud800.json")) == ("complete", {A})
    assert "cannot be written" in caplog.text


@needs_posix("FIFOs")
async def test_special_file_is_not_replaced(file, caplog):
    os.mkfifo(file)  # This stands in for /dev/null, which root could replace.
    assert await outcome(remember(Source([A]), file)) == ("complete", {A})
    assert file.is_fifo()
    assert caplog.text.count("it is not a regular file") == 1


async def test_full_disk_keeps_old_file(file, monkeypatch):
    source = Source([A])
    strategy = remember(source, file)
    await ask(strategy)
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(28, "No space left on device")))
    source.answer = [B]
    assert await outcome(strategy) == ("complete", {B})
    assert kept(file) == {A}
    assert files_beside(file) == [file.name]


async def test_hanging_disk_delays_only_once(file, monkeypatch, caplog, steady_clock):
    back = threading.Event()
    asked = []

    def hanging(path, data):
        asked.append(path)
        back.wait(20)
        replace_file(path, data)

    source = Source([])
    strategy = remember(source, file)
    await ask(strategy)  # This reads the file, so the short timeout applies only to writing.

    source.answer = [A]
    monkeypatch.setattr(_remember, "DISK_TIMEOUT", 0.5)
    monkeypatch.setattr(_remember, "replace_file", hanging)
    try:
        assert await outcome(strategy) == ("complete", {A})
        await until(lambda: asked)  # Wait for the thread to start.
        monkeypatch.setattr(_remember, "DISK_TIMEOUT", 5)
        begun = trio.current_time()
        for _ in range(4):
            assert await outcome(strategy) == ("complete", {A})
        assert trio.current_time() - begun < 5, "later answers do not wait for it"
        assert asked == [file]
        [line] = caplog.messages
        assert line.endswith("nodes are not remembered: the disk did not respond in time")
    finally:
        back.set()
    await until(lambda: files_beside(file) == [file.name])  # An abandoned thread writes it.
    assert kept(file) == {A}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_editor_encodings_are_read(encoding):
    nodes = {A: 1_800_000_000, B: 5}
    text = format_memory(nodes).decode().replace("\n", "\r\n")
    assert parse_memory(text.encode(encoding)) == nodes


def test_max_nodes_fit_in_file():
    longest = {NodeName(f"{number:0250}@hos"): 2**39 for number in range(MAX_NODES)}
    assert len(format_memory(longest)) <= MAX_FILE_BYTES
