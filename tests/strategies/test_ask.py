"""Tests for `ASK`, which finds nodes by querying the port mappers on discovered hosts."""

from functools import partial

import pytest
import trio

from barnacle_trio import ASK, DiscoveryError, NodeName, dns, dns_srv
from barnacle_trio._base.errors import ConfigurationError, PeerUnreachable, RemoteProtocolError
from barnacle_trio._core.strategy import discover
from barnacle_trio.epmd._wire import NamesResponse
from barnacle_trio.strategies import _port_mappers
from barnacle_trio.strategies._port_mappers import NodeNamer
from tests.support.dns_server import open_dns_server, resolver_for
from tests.support.epmd_lab import Hosts, mute, own_epmd, registered, says, stand_in
from tests.support.platforms import needs_loopback_addresses
from tests.support.process import WAIT_TIMEOUT
from tests.support.programs import require_program
from tests.support.strategies import ask, kind_and_nodes, reason

LOCAL = NodeName("my_app@127.0.0.1")
HERE = "127.0.0.1"
THERE = "127.0.0.2"
ELSEWHERE = "127.0.0.3"


@pytest.fixture
async def mapper(epmd_port):
    """Provide a port mapper that listens on two addresses, to simulate two hosts."""
    async with own_epmd(THERE):
        yield


@pytest.fixture
def dnsmasq():
    """Skip the test before `mapper` starts, because that fixture cannot handle a skip."""
    return require_program("dnsmasq")


@pytest.fixture
async def server(dnsmasq):
    async with open_dns_server() as server:
        yield server


async def ask_at(*hosts, errors=()):
    with trio.fail_after(WAIT_TIMEOUT):
        return await discover(partial(NodeNamer(ASK).answer, hosts, errors=errors), LOCAL)


def errors_of(answer):
    cause = answer.error.__cause__
    return getattr(cause, "exceptions", [cause])


@needs_loopback_addresses
async def test_finds_all_nodes_except_local(mapper, server):
    await server.set_records("app.test", HERE, THERE)
    strategy = dns("app.test", basename=ASK, resolver=resolver_for(server.port))
    async with registered("my_app", "shop-01JAB3"):
        # my_app at the other address is a different node, because only full names are compared.
        assert kind_and_nodes(await ask(strategy, LOCAL)) == (
            "complete",
            {f"shop-01JAB3@{HERE}", f"my_app@{THERE}", f"shop-01JAB3@{THERE}"},
        )
    async with registered("shop-01JAB4"):  # A new image has a new base name.
        assert kind_and_nodes(await ask(strategy, LOCAL)) == (
            "complete",
            {f"shop-01JAB4@{HERE}", f"shop-01JAB4@{THERE}"},
        )
    assert kind_and_nodes(await ask(strategy, LOCAL)) == ("complete", set())


@needs_loopback_addresses
async def test_queries_srv_targets_by_name(mapper, server):
    await server.set_targets("app.test", "pod-0.app.test")
    resolver = resolver_for(server.port)
    strategy = dns_srv("app.test", basename=ASK, match="s*", resolver=resolver)
    async with registered("shop-1", "snake", "other"):
        trio.socket.set_custom_hostname_resolver(Hosts({"pod-0.app.test": THERE}))
        assert kind_and_nodes(await ask(strategy, LOCAL)) == (
            "complete",
            {"shop-1@pod-0.app.test", "snake@pod-0.app.test"},
        )
        trio.socket.set_custom_hostname_resolver(Hosts({}))
        answer = await ask(strategy, LOCAL)
    assert kind_and_nodes(answer) == ("failed", set())
    assert "cannot resolve 'pod-0.app.test'" in reason(answer)


@needs_loopback_addresses
async def test_missing_mapper_gives_partial_answer(mapper, server, epmd_port):
    await server.set_records("app.test", THERE, ELSEWHERE)
    strategy = dns("app.test", basename=ASK, resolver=resolver_for(server.port))
    async with registered("snake"):
        answers = [await ask(strategy, LOCAL) for _ in range(2)]
    assert [kind_and_nodes(answer) for answer in answers] == [("partial", {f"snake@{THERE}"})] * 2
    assert reason(answers[0]) == reason(answers[1])  # A stable reason is logged only once.
    assert f"'{ELSEWHERE}', port {epmd_port}" in reason(answers[0])
    assert isinstance(answers[0].error.__cause__.__cause__, PeerUnreachable)


