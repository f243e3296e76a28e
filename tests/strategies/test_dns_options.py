"""Tests for how the system's resolver files and options affect the queries that are sent."""

import socket
import time
from contextlib import suppress

import dns.message
import dns.rcode
import dns.rdatatype
import pytest
import trio

from barnacle_trio import fly
from barnacle_trio.strategies import _files
from barnacle_trio.strategies import dns as by_dns
from barnacle_trio.strategies._dns import system
from tests.support import dns_server
from tests.support.dns_server import HOST, open_scripted_dns, own_ports, refer, reply, resolver_for
from tests.support.own_name_servers import is_own, replace_system_files
from tests.support.platforms import needs_loopback_addresses
from tests.support.strategies import ask, kind_and_hosts, reason

pytestmark = pytest.mark.real_time

RECORDS = ("app.test 60 IN A 10.0.0.7", "app.test 60 IN AAAA fd00::7")
FOUND = ("complete", {"10.0.0.7"})


@pytest.fixture(autouse=True)
def conf(tmp_path, monkeypatch):
    # The domain of the real host name would be the default search list.
    monkeypatch.setattr(socket, "gethostname", lambda: "my-host")
    return replace_system_files(tmp_path, monkeypatch) / "resolv.conf"


@pytest.fixture
def virtual_clock(autojump_clock, monkeypatch):
    """Provide an autojumping clock, and keep real time from affecting the retries."""

    async def run_without_thread(_key, function):
        await trio.lowlevel.checkpoint()
        return function()

    # The clock would follow real time while a thread reads the resolver files.
    monkeypatch.setattr(_files, "run_in_thread", run_without_thread)
    # dnspython subtracts the elapsed wall-clock time from its timeouts.
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now)
    return autojump_clock


class Server:
    """A name server that records its queries, and either knows only ``app.test`` or is silent."""

    def __init__(self, *, silent=False):
        self.asked = []  # (record type, uses TCP, EDNS version)
        self._silent = silent

    def __call__(self, query, tcp):
        question = query.question[0]
        self.asked.append((dns.rdatatype.to_text(question.rdtype), tcp, query.edns))
        if self._silent:
            return []
        known = question.name.to_text() == "app.test."
        return [reply(query, *RECORDS) if known else reply(query, rcode=dns.rcode.NXDOMAIN)]


@pytest.fixture
async def server():
    async with open_scripted_dns(Server()) as system.PORT:
        yield


async def test_search_list_is_reread(server, conf):
    strategy = by_dns("app")
    assert (await ask(strategy)).kind == "failed"
    await trio.Path(conf).write_text("search missing.test test\nnameserver 127.0.0.1\n")
    assert kind_and_hosts(await ask(strategy)) == FOUND


@pytest.mark.parametrize("target", ["/dev/null", "/", "nowhere", "resolv.conf"])
async def test_unreadable_conf_counts_as_empty(server, conf, target):
    """The local name server is queried instead. The last case is a symlink to itself."""
    await trio.Path(conf).symlink_to(target)
    assert kind_and_hosts(await ask(by_dns("app.test"))) == FOUND


@pytest.mark.parametrize("line", ["", "nameserver localhost", "nameserver 127.0.0.1:53"])
async def test_conf_without_a_server_address_is_reported(line, conf, virtual_clock):
    await trio.Path(conf).write_text(f"{line}\n")
    async with open_scripted_dns(Server(silent=True)) as system.PORT:
        answer = await ask(by_dns("app.test", records=["A"]))
    assert reason(answer).startswith("app.test A: no valid name server address is configured in ")


async def test_oversized_conf_fails(conf):
    await trio.Path(conf).write_text("#" * (system.MAX_RESOLV_CONF_BYTES + 1))
    answer = await ask(by_dns("app.test"))
    assert (answer.kind, reason(answer)) == ("failed", f"{conf}: it is longer than 65536 bytes")


BY_UDP = [("A", False, 0), ("AAAA", False, 0)]
NO_RETRY = {"timeout": 150}  # With `options timeout:30`, no query is repeated within 6 seconds.


@pytest.mark.parametrize(
    ("strategy", "options", "asked"),
    [
        (by_dns("missing.test", **NO_RETRY), "", BY_UDP),
        (by_dns("missing.test", **NO_RETRY), "use-vc", [("A", True, -1), ("AAAA", True, -1)]),
        (by_dns("missing.test", **NO_RETRY), "edns0 trust-ad", BY_UDP),
        (by_dns("missing.test", **NO_RETRY), "no-aaaa", BY_UDP[:1]),
        (by_dns("missing.test", **NO_RETRY), "single-request", BY_UDP),
        (by_dns("missing.test", **NO_RETRY), "rotate inet6 debug no-reload no-check-names", BY_UDP),
        # An explicit request for IPv6 only overrides the option. Otherwise the answer would be
        # complete and empty, and every node would be pruned.
        (by_dns("app.test", records=["AAAA"], **NO_RETRY), "no-aaaa", BY_UDP[1:]),
        (fly("app", basename="app", **NO_RETRY), "no-aaaa", BY_UDP[1:]),
    ],
)
async def test_options_control_queries(strategy, options, asked, conf):
    await trio.Path(conf).write_text(f"options timeout:30 {options}\n")
    async with open_scripted_dns(server := Server()) as system.PORT:
        await ask(strategy)
    assert sorted(server.asked) == asked


