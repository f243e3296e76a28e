"""A child that was forked from an open `aio` block is warned when it uses `aio`."""

import sys

import pytest

from tests.aio import forking_program
from tests.support.cli_lab import environ
from tests.support.platforms import needs_posix
from tests.support.process import run_program

pytestmark = [pytest.mark.real_time, needs_posix("fork")]


async def child_output(node, nursery, *arguments):
    await nursery.start(node.serve, forking_program.answer)
    command = (sys.executable, "-m", forking_program.__name__, node.name, *arguments)
    async with run_program(*command, env=environ()) as program:
        result = await program.end(None)
    assert result.code == 0, result
    assert "was forked" not in result.err  # The fork itself must not cause the warning.
    return result.out


async def test_forked_child_is_warned(node, nursery):
    output = await child_output(node, nursery, "fork", "aio", "open")
    assert output.startswith("WARNING this process was forked")
    assert "multiprocessing.get_context('spawn')" in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start_method", "client_kind", "block"),
    [("spawn", "aio", "open"), ("fork", "aio", "closed"), ("fork", "blocking", "open")],
)
async def test_child_works_without_a_warning(node, nursery, start_method, client_kind, block):
    assert await child_output(node, nursery, start_method, client_kind, block) == "42\n"
