"""Ctrl-C must not arrive while the library starts, parks or wakes a task."""

import sys

import pytest
import trio

from tests.calls.remote.shop import open_cluster
from tests.support import busy_program

FRAGILE = {
    trio.lowlevel.wait_task_rescheduled.__code__,
    trio.Nursery.start.__code__,
}


@pytest.mark.slow
async def test_calls_and_streams_schedule_tasks_only_under_protection():
    unprotected = set()

    def check(frame, event, _argument):
        if event != "call" or trio.lowlevel.currently_ki_protected():
            return
        caller = frame.f_back
        is_ours = caller.f_globals["__name__"].startswith("barnacle_trio.")
        if is_ours and (frame.f_code in FRAGILE or frame.f_code.co_name == "started"):
            unprotected.add(caller.f_code.co_qualname)

    async with open_cluster(*busy_program.SERVED) as (caller, _):
        previous = sys.getprofile()
        sys.setprofile(check)
        try:
            for function in busy_program.USED:
                await busy_program.use(caller, function)
        finally:
            sys.setprofile(previous)

    assert not unprotected