@pytest.mark.parametrize(
    ("options", "asked"),
    [
        ("single-request", {"A"}),  # The second query waits for the first.
        ("attempts:1 timeout:1", ["A"] * 3 + ["AAAA"] * 3),  # twice with EDNS, once without
    ],
)
async def test_attempts_option_limits_retries(options, asked, conf, virtual_clock):
    await trio.Path(conf).write_text(f"options {options}\n")
    timeout = 0.3 if "single-request" in options else 5
    async with open_scripted_dns(server := Server(silent=True)) as system.PORT:
        await ask(by_dns("app.test", timeout=timeout))
    assert type(asked)(sorted(rdtype for rdtype, _, _ in server.asked)) == asked


@pytest.mark.parametrize("rcode", ["FORMERR", "NOTIMP", "SERVFAIL", "REFUSED", "BADVERS"])
async def test_fallback_when_edns_is_rejected(rcode, virtual_clock):
    versions = []

    def reject_edns(query, tcp):
        versions.append(query.edns)
        if query.edns >= 0:
            return [reply(query, rcode=dns.rcode.from_text(rcode))]
        return Server()(query, tcp)

    async with open_scripted_dns(reject_edns) as port:
        strategy = by_dns("app.test", records=["A"], resolver=resolver_for(port))
        assert kind_and_hosts(await ask(strategy)) == FOUND

    assert versions == [0, -1]


@pytest.mark.parametrize(
    "settings", ["", "options edns0", "options attempts:1 timeout:1", "search a b"]
)
async def test_fallback_when_edns_is_dropped(settings, conf, virtual_clock):
    def drop_edns(query, tcp):
        return Server(silent=query.edns >= 0)(query, tcp)

    await trio.Path(conf).write_text(f"{settings}\noptions ndots:5\n")
    async with open_scripted_dns(drop_edns) as system.PORT:
        assert kind_and_hosts(await ask(by_dns("app.test"))) == FOUND


async def test_timeout_does_not_delay_the_fallback_from_edns(conf, virtual_clock):
    def drop_edns_and_first_second(query, tcp):
        return Server(silent=query.edns >= 0 or trio.current_time() < 0.9)(query, tcp)

    await trio.Path(conf).write_text("search a b c\noptions ndots:5\n")
    async with open_scripted_dns(drop_edns_and_first_second) as system.PORT:
        assert kind_and_hosts(await ask(by_dns("app.test"))) == FOUND


@pytest.mark.parametrize("edns", ["supported", "rejected"])
async def test_search_list_survives_a_short_outage(edns, conf, virtual_clock):
    def answer_after_outage(query, tcp):
        if trio.current_time() < 2:
            return []
        if edns == "rejected" and query.edns >= 0:
            return [reply(query, rcode=dns.rcode.FORMERR)]
        return Server()(query, tcp)

    await trio.Path(conf).write_text("search test b c\noptions ndots:5\n")
    async with open_scripted_dns(answer_after_outage) as system.PORT:
        assert kind_and_hosts(await ask(by_dns("app"))) == FOUND


async def test_silent_server_gets_few_queries(virtual_clock):
    async with open_scripted_dns(server := Server(silent=True)) as system.PORT:
        assert (await ask(by_dns("app.test", records=["A"]))).kind == "failed"
    assert len(server.asked) <= 12


async def test_one_lost_packet_keeps_edns(virtual_clock):
    versions = []

    def lose_first(query, tcp):
        versions.append(query.edns)
        return Server(silent=len(versions) == 1)(query, tcp)

    async with open_scripted_dns(lose_first) as port:
        strategy = by_dns("app.test", records=["A"], resolver=resolver_for(port))
        assert kind_and_hosts(await ask(strategy)) == FOUND

    assert versions == [0, 0]


async def test_slow_server_keeps_edns(virtual_clock):
    """The late reply to the first query is used, although the fallback has been sent."""

    async def answer_late(sock):
        data, address = await sock.recvfrom(512)
        await trio.sleep(0.9)
        response = reply(dns.message.from_wire(data), *RECORDS)
        await sock.sendto(response.to_wire(), address)

    port = dns_server.free_dns_port()
    resolver = resolver_for(port)
    resolver.timeout = 1
    strategy = by_dns("app.test", records=["A"], resolver=resolver)

    with trio.socket.socket(type=socket.SOCK_DGRAM) as sock:
        await sock.bind((HOST, port))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(answer_late, sock)
            assert kind_and_hosts(await ask(strategy)) == FOUND


