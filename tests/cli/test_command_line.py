"""The command line, run in this process: help, errors and options."""

import ctypes
import errno
import logging
import os
import re
import subprocess
import sys
from importlib.metadata import entry_points, version
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import trio

from barnacle_trio import BarnacleCrashed, ConfigurationError
from barnacle_trio.cli import _run, run_command_line
from barnacle_trio.cli._console import CommandError, configure_logging, describe_failure, one_line
from barnacle_trio.cli._options import CookieOptions, choose_local_host, parse_listen
from barnacle_trio.etf._speed import COMPILED
from barnacle_trio.strategies._spec import KINDS, parse_words
from tests.support.cli_lab import CLOCK, assert_fails, command, environ
from tests.support.platforms import WINDOWS, needs_posix, set_home
from tests.support.ports import free_port
from tests.support.process import ProgramResult

pytestmark = pytest.mark.real_time

COMMANDS = ("demo", "run", "ping", "status", "watch", "page", "names", "discover", "epmd")


@pytest.fixture
def cli(capfd, monkeypatch, tmp_path):
    """Return a function that runs a command. No port mapper is available."""
    for name in ("ERL_FLAGS", "ERL_AFLAGS", "ERL_ZFLAGS", "FORCE_COLOR", "BARNACLE_COOKIE"):
        monkeypatch.delenv(name, raising=False)
    set_home(monkeypatch, tmp_path)
    monkeypatch.setenv("ERL_EPMD_PORT", str(free_port()))
    logger = logging.getLogger("barnacle_trio")
    before = (logger.handlers[:], logger.propagate, logger.level)

    def run(*arguments):
        return ProgramResult(run_command_line(arguments), *capfd.readouterr())

    yield run
    logger.handlers[:], logger.propagate = before[:2]
    logger.setLevel(before[2])


# -- help -----------------------------------------------------------------------------------------


def test_help_command(cli):
    assert cli() == cli("help") == cli("--help")
    assert cli("help", "ping") == cli("ping", "--help")
    dns = cli("help", "dns")
    assert (dns.code, dns.err) == (0, "")
    assert dns.out.startswith(KINDS["dns"].form)
    both = cli("help", "epmd").out
    assert cli("epmd", "--help").out in both
    assert KINDS["epmd"].form in both


@pytest.mark.parametrize("name", COMMANDS)
def test_command_help(cli, name):
    assert f" {name} " in cli().out
    result = cli(name, "--help")
    assert (result.code, result.err) == (0, "")
    assert "\x1b" not in result.out
    words = " ".join(result.out.replace("│", " ").split())
    if name in ("run", "discover"):
        for kind in KINDS.values():
            assert f"{kind.form}: {kind.meaning}" in words
    if name in ("run", "ping"):
        assert "BARNACLE_COOKIE" in words
        assert "~/.erlang.cookie" in words


@pytest.mark.parametrize("columns", ["0", "2"])
def test_help_on_narrow_terminal(cli, columns, monkeypatch):
    monkeypatch.setenv("COLUMNS", columns)
    assert cli("run", "--help").code == 0


def test_version_aliases(cli):
    result = cli("--version")
    assert (result.code, result.out) == (0, f"{version('barnacle-trio')}\n")
    assert ("codec: compiled" if COMPILED else "codec: pure Python") in result.err
    assert cli("version") == cli("-V") == result


@pytest.mark.slow
def test_completion_defaults_to_own_shell(cli, monkeypatch):
    monkeypatch.setenv("SHELL", "/usr/local/bin/fish")
    assert cli("completion") == cli("completion", "fish")
    for other in ("/bin/tcsh", ""):
        monkeypatch.setenv("SHELL", other)
        assert_fails(cli("completion"), 2, "run barnacle completion bash, zsh or fish")


# -- errors ---------------------------------------------------------------------------------------

NO_FILE = ctypes.FormatError(errno.ENOENT).rstrip(".") if WINDOWS else "No such file"
RUN = "run --name x@127.0.0.1"


