"""The values of ``--max-message``."""

import pytest

from barnacle_trio import open_node
from barnacle_trio._node.setup import MESSAGE_OVERHEAD_BYTES
from tests.cli import served
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import assert_fails, barnacle
from tests.support.platforms import needs_posix

pytestmark = pytest.mark.real_time


@needs_posix("a command line of over 32 kB")
@pytest.mark.parametrize(
    ("text", "size", "warns"),
    [
        ("2KiB", 2048, False),
        ("0.05 MB", 50_000, False),
        ("10_000", 10_000, False),
        ("128B", 128, False),
        ("128", 128, True),
    ],
)
async def test_size_applies(nursery, text, size, warns):
    async with open_node(unique("worker"), cookie=COOKIE) as worker:
        await nursery.start(worker.serve, served.echo)
        options = "--node", worker.name, "--max-message", text
        result = await barnacle("call", "echo", "x" * 200_000, *options)

    *warnings, error = result.err.splitlines()
    assert result.code == 1
    assert f"limit is about {size + MESSAGE_OVERHEAD_BYTES}," in error
    assert len(warnings) == warns
    assert ("write 128MiB" in result.err) == warns


async def test_unknown_unit():
    result = await barnacle("call", "echo", "--max-message", "128M")
    assert_fails(result, 2, "expects bytes, or a size such as 128MiB, got '128M'")
