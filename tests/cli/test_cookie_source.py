"""Each command takes its cookie from where its help says."""

import re

import pytest

from barnacle_trio import open_node
from tests.cli import served
from tests.support.beam import unique
from tests.support.cli_lab import barnacle, environ, output, serving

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


@pytest.mark.parametrize("command", ["serve", "status"])
async def test_help_says_which_commands_use_the_flag(command):
    words = re.sub(r"[│|\s]+", " ", await output(command, "--help"))  # without the box
    assert (
        "the cookie comes from ~/.erlang.cookie. Only run and serve prefer "
        '"-setcookie COOKIE" in ERL_FLAGS to that file, and only if the '
        "node's name comes from BARNACLE_NAME or from ERL_FLAGS."
    ) in words


@pytest.mark.parametrize(
    ("name_source", "cookie"),
    [
        ("variable", FLAG_COOKIE),
        ("flags", FLAG_COOKIE),
        ("option", HOME_COOKIE),
        ("default", HOME_COOKIE),
    ],
)
async def test_cookie_of_serve_depends_on_its_name(env, name_source, cookie):
    name = unique("worker")
    arguments = ["--name", name] if name_source == "option" else []
    if name_source == "variable":
        env["BARNACLE_NAME"] = name
    if name_source == "flags":
        env["ERL_FLAGS"] += f" -name {name}"

    async with (
        open_node(unique("peer"), cookie=cookie) as peer,
        serving(served.__name__, *arguments, env=env) as worker,
    ):
        assert await peer.ping(worker.name)


async def test_status_ignores_the_flag(env):
    env["BARNACLE_NAME"] = unique("worker")
    async with open_node(unique("peer"), cookie=HOME_COOKIE) as peer:
        result = await barnacle("status", peer.name, env=env)
    assert result.code == 0, result
