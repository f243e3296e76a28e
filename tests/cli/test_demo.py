"""`barnacle demo`: complete runs in a pipe and on a terminal, and interrupted runs."""

import os
import random
import re
import signal

import psutil
import pytest
import trio

from barnacle_trio.cli import _demo
from barnacle_trio.cli._console import CommandError
from barnacle_trio.cli._demo import open_cluster
from tests.support.cli_lab import assert_fails, running
from tests.support.platforms import posix_signal
from tests.support.ports import free_port
from tests.support.process import KILL_SIGNAL, until_gone

TITLES = (
    "A cluster that heals itself",
    "Three processes start",
    "alice deposits 500 in her wallet",
    "acorn is killed (SIGKILL)",
    "acorn is restarted",
    "acorn is frozen (SIGSTOP)",
    "acorn is thawed (SIGCONT)",
    "All nodes shut down (SIGTERM)",
    "The cluster healed each time",
)


def pids(text):
    return {int(found) for found in re.findall(r"pid (\d+)", text)}


def keys_by_node(table):
    rows = re.findall(r"^  [|│] (\w+) .*[|│](.*)[|│]$", table, re.MULTILINE)
    return {name: keys.split() for name, keys in rows}


async def check_demo(*options, terminal=False):
    """Run the demo, and check that it prints all steps in order, with timings."""
    async with running("demo", *options, terminal=terminal) as demo:
        result = await demo.end(None, seconds=_demo.DEMO_TIMEOUT + 30)
    assert (result.code, result.err) == (0, ""), result.out
    if terminal:
        assert "\x1b[32m" in result.out
        assert result.out.rindex("\x1b[?25h") > result.out.rindex("\x1b[?25l")  # the cursor is back
    else:
        assert result.out.replace("\n", "").isprintable()
        assert result.out.isascii() == ("--plain" in options)
        assert len(pids(result.out)) == 4
        tables = [keys_by_node(step) for step in result.out.split("connected to")[1:]]
        started, killed, restarted, frozen, thawed = tables
        assert started == restarted == thawed
        assert killed == frozen
        assert killed["acorn"] == ["-"]
        assert sorted(killed["goose"] + killed["rock"]) == sorted(_demo.KEYS)
    plain = re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", result.out)
    text = "\n".join(line.rstrip() for line in plain.splitlines())
    offsets = [text.index(f"\n{title}") for title in TITLES]
    assert offsets == sorted(offsets)
    assert len(re.findall(r"healed (?:after )?\d+(?:\.\d)? m?s", text)) == 2
    assert re.search(r"goose and rock report it as silent after \d\.\d s", text)
    assert text.count("they have taken over its keys after") == 2
    before, after = text.split("acorn is killed (SIGKILL)")
    assert "acorn owns the wallet: the balance is 500\n" in before
    assert re.search(r"(goose|rock) now owns the wallet: the balance is still 500\n", after)
    assert text.count("all connected") == 1
    assert "Traceback" not in text
    await until_gone(*pids(text))


@pytest.fixture(autouse=True)
def temporary_folder(tmp_path, monkeypatch):
    """Where the demos keep their stores. One that is killed cannot delete its own."""
    folder = tmp_path / "Zoë's files"
    folder.mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    return folder


@pytest.mark.slow
async def test_demo_completes(monkeypatch, temporary_folder):
    """The three demos run concurrently, which also shows that they do not interfere."""
    monkeypatch.setenv("BARNACLE_TLS_CERT", "missing.pem")  # The demo ignores it.
    async with trio.open_nursery() as nursery:
        nursery.start_soon(check_demo)
        nursery.start_soon(check_demo, "--plain")
        nursery.start_soon(lambda: check_demo(terminal=True))
    assert not list(temporary_folder.iterdir())


@pytest.mark.slow
async def test_wrong_balance_fails_demo(monkeypatch):
    deposit = _demo.DemoCluster.deposit
    monkeypatch.setattr(_demo.DemoCluster, "deposit", lambda self, cents: deposit(self, 2 * cents))
    error = pytest.RaisesExc(CommandError, match="expected a balance of 500, got 1000")
    with pytest.RaisesGroup(error):
        await _demo.run_demo(plain=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "code", "when"),
    [
        (signal.SIGINT, 130, "| rock  | up"),
        (None, 141, "| rock  | up"),  # the reader closes the pipe
        posix_signal("SIGTERM", 143, "acorn is frozen (SIGSTOP)"),
        posix_signal("SIGKILL", -9, "acorn is frozen (SIGSTOP)"),
    ],
)
async def test_interrupt_leaves_no_process(number, code, when, temporary_folder):
    async with running("demo", "--plain") as demo:
        await demo.line(when, seconds=_demo.DEMO_TIMEOUT)
        children = pids(demo.out)
        if number is None:
            await demo.process.stdout.aclose()
        result = await demo.end(number)
        assert (result.code, result.err) == (code, "")
        await until_gone(*children)
    assert len(list(temporary_folder.glob("barnacle-demo-*"))) == (code == -9)


@pytest.mark.slow
async def test_node_crash_fails_demo():
    async with running("demo", "--plain") as demo:
        (pid,) = pids(await demo.line("| rock  | up"))
        os.kill(pid, KILL_SIGNAL)
        result = await demo.end(None)
    assert_fails(result, 1, "rock exited unexpectedly with code -9")
    await until_gone(*pids(result.out))


@pytest.mark.slow
async def test_nodes_get_no_tls_variable(monkeypatch):
    monkeypatch.setenv("BARNACLE_TLS_CERT_FILE", "node.pem")
    async with running("demo", "--plain") as demo:
        (pid,) = pids(await demo.line("| rock  | up"))
        variables = psutil.Process(pid).environ()
        result = await demo.end(signal.SIGINT)
    await until_gone(*pids(result.out))

    assert "BARNACLE_COOKIE" in variables
    assert "BARNACLE_TLS_CERT_FILE" not in variables


# -- port reservation -----------------------------------------------------------------------------


async def test_demos_use_different_ports(monkeypatch):
    """The port stays reserved even while no port mapper is listening on it."""
    ports = [free_port(), free_port()]
    monkeypatch.setattr(random, "sample", lambda *_args: ports)
    async with open_cluster(["acorn"]) as one, open_cluster(["acorn"]) as other:
        assert [one.port, other.port] == ports

    # The ports are free again. The unavailable IPv6 address simulates a host without IPv6.
    monkeypatch.setattr(_demo, "LOOPBACK", ("127.0.0.1", "2001:db8::1"))
    async with open_cluster(["acorn"]) as other:
        assert other.port == ports[0]
