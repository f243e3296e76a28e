"""Lookups of host names, which must be few, and must not use up the program's threads."""

import socket
import threading
from types import SimpleNamespace

import pytest
import trio

from barnacle_trio import PeerUnreachable, aio, epmd, erlang_hosts, open_barnacle, open_node
from barnacle_trio._base.net.sockets import MAX_LOOKUP_THREADS, resolve_host
from barnacle_trio.epmd import Epmd, names
from tests.aio.loops import in_loop
from tests.support.beam import COOKIE, unique
from tests.support.epmd_lab import Hosts, says, stand_in
from tests.support.platforms import needs_loopback_addresses
from tests.support.process import WAIT_TIMEOUT, until
from tests.support.programs import skip_reason

HOSTS = [f"host{number}.test" for number in range(20)]


@pytest.fixture
def hanging_lookups(monkeypatch):
    """Fake silent name servers. Yield the hosts whose lookups hang until the test has ended."""
    hosts = []
    test_ended = threading.Event()
    real_getaddrinfo = socket.getaddrinfo

    def getaddrinfo(host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
        if isinstance(host, bytes) and host.endswith(b".test"):
            hosts.append(host)
            test_ended.wait()
        return real_getaddrinfo(host, port, family, type, proto, flags)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    yield hosts
    test_ended.set()


@pytest.fixture(params=["dials", "port mapper queries"])
def strategy(request, tmp_path):
    if request.param == "dials":
        return epmd([f"app@{host}" for host in HOSTS])

    path = tmp_path / "hosts"
    path.write_text("".join(f"'{host}'.\n" for host in HOSTS))
    return erlang_hosts(path)


async def check_threads_are_free(hanging_lookups):
    await until(lambda: len(hanging_lookups) >= len(HOSTS))
    await until(lambda: trio.to_thread.current_default_thread_limiter().borrowed_tokens == 0)


async def test_fake_dns_outage_leaves_threads_free(hanging_lookups, strategy):
    async with open_node(unique("a"), cookie=COOKIE) as node, open_barnacle(strategy, node):
        await check_threads_are_free(hanging_lookups)


@in_loop
async def test_fake_dns_outage_leaves_threads_free_on_asyncio(hanging_lookups, strategy):
    async with aio.open_node(unique("a"), cookie=COOKIE) as node, aio.open_barnacle(strategy, node):
        await aio.run(check_threads_are_free, hanging_lookups)


async def test_fake_dns_outage_starts_a_limited_number_of_threads(hanging_lookups, nursery):
    for number in range(2 * MAX_LOOKUP_THREADS):
        nursery.start_soon(resolve_host, f"host{number}.test")
    await until(lambda: len(hanging_lookups) >= MAX_LOOKUP_THREADS)

    assert await resolve_host("127.0.0.1") == ["127.0.0.1"]  # An address does not wait.
    await trio.sleep(0.1)
    assert len(hanging_lookups) == MAX_LOOKUP_THREADS
    nursery.cancel_scope.cancel()


async def test_fake_dns_outage_of_peers_does_not_delay_postgres(hanging_lookups, nursery):
    pytest.importorskip("psycopg", reason=skip_reason("libpq"), exc_type=ImportError)
    from barnacle_trio._postgres.dsn import resolve

    for number in range(MAX_LOOKUP_THREADS):
        nursery.start_soon(resolve_host, f"host{number}.test")
    await until(lambda: len(hanging_lookups) == MAX_LOOKUP_THREADS)

    with trio.fail_after(WAIT_TIMEOUT):
        assert await resolve({"host": "localhost"})
    nursery.cancel_scope.cancel()


async def test_custom_resolver_is_used_and_stays_installed(nursery):
    resolver = Hosts({"db.test": "127.0.0.1"})
    trio.socket.set_custom_hostname_resolver(resolver)
    port = await stand_in(nursery, says(b"\0\0\0\1name a at port 1234\n"))

    assert await resolve_host("db.test") == ["127.0.0.1"]
    assert await names("db.test", port) == {"a": 1234}
    assert trio.socket.set_custom_hostname_resolver(None) is resolver


async def test_custom_resolver_gets_the_port_of_the_port_mapper(nursery):
    port = await stand_in(nursery, says(b"\0\0\0\1name a at port 1234\n"))

    class Tunnel(Hosts):
        async def getaddrinfo(self, host, requested_port, *_more):
            return await super().getaddrinfo(host, {4369: port}[requested_port])

    trio.socket.set_custom_hostname_resolver(Tunnel({"db.test": "127.0.0.1"}))
    assert await names("db.test", 4369) == {"a": 1234}


@pytest.mark.parametrize("known_host", ["db.test", b"db.test"], ids=["str", "bytes"])
async def test_program_may_replace_getaddrinfo(monkeypatch, known_host):
    real_getaddrinfo = socket.getaddrinfo

    def getaddrinfo(host, *args):
        return real_getaddrinfo({known_host: "127.0.0.7"}.get(host, host), *args)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    assert await resolve_host("db.test") == ["127.0.0.7"]


@pytest.mark.parametrize("host", ["a..b", "x" * 70])
async def test_invalid_host_name_is_named(host):
    with pytest.raises(PeerUnreachable, match="invalid host name") as caught:
        await names(host)
    assert not caught.value.no_port_mapper


@needs_loopback_addresses
async def test_port_mapper_is_found_at_any_address_of_fake_host(monkeypatch, nursery):
    real_getaddrinfo = socket.getaddrinfo
    lookups = []

    def getaddrinfo(host, *args, **options):
        if host != b"db.test":
            return real_getaddrinfo(host, *args, **options)
        lookups.append(host)
        addresses = ["127.0.0.2", "127.0.0.1"]
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, 0)) for address in addresses]

    port = await stand_in(nursery, says(b"\0\0\0\1name a at port 1234\n"))
    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)

    assert await names("db.test", port) == {"a": 1234}
    assert len(lookups) == 1


@pytest.fixture
def fake_host(monkeypatch):
    """Fake the host ``db.test``. A test can change its address, and count its lookups."""
    host = SimpleNamespace(address="127.0.0.1", lookups=0)
    real_getaddrinfo = socket.getaddrinfo

    def getaddrinfo(name, *args, **options):
        if name == b"db.test":
            host.lookups += 1
            name = host.address
        return real_getaddrinfo(name, *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return host


async def test_each_dial_resolves_fake_host_once(fake_host):
    async with open_node(unique("a"), cookie=COOKIE) as node:
        for dials in (1, 2):
            with pytest.raises(PeerUnreachable, match="is not registered"):
                await node.connect("absent@db.test")
            assert fake_host.lookups == dials


async def test_task_of_own_port_mapper_sees_fake_host_move(fake_host, nursery):
    has_moved = trio.Event()
    found = []

    async def watch(host):
        await has_moved.wait()
        found.extend(await resolve_host(host))

    class WatchingMapper(Epmd):
        async def lookup(self, name):
            nursery.start_soon(watch, name.host)
            return await super().lookup(name)

    async with open_node(unique("a"), cookie=COOKIE, epmd=WatchingMapper()) as node:
        with pytest.raises(PeerUnreachable, match="is not registered"):
            await node.connect("absent@db.test")

    fake_host.address = "127.0.0.7"
    has_moved.set()
    await until(lambda: found)
    assert found == ["127.0.0.7"]
