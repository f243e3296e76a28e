"""The commands names, ping, discover, status, watch and epmd."""

import json
import logging
import math
import os
import re
import signal

import pytest
import trio

from barnacle_trio import NodeName, PeerUnreachable, epmd, open_barnacle, open_node
from barnacle_trio.cli._console import CommandError
from barnacle_trio.cli._run import print_discovered_nodes
from barnacle_trio.cli._status import StatusClient
from barnacle_trio.epmd import names
from barnacle_trio.testing import HANG, ScriptedStrategy
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import assert_fails, barnacle, environ, output, running
from tests.support.platforms import needs_loopback_addresses, posix_signal

pytestmark = pytest.mark.real_time


@pytest.fixture
def epmd_port(port, monkeypatch):
    """A port for this test only, since the port mapper of an earlier test may still be running."""
    monkeypatch.setenv("ERL_EPMD_PORT", str(port))
    return port


@needs_loopback_addresses
@pytest.mark.parametrize(
    ("variable", "arguments", "expected"),
    [
        ("127.0.0.1,127.0.0.2", [], ["127.0.0.2"]),
        ("127.0.0.2", ["--address", "127.0.0.3"], ["127.0.0.3"]),
        ("localhost, 127.0.0.1,::1", [], []),
        (" ", [], []),
    ],
)
async def test_epmd_command_obeys_the_variable(variable, arguments, expected, epmd_port):
    async with running("epmd", *arguments, env=environ(ERL_EPMD_ADDRESS=variable)) as served:
        addresses = ", ".join(["loopback", *expected])
        assert await served.line("port mapper") == f"port mapper on port {epmd_port}: {addresses}"
        for address in expected:
            assert await names(address) == {}
        result = await served.end()

    assert (result.code, result.err) == (0, "")


async def test_epmd_command_refuses_a_host_name_in_the_variable(epmd_port):
    result = await barnacle("epmd", env=environ(ERL_EPMD_ADDRESS="a-host-name"))
    assert_fails(result, 2, "ERL_EPMD_ADDRESS must list IP addresses")


async def test_epmd_command(epmd_port):
    async with running("epmd") as served:
        assert await served.line("port mapper") == f"port mapper on port {epmd_port}: loopback"
        assert_fails(await barnacle("epmd"), 1, f"port {epmd_port} is in use")
        empty = await barnacle("names")
        assert (empty.code, empty.out) == (0, "")
        async with open_node("known@127.0.0.1", cookie=COOKIE):
            entry = json.loads(await output("names", "127.0.0.1", "--json"))
            assert entry["name"] == "known"
            assert await output("names") == f"known  {entry['port']}\n"
        result = await served.end()
    assert (result.code, result.err) == (0, "")
    with pytest.raises(PeerUnreachable):
        await names()


@pytest.mark.parametrize("command", ["names", "help"])
async def test_broken_pipe_exits_quietly(command):
    read, write = os.pipe()
    os.close(read)
    async with open_node(unique("a"), cookie=COOKIE), running(command, stdout=write) as asking:
        os.close(write)
        result = await asking.end(None)
    assert (result.code, result.err) == (141, "")


@pytest.mark.parametrize("command", ["status", "ping", "doctor"])
async def test_allow_list_can_admit_commands(command):
    async with open_node(unique("shop"), cookie=COOKIE, allow=["shop*", "barnacle_*"]) as node:
        assert (await barnacle(command, node.name)).code == 0


async def test_discover_exit_codes(epmd_port):
    known = "epmd:b@127.0.0.1,a@127.0.0.1"
    both = "a@127.0.0.1\nb@127.0.0.1\n"
    assert await output("discover", known) == both
    assert await output("discover", known, "--match", "b", "--json") == '{"node": "b@127.0.0.1"}\n'
    assert await output("discover", "local-epmd", "--fallback", known) == both
    partial = await barnacle("discover", known, "local-epmd")
    assert_fails(partial, 3, "the result is partial: ", "no port mapper answers")
    assert partial.out == both
    async with open_node("x@localhost", cookie=COOKIE):  # the port mapper does not know the host
        assert await output("discover", "local-epmd") == "x@127.0.0.1\n"
        assert await output("discover", "local-epmd", "--name", "me@localhost") == "x@localhost\n"


async def test_discover_requires_name(monkeypatch):
    printed = await barnacle("discover", "dns:app.invalid")
    assert_fails(printed, 2, "pass --name")
    monkeypatch.setenv("BARNACLE_STRATEGY", "dns:app.invalid")
    assert (await barnacle("discover")).err == printed.err


