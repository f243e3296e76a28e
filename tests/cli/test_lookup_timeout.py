"""How long commands wait for the lookup of a node's host name. The resolvers are fakes."""

import socket
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from barnacle_trio import NodeName, open_node
from barnacle_trio.cli import _console
from barnacle_trio.cli._call import call
from barnacle_trio.cli._console import CommandError
from barnacle_trio.cli._doctor import ping
from barnacle_trio.cli._functions import functions
from barnacle_trio.cli._options import ConnectOptions, CookieOptions, TlsFiles
from barnacle_trio.cli._status import status
from tests.calls.remote.shop import nap
from tests.support.beam import COOKIE, unique
from tests.support.epmd_lab import Hosts
from tests.support.tls_lab import Lab

HOST = "shop.test"
NODE = f"shop@{HOST}"

# The seconds that glibc needs to give up a lookup, and to repeat one lost query.
SILENT = 10
SILENT_WITH_SEARCH_DOMAINS = 40
LOST_PACKET = 5


class SilentHosts(Hosts):
    def __init__(self, seconds):
        super().__init__({})
        self._seconds = seconds

    async def getaddrinfo(self, *_arguments):
        await trio.sleep(self._seconds)
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")


class DelayedHosts(Hosts):
    """Each of the first lookups moves the clock forward by the next of `delays`."""

    def __init__(self, clock, *delays):
        super().__init__({HOST: "127.0.0.1"})
        self._clock = clock
        self._delays = iter(delays)

    async def getaddrinfo(self, host, port, _family, kind, *_more):
        self._clock.skip(next(self._delays, 0))
        [(family, _, _, name, address)] = await super().getaddrinfo(host, port)
        return [(family, kind, 0, name, address)]


@pytest.fixture(autouse=True)
def write(monkeypatch):
    """Replace the output of the commands, which run in the test's process to share its clock."""
    monkeypatch.setattr(_console, "configure_logging", Mock())
    monkeypatch.setattr(_console, "write", AsyncMock())
    return _console.write


@pytest.fixture
def lab(tmp_path):
    return Lab(tmp_path)


def connect_options(lab=None, certified_host=None):
    tls_files = TlsFiles()
    if certified_host is not None:
        tls = lab.options(certified_host, file="command")
        tls_files = TlsFiles(tls_cert=tls.cert, tls_key=tls.key, tls_ca=tls.ca)
    return ConnectOptions(cookie=CookieOptions(cookie=COOKIE), tls=tls_files)


# With a certificate for another host than its own address, a command first probes the node.
each_certificate = pytest.mark.parametrize(
    "certified_host", [None, "127.0.0.1", "ops.test"], ids=["tcp", "tls", "tls with a probe"]
)


@each_certificate
@pytest.mark.parametrize("lookup_seconds", [SILENT, SILENT_WITH_SEARCH_DOMAINS])
@pytest.mark.parametrize("seconds", [1, 15, 25, 35, 100])
async def test_call_ends_at_its_timeout_if_a_fake_resolver_is_silent(
    seconds, lookup_seconds, certified_host, lab, no_threads, autojump_clock
):
    trio.socket.set_custom_hostname_resolver(SilentHosts(lookup_seconds))
    connection = connect_options(lab, certified_host)
    with pytest.raises(CommandError, match=f"{NODE}: .* while looking up the host name '{HOST}'"):
        await call("nap", "0", node=NODE, timeout=seconds, connection=connection)
    assert trio.current_time() == pytest.approx(seconds)


async def test_error_after_a_slow_fake_lookup_names_the_given_timeout(autojump_clock):
    trio.socket.set_custom_hostname_resolver(SilentHosts(SILENT))
    with pytest.raises(CommandError, match="could not connect to any node within 15 s"):
        await call("nap", "0", node=NODE, timeout=15, connection=connect_options())


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_slow_certificate_is_not_blamed_on_a_lookup(host, lab, autojump_clock, monkeypatch):
    async def read_slowly(function, *arguments, **_options):
        await trio.sleep(2)
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", read_slowly)
    peer, tls = NodeName(f"shop@{host}"), lab.options(host)
    chosen = await ConnectOptions().choose_host(peer, tls, COOKIE, 1, includes_lookup=True)
    assert chosen == (host, 1)


async def start_worker(nursery, tls=None, host=HOST):
    """Start a node that serves `nap`, and return its name."""

    async def serve(task_status):
        async with open_node(name, cookie=COOKIE, tls=tls, listen=("127.0.0.1", 0)) as node:
            await node.serve(nap, task_status=task_status)

    name = NodeName(f"{NodeName(unique('shop')).basename}@{host}")
    await nursery.start(serve)
    return name


@each_certificate
@pytest.mark.parametrize("options", [{}, {"timeout": 30}], ids=["default", "timeout"])
async def test_call_survives_a_lost_packet_of_a_fake_resolver(
    options, certified_host, lab, write, mapper, nursery, steady_clock
):
    name = await start_worker(nursery, certified_host and lab.options(HOST))
    trio.socket.set_custom_hostname_resolver(DelayedHosts(steady_clock, LOST_PACKET))
    await call("nap", "0", node=name, connection=connect_options(lab, certified_host), **options)
    write.assert_awaited_once_with("0.0")


@pytest.mark.parametrize("command", [ping, status, functions])
async def test_other_commands_survive_a_lost_packet_of_a_fake_resolver(
    command, write, mapper, nursery, steady_clock
):
    name = await start_worker(nursery)
    trio.socket.set_custom_hostname_resolver(DelayedHosts(steady_clock, LOST_PACKET))
    await command(name, connection=connect_options())
    write.assert_awaited()


async def test_slow_fake_resolver_is_not_blamed_on_the_node(mapper, nursery, steady_clock):
    name = await start_worker(nursery)
    # The dial gets a tenth of the timeout, so it succeeds shortly after the deadline.
    trio.socket.set_custom_hostname_resolver(DelayedHosts(steady_clock, 58, 3))
    message = f"{name} opened only after the timeout of 60 s: .* the lookup of its host name"
    with pytest.raises(CommandError, match=message):
        await call("nap", "0", node=name, timeout=60, connection=connect_options())


@pytest.fixture
def late_dial(monkeypatch, steady_clock):
    """Let 61 s pass before a command dials, without a lookup."""

    async def read_slowly(_options):
        steady_clock.skip(61)
        return COOKIE

    monkeypatch.setattr(CookieOptions, "read", read_slowly)


async def test_late_connection_to_an_address_is_not_blamed_on_a_lookup(
    mapper, nursery, steady_clock, late_dial
):
    name = await start_worker(nursery, host="127.0.0.1")
    with pytest.raises(CommandError, match=f"{name} opened only after the timeout") as caught:
        await call("nap", "0", node=name, timeout=60)
    assert str(caught.value).endswith("check whether the node or the network is slow")


async def test_late_connection_without_a_chosen_node_names_the_function(
    mapper, nursery, steady_clock, late_dial
):
    await start_worker(nursery, host="127.0.0.1")
    with pytest.raises(CommandError, match=r"nap\(\)"):
        await call("nap", "0", timeout=60)
