"""Which flags of ``erl`` apply to a node, depending on where its name comes from."""

import socket

import psutil
import pytest

from barnacle_trio import DYNAMIC_NAME, NodeOptions, epmd, open_client_node, open_node
from barnacle_trio.epmd import lookup
from tests.cli import served
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import barnacle, environ, serving
from tests.support.platforms import needs_loopback_addresses, set_home

pytestmark = pytest.mark.real_time

LOOPBACK = {"127.0.0.1", "::1"}
STRONG_COOKIE = "a_cookie_that_is_long_enough"


async def listening_addresses(name, *, source, monkeypatch):
    """Open a node that gets its name from ``source``, and return where it listens."""
    if source == "variable":
        monkeypatch.setenv("BARNACLE_NAME", name)
    if source == "flags":
        monkeypatch.setenv("ERL_AFLAGS", f"-name {name}")

    async with open_node(name if source == "argument" else None, cookie=STRONG_COOKIE) as node:
        entry = await lookup(node.name.basename, "127.0.0.1")
        return {
            sock.laddr.ip
            for sock in psutil.Process().net_connections("tcp")
            if sock.status == psutil.CONN_LISTEN and sock.laddr.port == entry.port
        }


@pytest.mark.parametrize("source", ["argument", "variable", "flags"])
@pytest.mark.parametrize(
    ("host", "parameter"),
    [
        ("127.0.0.1", "inet_dist_use_interface {0,0,0,0}"),
        ("127.0.0.1", "inet_dist_listen_options [{ip,{0,0,0,0}}]"),
        ("localhost", "inet_dist_use_interface {0,0,0,0}"),
        ("127.1", "inet_dist_use_interface {0,0,0,0}"),
        ("shop.test", "inet_dist_use_interface {127,0,0,1}"),
        ("shop.test", "inet_dist_listen_options [{ip,loopback}]"),
    ],
)
async def test_node_stays_on_loopback(monkeypatch, source, host, parameter):
    monkeypatch.setenv("ERL_FLAGS", f"-kernel {parameter}")
    found = await listening_addresses(unique("shop", host), source=source, monkeypatch=monkeypatch)
    assert "127.0.0.1" in found
    assert found <= LOOPBACK


@needs_loopback_addresses
@pytest.mark.parametrize(
    ("source", "address"), [("argument", "127.0.0.2"), ("variable", "127.0.0.1")]
)
async def test_address_in_a_name_argument_replaces_the_interface(monkeypatch, source, address):
    monkeypatch.setenv("ERL_FLAGS", "-kernel inet_dist_use_interface {127,0,0,1}")
    name = unique("shop", "127.0.0.2")
    assert await listening_addresses(name, source=source, monkeypatch=monkeypatch) == {address}


async def test_name_argument_replaces_the_identity_of_a_beam_node(node, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as beam:
        kernel = f"inet_dist_listen_min {beam.getsockname()[1]} dist_auto_connect never"
        flags = f"-name beam@127.0.0.1 -hidden -dist_listen false -kernel {kernel}"
        monkeypatch.setenv("ERL_FLAGS", flags)

        name = unique("shop")
        async with open_node(name, cookie=COOKIE) as shop, node.open_mailbox("box") as box:
            await shop.send(("box", node.name), 1)
            assert await box.receive() == 1
            assert name in node.nodes.value
            assert await lookup(shop.name.basename, "127.0.0.1") is not None


@pytest.mark.parametrize("winner", ["argument", "variable", "flag", "file"])
@pytest.mark.parametrize("kind", ["named", "dynamic", "client"])
async def test_order_of_cookies(monkeypatch, tmp_path, kind, winner):
    set_home(monkeypatch, tmp_path)
    (tmp_path / ".erlang.cookie").write_text("file")
    (tmp_path / ".erlang.cookie").chmod(0o600)
    if winner != "file":
        monkeypatch.setenv("ERL_FLAGS", "-setcookie flag")
    if winner in ("argument", "variable"):
        monkeypatch.setenv("BARNACLE_COOKIE", "variable")
    cookie = "argument" if winner == "argument" else None

    if kind == "client":
        opening = open_client_node(epmd([]), cookie=cookie)
    else:
        opening = open_node(unique("shop") if kind == "named" else DYNAMIC_NAME, cookie=cookie)
    async with open_node(unique("peer"), cookie=winner) as peer, opening as node:
        assert await node.ping(peer.name)


async def test_cookie_in_node_options_is_an_argument(node, monkeypatch):
    monkeypatch.setenv("BARNACLE_COOKIE", "variable")
    async with open_node(NodeOptions(name=unique("shop"), cookie=COOKIE)) as shop:
        assert await shop.ping(node.name)


@pytest.mark.slow
async def test_worker_and_commands_use_the_fixed_port(port):
    env = environ(ERL_FLAGS=f"-start_epmd false -erl_epmd_port {port}")
    async with serving(served.__name__, "--name", unique("worker"), env=env) as worker:
        for command in "ping", "status", "doctor", "call echo --node":
            result = await barnacle(*command.split(), worker.name, env=env)
            assert result.code == 0, result
        assert "discovery" not in (await worker.end()).err.lower()