@pytest.mark.parametrize(("servers", "delay"), [(1, 1.1), (1, 2.4), (2, 1.1)])
async def test_slow_server_is_awaited(servers, delay, conf, virtual_clock):
    async def answer_late(data, address):
        await trio.sleep(delay)
        await sock.sendto(reply(dns.message.from_wire(data), *RECORDS).to_wire(), address)

    async def serve():
        while True:
            with suppress(ConnectionResetError):  # Windows reports a reply that came too late.
                nursery.start_soon(answer_late, *await sock.recvfrom(512))

    await trio.Path(conf).write_text(f"nameserver {HOST}\n" * servers)
    system.PORT = dns_server.free_dns_port()
    with trio.socket.socket(type=socket.SOCK_DGRAM) as sock:
        await sock.bind((HOST, system.PORT))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve)
            assert kind_and_hosts(await ask(by_dns("app.test"))) == FOUND
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("configured", "sent"), [(None, 1232), (4096, 4096)])
async def test_custom_resolver_uses_edns(configured, sent, virtual_clock):
    payloads = []

    def record_payload(query, tcp):
        payloads.append(query.payload)
        return Server()(query, tcp)

    async with open_scripted_dns(record_payload) as port:
        resolver = resolver_for(port)
        if configured is not None:
            resolver.use_edns(payload=configured)
        strategy = by_dns("app.test", records=["A"], resolver=resolver)
        assert kind_and_hosts(await ask(strategy)) == FOUND

    assert payloads == [sent]


async def test_custom_resolver_with_rejected_edns(virtual_clock):
    def reject_edns(query, tcp):
        if query.edns >= 0:
            return [reply(query, rcode=dns.rcode.FORMERR)]
        return Server()(query, tcp)

    async with open_scripted_dns(reject_edns) as port:
        resolver = resolver_for(port)
        resolver.use_edns()
        assert kind_and_hosts(await ask(by_dns("app.test", resolver=resolver))) == FOUND


@pytest.mark.parametrize("first", [refer, Server(silent=True)], ids=["refers", "silent"])
@needs_loopback_addresses
async def test_unusable_server_is_skipped(first, conf, virtual_clock):
    """A silent server must delay only one query, or a long search list would use up the time."""
    servers = "nameserver 127.0.0.1\nnameserver 127.0.0.2\n"
    await trio.Path(conf).write_text(f"{servers}search a b c d e f test\n")
    async with (
        open_scripted_dns(first) as system.PORT,
        open_scripted_dns(Server(), host="127.0.0.2", port=system.PORT),
    ):
        assert kind_and_hosts(await ask(by_dns("app", timeout=2.5))) == FOUND


@pytest.mark.parametrize(
    ("seconds", "round_seconds", "is_asked"), [(5, 10, True), (30, 10, False), (5, 2, False)]
)
@needs_loopback_addresses
async def test_round_can_end_before_the_second_server_is_asked(
    seconds, round_seconds, is_asked, conf, virtual_clock
):
    servers = "nameserver 127.0.0.1\nnameserver 127.0.0.2\n"
    await trio.Path(conf).write_text(f"{servers}search corp\n")
    second = Server()
    async with (
        open_scripted_dns(Server(silent=True)) as system.PORT,
        open_scripted_dns(second, host="127.0.0.2", port=system.PORT),
    ):
        answer = await ask(by_dns("app.test", timeout=seconds), within=round_seconds)
    assert (answer.kind == "complete", bool(second.asked)) == (is_asked, is_asked)


@needs_loopback_addresses
async def test_rotate_option(conf):
    servers = "nameserver 127.0.0.1\nnameserver 127.0.0.2\n"
    await trio.Path(conf).write_text(f"{servers}options rotate\n")
    first = Server()
    second = Server()
    async with (
        open_scripted_dns(first) as system.PORT,
        open_scripted_dns(second, host="127.0.0.2", port=system.PORT),
    ):
        while not (first.asked and second.asked):
            assert (await ask(by_dns("app.test"))).kind == "complete"


async def test_invalid_host_name_is_reported(monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "x" * 64)
    assert "is not a DNS name: rename the host" in reason(await ask(by_dns("app.test")))


@pytest.mark.parametrize("by", ["the system's files", "a resolver"])
async def test_guard_blocks_other_name_servers(by, monkeypatch):
    own = dns_server.free_dns_port()
    assert is_own(HOST, own)
    assert not is_own("192.0.2.1", own)
    with socket.socket(type=socket.SOCK_DGRAM) as stranger:
        stranger.bind((HOST, 0))
        stranger.setblocking(False)
        port = stranger.getsockname()[1]
        own_ports.discard(port)  # An earlier test's server may have used it.
        monkeypatch.setattr(system, "PORT", port)
        resolver = resolver_for(port) if by == "a resolver" else None
        with pytest.RaisesGroup(
            pytest.fail.Exception, flatten_subgroups=True, allow_unwrapped=True
        ):
            await ask(by_dns("app", records=["A"], resolver=resolver))
        with pytest.raises(BlockingIOError):
            stranger.recv(1)