@pytest.mark.parametrize("name", ["shop@127.0.0.9", '"shop@127.0.0.9"'])
async def test_discover_takes_the_name_from_the_environment(name, monkeypatch):
    monkeypatch.setenv("BARNACLE_NAME", name)
    monkeypatch.setenv("ERL_FLAGS", "-args_file missing")  # Only a node needs the flags.
    assert "shop@127.0.0.1\n" in await output("discover", "dns:localhost")


@pytest.mark.parametrize(
    ("name", "message"),
    [("shop@$(POD_IP)", "not expanded"), ("shop@", "BARNACLE_NAME: "), ('""', "set BARNACLE_NAME")],
)
async def test_discover_reports_an_invalid_name_variable(name, message, monkeypatch):
    monkeypatch.setenv("BARNACLE_NAME", name)
    assert_fails(await barnacle("discover", "dns:localhost"), 2, message)


async def test_discover_ignores_the_name_variable_unless_needed(monkeypatch):
    monkeypatch.setenv("BARNACLE_NAME", "shop@$(POD_IP)")
    assert "web@127.0.0.1\n" in await output("discover", "dns:web@localhost")
    assert "web@127.0.0.1\n" in await output("discover", "dns:localhost", "--name", "web@h.test")


async def test_discover_reports_invalid_names(capfd):
    strategy = ScriptedStrategy(["a@h", "junk"])
    assert await print_discovered_nodes(strategy, NodeName("b@h"), timeout=5, as_json=False) == 0
    out, err = capfd.readouterr()
    assert out == "a@h\n"
    assert err.startswith("barnacle: skipped junk: ")


async def test_discover_times_out(autojump_clock):
    with pytest.raises(CommandError, match="no answer within 5 s"):
        await print_discovered_nodes(
            ScriptedStrategy(HANG), NodeName("b@h"), timeout=5, as_json=False
        )


# -- ping -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "host", ["127.0.0.1", pytest.param("::1", marks=pytest.mark.needs_ipv6), "localhost"]
)
async def test_ping_leaves_nothing_behind(host):
    async with open_node(unique("pinged", host), cookie=COOKIE) as node:
        before, changes = await names(), []
        node.subscribe(changes.append)
        took = r"connected in [\d.]+ ms, answered in [\d.]+ ms"
        pong = rf"pong from {node.name}: {took}\n"
        assert re.fullmatch(pong, await output("ping", node.name))
        assert changes[0].hidden
        assert await names() == before
        (port,) = before.values()
        assert re.fullmatch(pong, await output("ping", node.name, "--fixed-port", port))
        other = await barnacle("ping", unique("other", host), "--fixed-port", port)
        assert_fails(other, 1, "pang from")


