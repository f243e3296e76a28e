"""Tab completion, in real shells and through the completion function."""

import os
import re
import socket
from functools import partial
from pathlib import Path

import pytest

from barnacle_trio import open_node
from barnacle_trio.cli import app, run_command_line
from barnacle_trio.cli._completion import complete, completion_lines
from tests.support.beam import COOKIE, unique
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
    async with run_program(*command, cwd=tmp_path, env=env, terminal=True) as shell:
        await enter(shell, f"stty cols 250 rows 50; {setup}; echo rea''dy", "ready")
        for line, *words in (
            ("dis", "discover"),
            ("run --pru", "run", "--prune"),  # the common prefix with --prune-after
            ("run --prune=dis", "run", "--prune=discovered"),
            ("discover local-epmd node-f", "discover", "local-epmd", "node-file:"),
            ("ping a@127", "ping", "a@127.0.0.1"),
            ("discover 'node-file:my", "discover", "node-file:my cookie"),
            ("ping --cookie-file my\\ c", "ping", "--cookie-file", "my cookie"),
            ("ping --cookie-file a", "ping", "--cookie-file", "a$b"),
            ("ping --cookie-file su", "ping", "--cookie-file", "sub/"),
            ("ping --cookie-file ~/coo", "ping", "--cookie-file", f"{tmp_path}/cookie.txt"),
        ):
            # Press Tab, then wrap the line in a printf that shows the resulting words.
            typed = f"barnacle {line}\t{HOME}printf '<%s>' {END} END"
            shown = await enter(shell, typed, "((?:<[^<>%]*>)+)<END>")
            assert re.findall("<([^<>]*)>", shown[1]) == ["barnacle", *words]


def candidates(*words):
    return [
        line.partition("\t")[0]
        for line in completion_lines(["fish", *words], partial(complete, app))
    ]


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--v", {"--version"}),
        ("help ep", {"epmd"}),
        ("help kubernetes-", {"kubernetes-dns", "kubernetes-dns-srv"}),
        ("run -vv --json e", {"epmd:", "erlang-hosts"}),
        ("run --name x@h --fallback g", {"gossip"}),
        ("run --prune ", {"discovered", "all", "never"}),
        ("names localhost ", {"--port", "--json", "--verbose", "-v"}),
        ("nonsense ", set()),
        ("ping --cookie-file /nonexistent/", set()),
        ("ping ", set()),  # there is no port mapper
    ],
)
def test_candidates(words, expected):
    assert set(candidates(*words.split(" "))) == expected


@pytest.mark.parametrize("arguments", [[], ["csh", "run"], ["bash", ":"]])
def test_invalid_requests(arguments):
    assert completion_lines(arguments, partial(complete, app)) == []


async def test_local_node_names():
    """The port mapper knows only base names, so the host is completed separately."""
    name = unique("py")
    basename = name.partition("@")[0]
    async with open_node(name, cookie=COOKIE):
        for words, expected in (
            (["ping", ""], f"{basename}@"),
            (["run", f"epmd:x@h,{basename[:3]}"], f"epmd:x@h,{basename}@"),
        ):
            result = await barnacle("__complete", "fish", *words)
            assert (result.code, result.out) == (0, f"{expected}\t\n")
    assert f"a@{socket.gethostname()}" in candidates("ping", "a@")
    assert "epmd:a@h,b@127.0.0.1" in candidates("run", "epmd:a@h,b@1")


@needs_linux("file names that are not Unicode")
def test_non_utf8_file_name(tmp_path, monkeypatch, capfdbinary):
    Path(os.fsdecode(bytes(tmp_path) + b"/B\xfcro")).touch()
    monkeypatch.chdir(tmp_path)
    assert run_command_line(["__complete", "fish", "discover", "node-file:B"]) == 0
    assert capfdbinary.readouterr().out == b"node-file:B\xfcro\t\n"
