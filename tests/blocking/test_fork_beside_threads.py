"""A child that is forked during another thread's first blocking call can make calls itself."""

import sys

import pytest

from tests.blocking import forking_threads
from tests.support.cli_lab import environ
from tests.support.platforms import needs_posix
from tests.support.process import run_program

pytestmark = [pytest.mark.real_time, needs_posix("fork")]


@pytest.mark.parametrize(
    "step",
    [
        pytest.param(step.__name__, marks=pytest.mark.slow if number else ())
        for number, step in enumerate(forking_threads.STEPS)
    ],
)
async def test_child_does_not_hang(step):
    command = (sys.executable, "-m", forking_threads.__name__, step)
    async with run_program(*command, env=environ()) as program:
        result = await program.end(None)
    assert result.out == "child: 0\n", result