@pytest.mark.parametrize(
    ("number", "code"),
    [(signal.SIGINT, 130), posix_signal("SIGTERM", 143), posix_signal("SIGHUP", 129)],
)
async def test_signal_interrupts_ping(number, code):
    (silent,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    command = ("ping", "x@127.0.0.1", "--fixed-port", silent.socket.getsockname()[1])
    async with silent:
        async with running(*command) as waiting, await silent.accept() as stream:
            assert await stream.receive_some()
            result = await waiting.end(number)
        assert_fails(await barnacle(*command, "--timeout", 0.3), 1, "pang from x@127.0.0.1")
    assert (result.code, result.out, result.err) == (code, "", "")


# -- status and watch -----------------------------------------------------------------------------


async def test_status_of_healthy_cluster(caplog, monkeypatch):
    # A stall of this process would add an event.
    monkeypatch.setattr("barnacle_trio._node.monitoring.watchdog.BLOCKED_THRESHOLD", math.inf)
    monkeypatch.setattr("barnacle_trio._node.monitoring.watchdog.SUSPENDED_THRESHOLD", math.inf)
    name, other = unique("whole"), unique("other")
    async with (
        open_node(name, cookie=COOKIE) as node,
        open_node(other, cookie=COOKIE),
        open_barnacle(epmd([other]), node) as cluster,
    ):
        await cluster.wait_for_nodes(1)
        caplog.set_level(logging.INFO)
        caplog.clear()
        before = node.status()
        printed = await output("status", name)
        assert printed.startswith(f"{name}: The other node is up  ")
        assert f"\nup        {other}" in printed
        after = node.status()
        assert after.peers.keys() == before.peers.keys()
        assert after.events == before.events
        assert [record for record in caplog.records if record.levelno >= logging.INFO] == []


async def test_status_failures(epmd_port):
    name, missing = unique("asked"), unique("missing")
    async with (
        open_node(name, cookie=COOKIE) as node,
        open_barnacle(epmd([missing]), node) as cluster,
    ):
        await cluster.refresh()
        printed = await output("status", name, code=3)
        assert f"\nabsent    {missing}" in printed
        assert f"-> barnacle doctor {missing}\n" in printed
        printed = json.loads(await output("status", name, "--json", code=3))
        assert (printed["schema"], printed["headline"]["level"]) == (1, "cut_off")
        assert [peer["name"] for peer in printed["peers"]] == [missing]
        printed["peers"][0]["for_s"] = math.inf
        with pytest.raises(CommandError, match="unknown format"):
            StatusClient(node, name)._decode(json.dumps(printed).encode())
        assert_fails(await barnacle("status", name, "--cookie", "x" * 20), 1, "cookie")
    for command in ("status", "watch"):
        assert_fails(await barnacle(command, name), 1, "no port mapper answers")
        async with open_node(name, cookie=COOKIE, answer_status=False):
            assert_fails(await barnacle(command, name), 1, "answer_status=False")


async def test_status_of_beam_node(node, beam):
    await node.connect(beam.name)
    assert await output("status", beam.name, code=3) == (
        f"{beam.name} does not run barnacle-trio; it is connected to 1 node\n"
        f"up        {node.name}\n"
    )
    printed = json.loads(await output("status", beam.name, "--json", code=3))
    assert printed == {"node": {"name": beam.name}, "nodes": [node.name]}
    assert_fails(await barnacle("watch", beam.name), 1, f"barnacle status {beam.name}")


@pytest.mark.parametrize(
    ("command", "code", "fragment"),
    [("ping", 1, "cookie"), ("doctor", 1, "cookie"), ("status", 2, "no cookie found")],
)
async def test_no_cookie_file_is_created(node, command, code, fragment, tmp_path):
    env = environ(tmp_path, BARNACLE_COOKIE=None)
    assert_fails(await barnacle(command, node.name, env=env), code, fragment)
    assert list(tmp_path.iterdir()) == []


async def test_watch_survives_restart():
    name, other = unique("watched"), unique("other")
    async with (
        open_node(other, cookie=COOKIE) as friend,
        open_node(name, cookie=COOKIE) as node,
        running("watch", name) as text_watch,
        running("watch", name, "--json") as json_watch,
    ):
        await text_watch.line(f"{name}: No other nodes found yet")
        await json_watch.line('"watching"')
        await friend.connect(name)
        await text_watch.line(f"{other} is up")
        printed = json.loads(await json_watch.line('"up"'))
        assert (printed["peer"], printed["level"]) == (other, "INFO")
        await node.drain(0)
        await text_watch.line("no response since ")
        await json_watch.line('"silent"')
        # Restart the node under the same name.
        async with open_node(name, cookie=COOKIE):
            await text_watch.line("back after a restart")
            await json_watch.line("back after a restart")
            await friend.disconnect(name)
            await friend.connect(name)
            await text_watch.line(f"{other} is up")
            assert not [line for line in text_watch.lines if "missed" in line]
            for watching in (text_watch, json_watch):
                result = await watching.end(signal.SIGINT)
                assert (result.code, result.err) == (0, "")


async def test_watch_redraws_on_terminal(node):
    async with running("watch", node.name, terminal=True) as watching:
        await watching.wait(lambda: watching.out.count("No other nodes found yet") >= 3)
        result = await watching.end(signal.SIGINT)
    assert result.code == 0
    assert result.out.count("\x1b[?25l") == result.out.count("\x1b[?25h") == 1  # the cursor is back
    assert "Traceback" not in result.out


async def test_watch_shows_only_its_note_in_bold(mapper):
    async with (
        open_node(unique("shop"), cookie=COOKIE) as node,
        running("watch", node.name, terminal=True) as watching,
    ):
        await watching.wait(lambda: "No other nodes found yet" in watching.out)
        await node.drain()
        await watching.wait(lambda: "no response since" in watching.out)
        result = await watching.end(signal.SIGINT)

    bold = re.findall(r"\x1b\[1m(.*?)\x1b\[0m", result.out)
    assert bold[0].startswith("no response since")
    assert "No other nodes found yet" not in "".join(bold)


async def test_status_shows_a_waiting_singleton_without_failing():
    async with open_node(unique("shop"), cookie=COOKIE) as node, trio.open_nursery() as nursery:
        nursery.start_soon(node.run_singleton, "boss", trio.sleep_forever)
        result = await barnacle("status", node.name)
        assert result.code == 0
        assert "\nsingleton boss: waiting: no visible BEAM node is connected" in result.out

        status = json.loads(await output("status", node.name, "--json"))
        assert status["singletons"] == node.status().as_json()["singletons"]
        nursery.cancel_scope.cancel()
