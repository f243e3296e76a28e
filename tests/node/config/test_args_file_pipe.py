"""``-args_file`` can name a pipe."""

import os
import shlex
from contextlib import asynccontextmanager

import pytest
import trio

from barnacle_trio import ConfigurationError, NodeOptions, epmd, open_client_node, open_node
from tests.cli import served
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import assert_fails, barnacle, environ, running
from tests.support.platforms import needs_posix
from tests.support.tls_lab import Lab

pytestmark = [pytest.mark.real_time, needs_posix("a named pipe")]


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


def replace_pipe(descriptor, flags):
    """Make a descriptor the read end of a new pipe that contains ``flags``."""
    read_end, write_end = os.pipe()
    os.write(write_end, shlex.join(flags).encode())
    os.close(write_end)
    os.dup2(read_end, descriptor)
    os.close(read_end)


@asynccontextmanager
async def running_with_piped(flags, *arguments, **variables):
    """Run a command whose ``-args_file`` is a pipe that contains ``flags``."""
    env = environ(ERL_FLAGS="-args_file /dev/stdin", **variables)
    async with running(*arguments, env=env) as program:
        await program.write(shlex.join(flags))
        await program.stdin.aclose()
        yield program


@pytest.fixture
async def tls_node(tmp_path):
    """A node that accepts only TLS, and the flags that its peers need."""
    lab = Lab(tmp_path)
    tls = lab.options()
    async with open_node(unique("tls"), cookie=COOKIE, tls=tls) as node:
        yield node, lab.flags(tls)[:4]


async def test_command_with_a_name_reports_a_missing_file():
    env = environ(ERL_FLAGS="-args_file missing/vm.args")
    result = await barnacle("run", "--name", unique("run"), "local-epmd", env=env)
    assert_fails(result, 2, "-args_file 'missing/vm.args'")


async def test_node_without_a_name_reads_the_pipe(pipe):
    async with open_node(cookie=COOKIE) as node:
        assert node.name == "piped@127.0.0.1"


async def test_tls_flags_apply_to_a_named_node(tls_node, pipe):
    node, flags = tls_node
    replace_pipe(pipe, flags)
    async with open_node(unique("named"), cookie=COOKIE) as named:
        assert await named.ping(node.name)


async def test_command_takes_its_name_from_the_pipe(node):
    name = unique("piped")
    async with running_with_piped(["-name", name], "run", "local-epmd") as program:
        await program.line(f"{name} is a node")
        assert await node.ping(name)


async def test_tls_flags_apply_to_serve_and_call(tls_node):
    node, flags = tls_node
    name = unique("worker")
    async with running_with_piped(flags, "serve", served.__name__, BARNACLE_NAME=name) as worker:
        await worker.line(" serves ")
        assert await node.ping(name)

        async with running_with_piped(flags, "call", "echo", "--node", name) as call:
            result = await call.end(None)
        assert result.code == 0, result


async def test_tls_flags_apply_to_a_client(tls_node, pipe):
    node, flags = tls_node
    replace_pipe(pipe, flags)
    async with open_client_node(epmd([node.name]), cookie=COOKIE) as client:
        assert await client.ping(node.name)


def test_flags_do_not_pass_to_another_pipe_with_the_same_path(pipe):
    assert NodeOptions.from_erl_flags().name == "piped@127.0.0.1"
    replace_pipe(pipe, [])
    with pytest.raises(ConfigurationError, match="-name"):
        NodeOptions.from_erl_flags()


async def test_named_pipe_can_give_each_node_new_flags(fifo_env, tmp_path):
    env = fifo_env | {"ERL_ZFLAGS": "-name default@127.0.0.1"}
    for flags, name in ("-name a@127.0.0.1", "a"), ("-name b@127.0.0.1", "b"), ("", "default"):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.Path(tmp_path / "vm.args").write_text, flags)
            options = await trio.to_thread.run_sync(NodeOptions.from_erl_flags, env)
        assert options.name.basename == name
