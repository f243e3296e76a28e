"""The rate at which a worker logs the exceptions of a remote function."""

import pytest
import trio

from barnacle_trio import RemoteError, remote
from tests.calls.remote.shop import open_cluster


@remote
async def broken() -> None:
    raise KeyError


async def fail_after(delays):
    async with open_cluster(broken) as (caller, _):
        for delay in delays:
            await trio.sleep(delay)
            with pytest.raises(RemoteError):
                await caller.run(broken)


async def test_ten_errors_a_minute_are_all_logged(autojump_clock, caplog):
    await fail_after([6] * 30)
    assert caplog.text.count("a call failed") == 30


async def test_errors_that_are_not_logged_are_counted_after_each_burst(autojump_clock, caplog):
    await fail_after([0] * 15 + [100] + [0] * 19 + [100])
    counts = [record.args[1] for record in caplog.records if " more call(s)" in record.getMessage()]
    assert counts == [4, 9]
