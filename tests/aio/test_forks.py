"""A child that was forked from an open `aio` block cannot use `aio`."""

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
    return result.out


@pytest.mark.slow
@pytest.mark.parametrize("client_kind", ["aio", "inherited"])
async def test_forked_child_raises(node, nursery, client_kind):
    output = await child_output(node, nursery, "fork", client_kind, "open")
    assert output.startswith("this process was forked")
    assert "multiprocessing.get_context('spawn')" in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start_method", "client_kind", "block"),
    [("spawn", "aio", "open"), ("fork", "aio", "closed"), ("fork", "blocking", "open")],
)
async def test_child_works(node, nursery, start_method, client_kind, block):
    assert await child_output(node, nursery, start_method, client_kind, block) == "42\n"