@pytest.mark.parametrize(
    "answer",
    [says(), says(b"\0"), says(b"HTTP/1.1 400 Bad\r\n\r\n"), says(*([b"x" * 65536] * 40)), mute],
    ids=["nothing", "one byte", "http", "endless", "silent"],
)
@needs_loopback_addresses
async def test_no_response_gives_partial_answer(mapper, epmd_port, answer, nursery, autojump_clock):
    await stand_in(nursery, answer, epmd_port, ELSEWHERE)
    async with registered("snake"):
        named = await ask_at(ELSEWHERE, THERE)
    assert kind_and_nodes(named) == ("partial", {f"snake@{THERE}"})
    (error,) = errors_of(named)
    if answer is mute:
        assert error.reason.startswith(
            f"the port mapper at '{ELSEWHERE}', port {epmd_port} did not answer within 2 s: "
            "the program that runs it is frozen"
        )
        assert trio.current_time() < 3
    else:
        assert isinstance(error.__cause__, (PeerUnreachable, RemoteProtocolError))


class SlowHosts(Hosts):
    async def getaddrinfo(self, *arguments):
        await trio.sleep(3)
        return await super().getaddrinfo(*arguments)


@pytest.mark.parametrize(("within", "text"), [(10, "within 2 s"), (1, "in time")])
async def test_slow_fake_resolver_is_named_in_the_error(autojump_clock, within, text):
    trio.socket.set_custom_hostname_resolver(SlowHosts({"slow.test": HERE}))
    answer = await ask(partial(NodeNamer(ASK).answer, ["slow.test"]), LOCAL, within=within)
    assert text in reason(answer)
    assert "the lookup of" in reason(answer)


async def test_no_hosts_is_not_a_failure():
    unknown = DiscoveryError("half of the hosts are unknown")
    assert kind_and_nodes(await ask_at(errors=[unknown])) == ("partial", set())


async def test_silent_mappers_respect_deadline(autojump_clock, monkeypatch):
    """A stub replaces the port mappers, because this test needs a thousand of them."""

    async def fetch_names(host, _port, *, timeout):  # noqa: ASYNC109 - as the real function
        if host != THERE:
            await trio.sleep(timeout)
            raise PeerUnreachable("no answer")
        await trio.lowlevel.checkpoint()
        return NamesResponse({"snake": 4000}, 0)

    monkeypatch.setattr(_port_mappers, "fetch_names", fetch_names)
    many = [f"127.0.{number // 250}.{number % 250 + 3}" for number in range(1000)]
    naming = NodeNamer(ASK)
    answers = []
    for _ in range(5):
        with trio.fail_after(5):
            answers.append(await discover(partial(naming.answer, [*many, THERE]), LOCAL))
    assert len(errors_of(answers[0])) == 1001  # The time ran out before the last host.
    # Silent hosts move to the end of the queue, so two rounds reach all the others.
    for named in answers[1:]:
        assert kind_and_nodes(named) == ("partial", {f"snake@{THERE}"})
        assert len(errors_of(named)) == 1000


@needs_loopback_addresses
async def test_invalid_names_are_skipped(epmd_port, nursery):
    lines = (
        *(b"name good at port 4000", b"name a@b at port 1", b"name \0\xff at port 2"),
        *(b"nonsense", b"name x at port 99999", b""),
    )
    await stand_in(nursery, says(bytes(4) + b"\n".join(lines)), epmd_port, ELSEWHERE)
    assert kind_and_nodes(await ask_at(ELSEWHERE)) == ("complete", {f"good@{ELSEWHERE}"})


@needs_loopback_addresses
async def test_name_limits_give_partial_answer(epmd_port, monkeypatch, nursery):
    monkeypatch.setattr(_port_mappers, "MAX_NODES_PER_HOST", 20)
    monkeypatch.setattr(_port_mappers, "MAX_NAMES", 30)
    lines = b"".join(b"name n%d at port 4000\n" % number for number in range(500))
    hosts = [f"127.0.0.{last}" for last in range(2, 5)]
    for host in hosts:
        await stand_in(nursery, says(bytes(4) + lines), epmd_port, host)
    named = await ask_at(*hosts)
    assert len(named.nodes) == 30
    assert sorted(int(error.reason.split()[-3]) for error in errors_of(named)) == [480, 490, 500]


async def test_invalid_epmd_port_is_reported(monkeypatch):
    monkeypatch.setenv("ERL_EPMD_PORT", "nonsense")
    with pytest.raises(ConfigurationError, match="ERL_EPMD_PORT"):
        await ask_at(HERE)
