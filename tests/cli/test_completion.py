"""Tab completion, in real shells."""

import os
import re
import socket

import pytest

from barnacle_trio import open_node
from tests.support.beam import COOKIE
from tests.support.cli_lab import barnacle, environ, server
from tests.support.cli_server import CLIENT
from tests.support.platforms import needs_linux
from tests.support.process import run_program, write_python_executable
from tests.support.programs import require_program

SHELLS = {
    "bash": (
        ["--norc", "--noprofile", "-i"],
        "bind 'set enable-bracketed-paste off'; eval \"$(barnacle completion bash)\"",
    ),
    "zsh": (
        ["-f", "-i"],
        'bindkey -e; unset zle_bracketed_paste; eval "$(barnacle completion zsh)"',
    ),
    "fish": (["--no-config", "-i"], "barnacle completion fish | source"),
}
HOME, END = "\x01", "\x05"  # Ctrl-A and Ctrl-E


async def enter(shell, line, expected):
    """Type a line, and wait until the output matches ``expected``."""
    begin = len(shell.out)
    await shell.write(f"{line}\n")
    return await shell.wait(lambda: re.search(expected, shell.out[begin:]))


@pytest.mark.parametrize(
    "name", ["bash", *(pytest.param(name, marks=pytest.mark.slow) for name in ("zsh", "fish"))]
)
@needs_linux("setsid, and the fork server of the tests")
async def test_completion_in_shell(name, tmp_path):
    for file in ("cookie.txt", "my cookie", "a$b", ".bin/barnacle", "sub/file"):
        (tmp_path / file).parent.mkdir(exist_ok=True)
        (tmp_path / file).touch(0o755)
    write_python_executable(tmp_path / ".bin/barnacle", CLIENT.format(path=server()))
    options, setup = SHELLS[name]
    path = f"{tmp_path}/.bin{os.pathsep}{os.environ['PATH']}"
    # An interactive shell needs its own controlling terminal.
    command = ("setsid", "--ctty", require_program(name), *options)
    env = environ(tmp_path, PATH=path, TERM="xterm")
    async with (
        open_node("shop@127.0.0.1", cookie=COOKIE),
        run_program(*command, cwd=tmp_path, env=env, terminal=True) as shell,
    ):
        await enter(shell, f"stty cols 250 rows 50; {setup}; echo rea''dy", "ready")
        for line, *words in (
            ("dis", "discover"),
            ("run --pru", "run", "--prune"),  # the common prefix with --prune-after
            ("run --prune=dis", "run", "--prune=discovered"),
            ("discover local-epmd node-f", "discover", "local-epmd", "node-file:"),
            ("ping a@127", "ping", "a@127.0.0.1"),
            ("ping sh", "ping", "shop@"),
            ("cor\tsh", "cordon", "shop@"),
            ("unc\tsh", "uncordon", "shop@"),
            ("ping sh\t127", "ping", "shop@127.0.0.1"),
            ("call f --node a@127", "call", "f", "--node", "a@127.0.0.1"),
            ("call f --node=a@127", "call", "f", "--node=a@127.0.0.1"),
            ("serve app --strategy local-e", "serve", "app", "--strategy", "local-epmd"),
            ("run epmd:a@h --fallback gos", "run", "epmd:a@h", "--fallback", "gossip"),
            ("run ep\ta@h,sh\t127", "run", "epmd:a@h,shop@127.0.0.1"),
            ("sto\tpla", "store", "planned"),
            ("store drop id --sto", "store", "drop", "id", "--store"),
            ("help erl", "help", "erlang-hosts"),
            ("ping --cookie-file my\\ c", "ping", "--cookie-file", "my cookie"),
            ("ping --cookie-file a", "ping", "--cookie-file", "a$b"),
            ("ping --cookie-file su\tf", "ping", "--cookie-file", "sub/file"),
            ("ping --cookie-file ~/coo", "ping", "--cookie-file", f"{tmp_path}/cookie.txt"),
        ):
            # Press Tab, then wrap the line in a printf that shows the resulting words.
            typed = f"barnacle {line}\t{HOME}printf '<%s>' {END} END"
            shown = await enter(shell, typed, "((?:<[^<>%]*>)+)<END>")
            assert re.findall("<([^<>]*)>", shown[1]) == ["barnacle", *words]


async def candidates(*words):
    result = await barnacle("__complete", *words)
    assert (result.code, result.err) == (0, "")
    return result.out.partition("begin\n")[2].splitlines()


async def test_nodes_without_a_port_mapper():
    assert await candidates("ping", "") == []
    assert f"a@{socket.gethostname()}" in await candidates("ping", "a@")


async def test_only_some_strategies_take_nodes():
    assert await candidates("run", "dns:a@") == []
    assert await candidates("run", "nonsense:a@") == []
