"""If the flags of ``erl`` ask for TLS, every node uses it, or refuses to start."""

import re
import shlex
import ssl
from pathlib import Path

import pytest
import trio

from barnacle_trio import (
    DYNAMIC_NAME,
    ConfigurationError,
    NodeName,
    NodeOptions,
    epmd,
    open_client_node,
    open_node,
)
from barnacle_trio._beam.connections.tls import TlsContextCache
from barnacle_trio._beam.connections.tls_optfile import read_optfile
from tests.cli import served
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import assert_fails, barnacle, environ, serving
from tests.support.tls_lab import Lab, port_of

pytestmark = pytest.mark.real_time

SOURCES = ["argument", "dynamic", "variable", "client"]


@pytest.fixture
def lab(tmp_path):
    return Lab(tmp_path)


def open_from(source, monkeypatch):
    """Open a node that gets its name from ``source``."""
    if source == "client":
        return open_client_node(epmd([]), cookie=COOKIE)
    if source == "variable":
        monkeypatch.setenv("BARNACLE_NAME", unique("shop"))
        return open_node(cookie=COOKIE)
    return open_node(DYNAMIC_NAME if source == "dynamic" else unique("shop"), cookie=COOKIE)


@pytest.mark.parametrize("source", SOURCES)
async def test_every_node_uses_the_flags(lab, monkeypatch, source):
    tls = lab.options(check_name="any")  # A dynamic name has this machine's host name.
    async with open_node(unique("peer"), cookie=COOKIE, tls=tls) as peer:
        monkeypatch.setenv("ERL_FLAGS", shlex.join(lab.flags(tls)[:4]))
        async with open_from(source, monkeypatch) as node:
            assert await node.ping(peer.name)


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("-proto_dist inet_tls", "inet_tls needs certificates"),
        ("-proto_dist tls", "-proto_dist must be one of"),
        ("-ssl_dist_optfile ssl.conf", "add -proto_dist inet_tls"),
        ("-proto_dist inet_tcp -ssl_dist_optfile ssl.conf", "add -proto_dist inet_tls"),
        ("-ssl_dist_opt server_certfile node.pem", "-ssl_dist_opt is not supported"),
        ("-args_file missing/vm.args", "-args_file"),
    ],
)
async def test_incomplete_flags_are_an_error(monkeypatch, source, flags, error):
    monkeypatch.setenv("ERL_FLAGS", flags)
    with pytest.raises(ConfigurationError, match=error):
        async with open_from(source, monkeypatch):
            pass


async def test_incomplete_node_options_are_an_error():
    with pytest.raises(ConfigurationError, match="proto_dist must be one of"):
        NodeOptions(name=unique("shop"), proto_dist="tls")

    options = NodeOptions(name=unique("shop"), ssl_dist_optfile=Path("ssl.conf"))
    with pytest.raises(ConfigurationError, match="does not turn TLS on"):
        async with open_node(options, cookie=COOKIE):
            pass


async def test_node_options_replace_the_flags(node, monkeypatch):
    monkeypatch.setenv("ERL_FLAGS", "-proto_dist inet_tls")
    async with open_node(NodeOptions(name=unique("plain")), cookie=COOKIE) as plain:
        assert await plain.ping(node.name)


@pytest.mark.parametrize("source", SOURCES)
async def test_variables_precede_the_option_file(lab, monkeypatch, source):
    tls = lab.options(check_name="any")
    monkeypatch.setenv("ERL_FLAGS", "-proto_dist inet_tls -ssl_dist_optfile missing.conf")
    for name, path in {"CERT": tls.cert, "KEY": tls.key, "CA": tls.ca}.items():
        monkeypatch.setenv(f"BARNACLE_TLS_{name}", str(path))

    async with (
        open_node(unique("peer"), cookie=COOKIE, tls=tls) as peer,
        open_from(source, monkeypatch) as node,
    ):
        assert await node.ping(peer.name)


def write_optfile(tls, *, server, client):
    """Write an option file in which each role has its own list of TLS versions."""
    files = f'{{certfile, "{tls.cert.as_posix()}"}}, {{keyfile, "{tls.key.as_posix()}"}}'
    files += f', {{cacertfile, "{tls.ca.as_posix()}"}}'
    path = tls.ca.with_name("versions.conf")
    path.write_text(
        f"[{{server, [{files}, {{versions, {server}}}]}},"
        f" {{client, [{files}, {{versions, {client}}}]}}]."
    )
    return path