@pytest.mark.parametrize(
    ("line", "code", "fragment"),
    [
        ("rnu", 2, "unknown command 'rnu': did you mean run?"),
        ("nonsense", 2, "discover, epmd"),
        ("help pnig", 2, "unknown command or strategy 'pnig': did you mean ping?"),
        ("help dsn:my-app.internal", 2, "did you mean dns?"),
        ("help a\nb", 2, "choose from help, version, "),
        ("completion tcsh", 2, '"bash", "zsh", "fish"'),
        (f"{RUN} --nmae x local-epmd", 2, "--nmae"),
        (f"{RUN} --poll-interval soon local-epmd", 2, "soon"),
        (f"{RUN} --poll-interval 0 local-epmd", 2, "poll_interval"),
        ("run local-epmd", 2, "the node has no name: pass --name"),
        ("run --name x local-epmd", 2, "has no '@'"),
        (f"{RUN} --listen here local-epmd", 2, "HOST:PORT"),
        (f"{RUN} --fixed-port 0 local-epmd", 2, "port"),
        (f"{RUN} --failure-timeout -1 local-epmd", 2, "failure"),
        (f"{RUN} --cookie x --allow [ local-epmd", 2, "a '[' is not closed"),
        (f"{RUN} --cookie= local-epmd", 2, "empty"),
        (f"{RUN} --cookie-file no-cookie local-epmd", 2, "no-cookie"),
        ("run --name x@some.host --cookie short local-epmd", 2, "--insecure-cookie"),
        ("ping", 2, "NODE"),
        ("ping x", 2, "has no '@'"),
        ("ping x@127.0.0.1", 1, "pang from x@127.0.0.1: no port mapper answers"),
        ("ping x@no-such-host.invalid", 1, "pang from x@no-such-host.invalid"),
        ("ping x@two..dots", 1, "pang from x@two..dots"),
        ("ping x@127.0.0.1 --tls-cert no.pem --tls-ca no-ca.pem", 2, "no.pem: " + NO_FILE),
        ("names", 1, "no port mapper answers at 'localhost'"),
        ("names --port 70000", 2, "TCP port"),
        ("discover", 2, "no strategy was given"),
        ("discover local-epmd", 1, "discovery failed: no port mapper answers"),
        ("discover dns:my-app.internal", 2, "pass --name, or set it in the strategy"),
        ("discover local-epmd:[a-", 2, "'[a-' matches no node name: a '[' is not closed"),
        ("epmd --port 70000", 2, "TCP port"),
        ("epmd --address here", 2, "must be IP addresses"),
        ("page x@127.0.0.1 --cookie x --port 0", 1, "no port mapper answers"),
        ("doctor nonsense", 2, "is not a node name"),
        ("doctor x@127.0.0.1 --fixed-port 70000", 2, "70000"),
        ("doctor x@127.0.0.1 --timeout 0", 2, "--timeout"),
        ("discover local-epmd --timeout=-1", 2, "--timeout"),
    ],
)
def test_errors_are_one_line(cli, line, code, fragment):
    result = cli(*line.split(" "))
    assert_fails(result, code, fragment)
    assert result.out == ""


def test_doctor_reports_unknown_host(cli):
    result = cli("doctor", "bob@no-such-host.invalid")
    assert_fails(result, 1, "cannot be reached: host: cannot resolve 'no-such-host.invalid'")


def test_traceback_only_when_verbose(cli, monkeypatch):
    monkeypatch.setattr(_run, "names", AsyncMock(side_effect=KeyError("oops")))
    message = "barnacle: internal error: KeyError: 'oops' (use -v for a traceback)\n"
    assert cli("names") == ProgramResult(70, "", message)
    verbose = cli("names", "-v").err
    assert "Traceback" in verbose
    assert verbose.endswith(message)


def crashed():
    error = BarnacleCrashed("too often")
    error.__cause__ = ExceptionGroup("faults", [KeyError("x")])
    return error


@pytest.mark.parametrize(
    ("error", "code", "line"),
    [
        (crashed(), 1, "too often: KeyError: 'x'"),
        (trio.TooSlowError(), 1, "timed out"),
        (BaseExceptionGroup("g", [KeyError("x"), KeyboardInterrupt()]), 130, None),
        (
            ExceptionGroup("g", [ExceptionGroup("h", [CommandError("a")]), CommandError("b")]),
            1,
            "a; b",
        ),
        (ExceptionGroup("g", [CommandError("a"), ConfigurationError("b")]), 2, "b"),
        (OSError(), 1, "OSError"),
    ],
)
def test_describe_failure(error, code, line):
    assert describe_failure(error) == (code, line)


def test_one_line_escapes_and_truncates():
    assert one_line("a\n  b\t\x1b[31mred\x07") == r"a b \x1b[31mred\x07"
    assert len(one_line("x" * 100_000)) < 1100


@pytest.mark.parametrize("long_running", [False, True])
def test_remote_output_is_shown(long_running, cli, capfd):
    configure_logging(0, long_running=long_running)
    logging.getLogger("barnacle_trio.io").info("[a@b] hello")
    logging.getLogger("barnacle_trio.barnacle").info("connected")
    assert re.fullmatch(rf"{CLOCK}\[a@b\] hello\n", capfd.readouterr().err)


SECRET = "made-up-secret"
DSN = f"postgresql://ann:{SECRET}@127.0.0.1:1/shop"


@pytest.mark.parametrize(
    ("arguments", "fragment"),
    [
        (["run", f"--strategy=postgres:c@{DSN}"], "--strategy=..."),
        (["serve", "shop", f"postgres:c@{DSN}"], "expected MODULE or MODULE:FUNCTION"),
        (["discover", "local-epmd", f"--cookie={SECRET}"], "--cookie=..."),
        (["run", f"--cookie {SECRET}", "local-epmd"], "--cookie ..."),
        (["run", f"--cokie={SECRET}", "local-epmd"], "--cokie=..."),
        (["status", "x@127.0.0.1", f"BARNACLE_COOKIE={SECRET}"], "BARNACLE_COOKIE=..."),
        (["ping", DSN], "'postgresql://ann:...' is not a node name"),
        (["status", "http://127.0.0.1:8080"], "'http://127.0.0.1:8080' is not a node name"),
    ],
)
def test_usage_error_is_cut_only_at_a_secret(cli, arguments, fragment):
    result = cli(*arguments)
    assert_fails(result, 2, fragment)
    assert SECRET not in result.out + result.err


