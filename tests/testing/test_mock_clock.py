"""Synchronous functions, which run in threads, under an autojumping clock."""

import threading
import time

import pytest
import trio

from barnacle_trio import epmd, open_barnacle, remember
from barnacle_trio._base.workarounds import mock_clock
from barnacle_trio.strategies import _remember
from barnacle_trio.testing import open_memory_nodes

B = "b@127.0.0.1"


@pytest.fixture(autouse=True)
def patient_clock(monkeypatch):
    """A loaded machine may delay a thread for longer than the default limit."""
    monkeypatch.setattr(mock_clock, "MAX_REAL_TIME", 30)


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0, 0.02])
async def test_timeouts_wait_for_threads(autojump_clock, nursery, seconds):
    def double(number):
        time.sleep(seconds)
        return 2 * number

    def doubles(number):
        yield double(number)

    def strategy(_local):
        time.sleep(seconds)
        return [B]

    async with open_memory_nodes("a@127.0.0.1", B) as (a, b):
        await nursery.start(b.serve_process, "process", double)
        await nursery.start(b.serve_jobs, "job", double)
        await nursery.start(b.serve_stream, "stream", doubles)

        with b.expose({("m", "double"): double}), trio.fail_after(30):
            async with open_barnacle(strategy, a) as barnacle:
                await barnacle.wait_for_nodes(1)

            for _ in range(3):
                assert await a.call(("process", B), 2) == 4
                assert await a.rpc(B, "m", "double", 2) == 4
                assert await a.run_job("job", 2) == 4
                async with a.stream(("stream", B), 2) as items:
                    assert [item async for item in items] == [4]

        await trio.sleep(600)
        assert (autojump_clock.rate, autojump_clock.autojump_threshold) == (0, 0)
        nursery.cancel_scope.cancel()


async def test_clock_jumps_past_a_blocked_thread(autojump_clock, nursery, monkeypatch):
    monkeypatch.setattr(mock_clock, "MAX_REAL_TIME", 0.05)
    release = threading.Event()

    async with open_memory_nodes(B) as (node,):
        await nursery.start(node.serve_process, "blocked", lambda _request: release.wait(30))
        with trio.move_on_after(600) as limit:
            await node.call(("blocked", B), 1)
        release.set()
        assert limit.cancelled_caught
        nursery.cancel_scope.cancel()


async def test_remember_waits_for_its_file(autojump_clock, tmp_path, monkeypatch, caplog):
    replace_file = _remember.replace_file

    def replace_slowly(path, data):
        time.sleep(0.02)
        replace_file(path, data)

    monkeypatch.setattr(_remember, "replace_file", replace_slowly)
    monkeypatch.setattr(_remember, "DISK_TIMEOUT", 30)  # The machine may be busy.
    await remember(epmd([B]), tmp_path / "nodes.json")("a@127.0.0.1")
    assert not caplog.records
    assert B in (tmp_path / "nodes.json").read_text()