async def test_server_refuses_a_version_that_only_the_client_lists(lab, monkeypatch):
    path = write_optfile(lab.options(), server=["tlsv1.3"], client=["tlsv1.3", "tlsv1.2"])
    monkeypatch.setenv("ERL_FLAGS", f"-proto_dist inet_tls -ssl_dist_optfile '{path}'")
    context = ssl.create_default_context(cafile=lab.ca_file)
    context.maximum_version = ssl.TLSVersion.TLSv1_2

    async with open_node(unique("shop"), cookie=COOKIE) as node:
        port = await port_of(node)
        stream = await trio.open_ssl_over_tcp_stream("127.0.0.1", port, ssl_context=context)
        try:
            with pytest.raises(trio.BrokenResourceError) as caught:
                await stream.do_handshake()
        finally:
            await trio.aclose_forcefully(stream)
    assert "protocol version" in str(caught.value.__cause__)


@pytest.mark.parametrize(("server", "client"), [("1.3", "1.2"), ("1.2", "1.3")])
async def test_each_role_keeps_its_versions(lab, server, client):
    lists = {"1.2": ["tlsv1.3", "tlsv1.2"], "1.3": ["tlsv1.3"]}
    path = write_optfile(lab.options(), server=lists[server], client=lists[client])
    cache = TlsContextCache(read_optfile(path), NodeName("shop@127.0.0.1"))
    await cache.open()

    contexts = await cache.contexts()
    versions = {"1.2": ssl.TLSVersion.TLSv1_2, "1.3": ssl.TLSVersion.TLSv1_3}
    assert contexts.accept.minimum_version == versions[server]
    assert contexts.dial.minimum_version == versions[client]


async def test_check_name_option_applies_to_the_option_file(lab):
    shared = lab.options("cluster.example", check_name="any")
    env = environ(ERL_FLAGS=shlex.join(lab.flags(shared)[:4]))
    async with open_node(unique("shared"), cookie=COOKIE, tls=shared) as node:
        assert (await barnacle("ping", node.name, env=env)).code == 1
        assert (await barnacle("ping", node.name, "--tls-check-name", "any", env=env)).code == 0


async def test_check_name_option_needs_a_certificate(node):
    result = await barnacle("ping", node.name, "--tls-check-name", "any")
    assert_fails(result, 2, "--tls-check-name does not turn TLS on")


@pytest.mark.slow
@pytest.mark.parametrize("name_source", ["default", "option", "variable"])
async def test_worker_and_commands_use_the_flags(lab, mapper, name_source):
    tls = lab.options()
    env = environ(ERL_FLAGS=shlex.join(lab.flags(tls)[:4]))
    arguments = ["--name", unique("worker")] if name_source == "option" else []
    variables = {"BARNACLE_NAME": unique("worker")} if name_source == "variable" else {}

    async with (
        serving(served.__name__, *arguments, env=env | variables) as worker,
        open_node(unique("peer"), cookie=COOKIE, tls=tls) as peer,
    ):
        assert await peer.ping(worker.name)
        for command in "ping", "status", "doctor", "call echo --node":
            result = await barnacle(*command.split(), worker.name, env=env)
            assert result.code == 0, result


@pytest.mark.slow
async def test_commands_can_follow_the_remedy_for_erlang_code(tmp_path, mapper):
    tls = Lab(tmp_path).options("cluster.example", check_name="any")
    optfile = tmp_path / "ssl.conf"
    optfile.write_text(
        "[{client, [{customize_hostname_check, [{match_fun, fun(_, _) -> true end}]}]}]."
    )
    flags = ["-proto_dist", "inet_tls", "-ssl_dist_optfile", str(optfile)]
    env = environ(BARNACLE_NAME=unique("worker"), ERL_FLAGS=shlex.join(flags))

    for arguments in ("serve", served.__name__), ("call", "echo"):
        result = await barnacle(*arguments, env=env)
        assert_fails(result, 2, "-ssl_dist_optfile", "BARNACLE_TLS_CERT")

    names = re.findall(r"BARNACLE_TLS_\w+", result.err)
    env |= dict(zip(names, map(str, [tls.cert, tls.key, tls.ca, "any"]), strict=True))
    async with (
        serving(served.__name__, env=env) as worker,
        open_node(unique("peer"), cookie=COOKIE, tls=tls) as peer,
    ):
        assert (await barnacle("call", "echo", env=env)).code == 0
        assert await peer.ping(worker.name)
