"""The library beside freezegun, Logfire, a jumping clock and ``python -bb``.

Most of these change the whole process, so each scenario runs as a program of its own.
"""

import os
import sys
from pathlib import Path

import pytest
from trio.testing import wait_all_tasks_blocked

from barnacle_trio._node.monitoring.status import HISTORY_LENGTH, StatusCollector
from barnacle_trio.testing import open_memory_nodes
from tests.blocking.programs import require_modules
from tests.support.ports import free_port
from tests.support.process import run_program

pytestmark = pytest.mark.real_time

SCENARIOS = Path(__file__).with_name("tool_scenarios.py")


async def run_scenario(*arguments, **variables):
    command = (sys.executable, "-bb", str(SCENARIOS), *arguments)
    async with run_program(*command, env=os.environ | variables) as program:
        result = await program.end(None)
    assert (result.code, result.out) == (0, "passed\n"), result.err


@pytest.mark.slow
@pytest.mark.parametrize("first_use", ["frozen", "unfrozen"])
async def test_dates_work_during_and_after_a_freeze(first_use):
    require_modules("freezegun")
    await run_scenario("frozen_dates", first_use)


@pytest.mark.slow
async def test_logfire_gets_the_spans_of_a_call(tmp_path):
    require_modules("logfire")
    await run_scenario(
        "logfire_spans", LOGFIRE_CREDENTIALS_DIR=str(tmp_path), PYDANTIC_DISABLE_PLUGINS=""
    )


@pytest.mark.slow
async def test_logfire_gets_the_metrics_of_a_reopened_node(tmp_path):
    require_modules("logfire")
    await run_scenario("logfire_metrics", LOGFIRE_CREDENTIALS_DIR=str(tmp_path))


@pytest.mark.slow
async def test_provider_that_is_set_late_gets_the_metrics_of_a_reopened_node():
    await run_scenario("late_meter_provider")


@pytest.mark.slow
async def test_cookie_variable_and_file_are_compared_without_a_bytes_warning(tmp_path):
    cookie_file = tmp_path / ".erlang.cookie"
    cookie_file.write_text("the-cookie-in-the-file")
    cookie_file.chmod(0o400)
    home = {"HOME": str(tmp_path), "USERPROFILE": str(tmp_path)}
    await run_scenario(
        "opens_node", str(free_port()), BARNACLE_COOKIE="the-cookie-in-the-variable", **home
    )


async def test_bytes_cause_no_bytes_warning():
    await run_scenario("mixes_bytes_and_text")


async def test_clock_jump_does_not_replay_every_step(autojump_clock, monkeypatch):
    steps = []
    monkeypatch.setattr(StatusCollector, "_end_step", lambda _self: steps.append(None))
    async with open_memory_nodes("a@127.0.0.1"):
        await wait_all_tasks_blocked()
        autojump_clock.jump(7 * 24 * 3600)
        await wait_all_tasks_blocked()
    assert HISTORY_LENGTH <= len(steps) <= HISTORY_LENGTH + 1
