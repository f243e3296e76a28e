"""Worker processes while all of Trio's threads are in use, and the tracebacks of their errors."""

import os
import traceback

import pytest
import trio

from barnacle_trio import in_process
from barnacle_trio._execution.busy_threads import skip_thread_queue
from barnacle_trio._execution.process_pool import ProcessPool
from tests.support.platforms import needs_posix
from tests.support.process import is_running

pytestmark = pytest.mark.real_time
needs_shared_pipes = needs_posix("two event loops cannot use one pipe")


@pytest.fixture
async def no_free_thread(nursery):
    """Take the only token of Trio's default limiter, and let another task wait for it."""
    limiter = trio.to_thread.current_default_thread_limiter()
    limiter.total_tokens = 1
    limiter.acquire_on_behalf_of_nowait("a busy thread")
    nursery.start_soon(trio.to_thread.run_sync, pytest.fail, "the program's limit was exceeded")


@needs_shared_pipes
async def test_process_starts_and_stops_without_a_free_thread(no_free_thread):
    async with trio.open_nursery() as nursery:
        pool = ProcessPool(nursery.start_soon)
        async with pool.borrow("getpid", os.getpid, pool.call_limit) as worker:
            pid = await worker.call(os.getpid)
            assert is_running(pid)
        nursery.cancel_scope.cancel()
    assert not is_running(pid)


@needs_shared_pipes
async def test_cancellation_reaches_the_other_run(no_free_thread):
    endings = []

    async def hang():
        try:
            token.run_sync_soon(scope.cancel)
            await trio.sleep_forever()
        finally:
            endings.append("cleaned up")

    token = trio.lowlevel.current_trio_token()
    with trio.CancelScope() as scope:
        await skip_thread_queue(hang)
    assert scope.cancelled_caught
    assert endings == ["cleaned up"]


@needs_shared_pipes
async def test_error_of_the_other_run_is_not_wrapped(no_free_thread):
    with pytest.raises(ValueError, match="non-negative"):
        await skip_thread_queue(trio.sleep, -1)


def look_up(prices):
    return sum(prices.values()) + 1000 * prices["missing"]


async def test_traceback_underlines_nothing_in_a_process():
    with pytest.raises(KeyError) as raised:
        await in_process(look_up)({})
    _location, *lines = traceback.format_tb(raised.tb)[-1].splitlines()
    assert lines == ['    return sum(prices.values()) + 1000 * prices["missing"]']
    assert "look_up" in str(raised.getrepr())  # pytest can show such a traceback too.
