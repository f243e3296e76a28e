"""Tests for `node_file`, including files that change and disks that hang."""

import gc
import threading
from functools import partial

import pytest
import trio

from barnacle_trio import ConfigurationError, DiscoveryError
from barnacle_trio._core import strategy as _strategy
from barnacle_trio.strategies import _files as files
from barnacle_trio.strategies import node_file
from barnacle_trio.strategies._files import (
    MAX_BAD_LINES,
    MAX_FILE_BYTES,
    read_file,
    read_regular_file,
)
from tests.support.process import WAIT_TIMEOUT, until
from tests.support.strategies import LOCAL, A, B, ask


@pytest.fixture
def path(tmp_path):
    return tmp_path / "nodes.txt"


def write(path, content):
    path.write_bytes(content.encode() if isinstance(content, str) else content)


def test_path_argument():
    with pytest.raises(
        ConfigurationError, match=r"path must be a string or a path-like object, got \['a@h'\]"
    ):
        node_file(["a@h"])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("ends", ["\n", "\r\n", "\r"])
async def test_editor_encodings_are_read(path, encoding, ends):
    for text in (
        f"{A}\n{B}\n",
        f"{A}\n{B}",
        f"# caf\u00e9\n\n  {A}  # the first\n\t{B}\t\n\n#{LOCAL}\n",
        f"{A}\n{A}\n{B} \n",
    ):
        write(path, text.replace("\n", ends).encode(encoding))
        answer = await ask(node_file(path))
        assert (answer.kind, answer.nodes) == ("complete", {A, B})


@pytest.mark.parametrize(
    ("content", "kind", "nodes", "reason"),
    [
        (LOCAL, "complete", {LOCAL}, None),  # A cluster of one lists only itself.
        ("a#1@h #2\n", "complete", {"a#1@h"}, None),
        (f"# nodes\n{A}\n\nb, {B}\n{B}\n", "partial", {A, B}, f":4: 'b, {B}' is not a node name: "),
        *(
            (f"{A}\n{line}\n", "partial", {A}, f":2: {line!r} is not a node name: ")
            for line in (f"{B},", f"{B};", f'"{B}"', f"- {B}", f"{A} {B}")
        ),
        ("", "failed", set(), " lists no nodes"),
        ("\n \n", "failed", set(), " lists no nodes"),
        ("# none\n", "failed", set(), " lists no nodes"),
        (b"\xef\xbb\xbf", "failed", set(), " lists no nodes"),
        (None, "failed", set(), ": No such file or directory"),
        ("a@h\n".encode("utf-16-le"), "failed", set(), ": it contains NUL bytes, as UTF-16 does"),
        (b"a@h\n# B\xfcro\n", "failed", set(), ": line 2 is not UTF-8 text: save the file as"),
        (b"a@h\n" * MAX_FILE_BYTES, "failed", set(), f": it is longer than {MAX_FILE_BYTES} bytes"),
        ("nonsense\n" * 100_000, "failed", set(), f"; and {MAX_BAD_LINES - 2} more"),
    ],
)
async def test_nodes_and_errors(path, content, kind, nodes, reason):
    if content is not None:
        write(path, content)
    answer = await ask(node_file(path))
    assert (answer.kind, answer.nodes) == (kind, nodes)
    if reason is None:
        assert answer.error is None
    else:
        assert answer.error.reason.startswith(str(path))
        assert reason in answer.error.reason


class Disk:
    """A fake disk on which reading one file hangs until the disk recovers."""

    def __init__(self, mute):
        self.mute = mute
        self.back = threading.Event()
        self.asked = []

    def read(self, path, limit):
        self.asked.append(path)
        if path == self.mute:
            self.back.wait(WAIT_TIMEOUT)
        return read_regular_file(path, limit)

    async def read_and_give_up(self):
        """Start reading the hanging file, and cancel the read once it blocks."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read, self.mute)
            await trio.testing.wait_all_tasks_blocked()
            await until(lambda: self.asked)  # Wait for the thread to start.
            nursery.cancel_scope.cancel("the read is blocked")


read = partial(read_file, limit=100)


@pytest.fixture
def disk(tmp_path, monkeypatch):
    for name in ("mute", "good"):
        (tmp_path / name).write_text(name)
    disk = Disk(tmp_path / "mute")
    monkeypatch.setattr(files, "read_regular_file", disk.read)
    yield disk
    disk.back.set()


async def test_hanging_disk_uses_one_thread(disk, tmp_path):
    limiter = trio.to_thread.current_default_thread_limiter()
    for _ in range(int(limiter.total_tokens) + 1):
        await disk.read_and_give_up()
    assert limiter.borrowed_tokens == 0
    assert await read(tmp_path / "good") == b"good"
    async with trio.open_nursery() as nursery:
        found = []

        async def wait():
            found.append(await read(disk.mute))

        for _ in range(3):
            nursery.start_soon(wait)
        await trio.testing.wait_all_tasks_blocked()
        assert disk.asked.count(disk.mute) == 1
        disk.back.set()
    assert found == [b"mute"] * 3, "the file is reread after the disk recovers"


async def test_no_state_is_leaked_per_file(disk, tmp_path):
    def kept():
        gc.collect()  # A traceback may still hold references.
        return set(_strategy._limiters.get())

    assert await read(tmp_path / "good") == b"good"
    with pytest.raises(DiscoveryError, match="No such file"):
        await read(tmp_path / "absent")
    await disk.read_and_give_up()
    await until(lambda: kept() == {disk.mute})  # A thread releases its entry a moment later.
    disk.back.set()
    await read(disk.mute)
    await until(lambda: not kept())
