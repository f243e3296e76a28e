"""The commands ``cordon`` and ``uncordon``."""

import pytest

from barnacle_trio import open_node
from tests.cli import served
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import assert_fails, barnacle, output, running, serving

pytestmark = pytest.mark.slow


async def test_worker_goes_out_of_service_and_back(tmp_path):
    gate = tmp_path / "gate"
    async with (
        serving(served.__name__) as worker,
        running("call", "wait_in_thread", gate) as call,
    ):
        await worker.line("waiting in")
        assert "still has work" in await output("cordon", worker.name, "--grace", 0, code=3)
        gate.touch()
        assert "is cordoned" in await output("cordon", worker.name)
        assert (await call.end(None)).code == 0

        assert_fails(await barnacle("call", "echo"), 1, "is cordoned", "barnacle uncordon")
        assert await output("call", "echo", "--node", worker.name)
        assert await output("call", "count", 1, "--node", worker.name) == "0\n"
        for command in (["status", worker.name], ["functions"], ["functions", worker.name]):
            assert f"{worker.name} is cordoned or draining" in await output(*command, code=3)

        assert "is in service" in await output("uncordon", worker.name)
        assert await output("call", "echo")
        assert "cordoned" not in await output("status", worker.name, code=0)


@pytest.mark.parametrize("action", ["cordon", "uncordon"])
async def test_program_must_allow_it(action):
    async with open_node(unique("program"), cookie=COOKIE) as node:
        assert_fails(await barnacle(action, node.name), 1, "open_node(allow_cordon=True)")


async def test_beam_node_cannot_be_cordoned(beam):
    assert_fails(await barnacle("cordon", beam.name), 1, "only Python nodes")


async def test_invalid_grace_is_a_usage_error():
    assert_fails(await barnacle("cordon", "a@127.0.0.1", "--grace=-1"), 2, "--grace")
