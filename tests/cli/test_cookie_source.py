"""Every command takes its cookie from the option, the variable, the flags, or else the file."""

import pytest

from barnacle_trio import open_node
from tests.cli import served
from tests.support.beam import unique
from tests.support.cli_lab import assert_fails, barnacle, environ, serving

pytestmark = pytest.mark.real_time

FLAG_COOKIE = "the_cookie_in_the_flags"
HOME_COOKIE = "the_cookie_in_the_home"


@pytest.fixture
def env(tmp_path):
    """An environment with one cookie in ``ERL_FLAGS``, and another in ``~/.erlang.cookie``."""
    cookie_file = tmp_path / ".erlang.cookie"
    cookie_file.write_text(HOME_COOKIE)
    cookie_file.chmod(0o400)
    return environ(tmp_path, BARNACLE_COOKIE=None, ERL_FLAGS=f"-setcookie {FLAG_COOKIE}")


@pytest.mark.parametrize("name_source", ["variable", "flags", "option", "default"])
async def test_serve_uses_the_flag(env, name_source):
    name = unique("worker")
    arguments = ["--name", name] if name_source == "option" else []
    if name_source == "variable":
        env["BARNACLE_NAME"] = name
    if name_source == "flags":
        env["ERL_FLAGS"] += f" -name {name}"

    async with (
        open_node(unique("peer"), cookie=FLAG_COOKIE) as peer,
        serving(served.__name__, *arguments, env=env) as worker,
    ):
        assert await peer.ping(worker.name)


@pytest.mark.parametrize("command", ["ping", "status", "doctor", "functions"])
async def test_command_uses_the_flag(env, command):
    async with open_node(unique("peer"), cookie=FLAG_COOKIE) as peer:
        result = await barnacle(command, peer.name, env=env)
    assert result.code == 0, result


@pytest.mark.parametrize("command", ["ping", "status", "doctor"])
async def test_command_uses_the_cookie_of_its_peer(command):
    async with open_node(unique("peer"), cookie=FLAG_COOKIE) as peer:
        env = environ(BARNACLE_COOKIE=None, ERL_FLAGS=f"-setcookie {peer.name} {FLAG_COOKIE}")
        result = await barnacle(command, peer.name, env=env)
    assert result.code == 0, result


async def test_option_and_variable_precede_the_flag(env):
    async with open_node(unique("peer"), cookie="its_own") as peer:
        env["BARNACLE_COOKIE"] = "its_own"
        assert (await barnacle("ping", peer.name, env=env)).code == 0

        env["BARNACLE_COOKIE"] = "another"
        assert (await barnacle("ping", peer.name, "--cookie", "its_own", env=env)).code == 0


@pytest.mark.parametrize("command", ["ping", "status", "doctor"])
async def test_command_refuses_an_unexpanded_cookie(node, command):
    result = await barnacle(command, node.name, env=environ(BARNACLE_COOKIE="${COOKIE}"))
    assert_fails(result, 2, "was not expanded")