@pytest.mark.parametrize("value", ["4", "etc.", r"a+\1="])
def test_hidden_value_ends_with_three_dots(cli, value):
    result = cli("serve", "shop", f"--max-concurent={value}")
    assert_fails(result, 2, "--max-concurent=... Did you mean")


# -- the program ----------------------------------------------------------------------------------


def test_entry_point():
    (script,) = entry_points(group="console_scripts", name="barnacle")
    assert script.value == "barnacle_trio.__main__:main"
    assert callable(script.load())


@pytest.mark.slow
@pytest.mark.parametrize("closed", [">&-", "<&- >&- 2>&-"])
@needs_posix("sh closes the standard streams")
def test_closed_stdout_is_not_reused(closed):
    line = ["sh", "-c", f'exec "$@" {closed}', "sh", *command("discover", "epmd:a@127.0.0.1")]
    assert subprocess.run(line, env=environ()).returncode == 0


COMMAND = "sys.argv = ['', 'demo']; from barnacle_trio.__main__ import main; main()"
CALL = "import trio; from barnacle_trio import kubernetes, metrics, page, postgres; "


@pytest.mark.slow
@pytest.mark.parametrize(
    ("missing", "program", "message"),
    [
        ("cyclopts", COMMAND, "barnacle: the command line needs an extra"),
        ("rich", COMMAND, "barnacle: the command line needs an extra"),
        ("h11", f"{CALL} trio.run(page.serve_page, None)", "serve_page needs an extra"),
        ("h11", f"{CALL} kubernetes('app=x')", "kubernetes() needs an extra"),
        ("psycopg", f"{CALL} postgres('')", "postgres() needs psycopg and libpq"),
        ("prometheus_client.core", f"{CALL} metrics.PrometheusCollector(None)", "needs an extra"),
    ],
)
def test_missing_extra_message(missing, program, message):
    code = f"import sys; sys.modules[{missing!r}] = None; {program}"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.returncode
    assert f"{message}: pip install 'barnacle-trio[" in done.stderr.splitlines()[-1]
    assert ("Traceback" in done.stderr) == (program != COMMAND)


# -- options --------------------------------------------------------------------------------------


def test_parse_listen():
    assert parse_listen("localhost:0") == ("localhost", 0)
    assert parse_listen("[::1]:9100") == ("::1", 9100)
    for wrong in ("", "9100", ":9100", "h:", "h:x", "h:70000", "::1:9100", "[::1]"):
        with pytest.raises(ConfigurationError, match=r"invalid listen address.*expected HOST:PORT"):
            parse_listen(wrong)


async def test_cookie_precedence(tmp_path, monkeypatch):
    file = tmp_path / "cookie"
    file.write_bytes(b"from file \r\n \n")  # parsed like ~/.erlang.cookie
    monkeypatch.setenv("BARNACLE_COOKIE", "from_env")
    monkeypatch.setenv("ERL_FLAGS", "-setcookie from_flags")
    assert await CookieOptions(cookie="given", cookie_file=file).find() == "given"
    assert await CookieOptions(cookie_file=file).find() == b"from file "
    assert await CookieOptions().find() == "from_env"
    monkeypatch.setenv("BARNACLE_COOKIE", "")
    assert await CookieOptions().find() == "from_flags"
    monkeypatch.delenv("BARNACLE_COOKIE")
    assert await CookieOptions().find() == "from_flags"


@needs_posix("/dev/zero and FIFOs")
async def test_unbounded_cookie_file(tmp_path):
    with pytest.raises(ConfigurationError, match="too long"):
        await CookieOptions(cookie_file="/dev/zero").read()
    os.mkfifo(tmp_path / "pipe")
    with trio.move_on_after(0.1) as scope:
        await CookieOptions(cookie_file=tmp_path / "pipe").read()
    assert scope.cancelled_caught
    os.close(os.open(tmp_path / "pipe", os.O_RDWR))  # unblock the abandoned thread


async def test_choose_local_host():
    for peer in ("127.0.0.1", "::1", "localhost"):
        assert await choose_local_host(peer) == peer
    assert await choose_local_host("127.8.9.10") == "127.0.0.1"
    assert "." not in await choose_local_host("some-host")


async def test_paths_may_start_with_tilde(tmp_path, monkeypatch):
    set_home(monkeypatch, tmp_path)
    (tmp_path / "cookie").write_text("from home")
    assert await CookieOptions(cookie_file=Path("~/cookie")).read() == b"from home"

    await parse_words(["epmd:b@h"], memory=Path("~/nodes.json"))("a@h")
    assert (tmp_path / "nodes.json").exists()
