"""Only a node that applies the flags of ``erl`` reads a pipe that ``-args_file`` names."""

import os
import shlex

import pytest

from barnacle_trio import open_node
from tests.cli import served
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import assert_fails, barnacle, environ, run_python, running, serving
from tests.support.platforms import needs_posix

pytestmark = [pytest.mark.real_time, needs_posix("a named pipe")]

NAMED_NODE = """
import sys, trio, barnacle_trio

async def main():
    async with barnacle_trio.open_node(sys.argv[1]):
        print("open")

trio.run(main)
"""


@pytest.fixture
def fifo_env(tmp_path):
    """An environment whose flags name a pipe without a writer, so that opening it would block."""
    os.mkfifo(tmp_path / "vm.args")
    return environ(ERL_FLAGS=shlex.join(["-args_file", str(tmp_path / "vm.args")]))


@pytest.fixture
def pipe(monkeypatch):
    """The read end of a pipe with a node name, as a shell makes it for ``-args_file <(...)``."""
    read_end, write_end = os.pipe()
    os.write(write_end, b"-name piped@127.0.0.1")
    os.close(write_end)
    monkeypatch.setenv("ERL_FLAGS", f"-args_file /dev/fd/{read_end}")
    yield read_end
    os.close(read_end)


async def test_named_node_does_not_block(fifo_env):
    async with run_python("-c", NAMED_NODE, unique("named"), env=fifo_env) as program:
        assert (await program.end(None)).out == "open\n"


async def test_commands_with_a_name_do_not_block(fifo_env, node):
    name = unique("run")
    async with (
        running("run", "--name", name, "local-epmd", env=fifo_env) as program,
        serving(served.__name__, "--name", unique("worker"), env=fifo_env) as worker,
    ):
        await program.line(f"{name} is a node")
        assert await node.ping(name)
        assert await node.ping(worker.name)


async def test_command_with_a_name_still_reports_a_missing_file():
    env = environ(ERL_FLAGS="-args_file missing/vm.args")
    result = await barnacle("run", "--name", unique("run"), "local-epmd", env=env)
    assert_fails(result, 2, "-args_file 'missing/vm.args'")


async def test_named_node_leaves_the_content(pipe):
    async with open_node(unique("named"), cookie=COOKIE):
        assert os.read(pipe, 100) == b"-name piped@127.0.0.1"


async def test_node_without_a_name_reads_the_pipe(pipe):
    async with open_node(cookie=COOKIE) as node:
        assert node.name == "piped@127.0.0.1"
