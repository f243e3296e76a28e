"""Tests for the DNS strategies against a real server, and for their arguments."""

import math

import pytest

from barnacle_trio import (
    ASK,
    ConfigurationError,
    dns,
    dns_srv,
    epmd,
    fallback,
    kubernetes_dns,
    kubernetes_dns_srv,
    open_barnacle,
    remember,
)
from tests.support.dns_server import free_dns_port, open_dns_server, resolver_for
from tests.support.strategies import ask, kind_and_hosts, kind_and_nodes, reason

SERVICE = "web.default.svc.cluster.local"


@pytest.fixture
async def server():
    async with open_dns_server() as server:
        yield server


def to(server, **options):
    return resolver_for(server.port, **options)


async def test_address_changes_are_seen(server):
    strategy = dns("app.test", resolver=to(server), records=("A", "AAAA"))
    for addresses in (
        ("10.0.0.1",),
        ("fd00::1",),
        ("10.0.0.1", "10.0.0.2", "fd00::1", "fdaa:0:1::3"),
        (),
    ):
        await server.set_records("app.test", *addresses)
        answer = await ask(strategy)
        assert kind_and_hosts(answer) == ("complete" if addresses else "failed", set(addresses))
    assert reason(answer) == "app.test: no such name"


@pytest.mark.parametrize("make", [dns, dns_srv])
async def test_advice_for_timeout_of_none_works(server, make):
    await server.set_records("app.test", "10.0.0.1")
    await server.set_targets("_app._tcp.test", "app.test")
    name = "app.test" if make is dns else "_app._tcp.test"

    with pytest.raises(ConfigurationError, match=r"pass math\.inf"):
        make(name, timeout=None)
    assert (await ask(make(name, resolver=to(server), timeout=math.inf))).kind == "complete"


async def test_srv_changes_are_seen(server):
    strategy = dns_srv("_app._tcp.test", resolver=to(server))
    assert (await ask(strategy)).kind == "failed"
    for hosts in (("pod-0.app.test",), ("pod-0.app.test", "10-0-0-7.app.test"), ("pod-1.test",)):
        await server.set_targets("_app._tcp.test", *hosts)
        assert kind_and_hosts(await ask(strategy)) == ("complete", set(hosts))


@pytest.mark.parametrize(
    ("local", "hosts"),
    [
        ("a@10.0.0.1", {"10.0.0.1", "10.0.0.2"}),
        ("a@fd00::1", {"fd00::1", "fd00::2"}),
        ("a@web-1", {"10.0.0.1", "10.0.0.2"}),
    ],
)
async def test_dual_stack_node_has_one_name(server, local, hosts):
    await server.set_records("app.test", "10.0.0.1", "10.0.0.2", "fd00::1", "fd00::2")
    answer = await ask(dns("app.test", resolver=to(server)), local)
    assert kind_and_hosts(answer) == ("complete", hosts)


@pytest.mark.parametrize("make", [dns, dns_srv])
async def test_nodata_nxdomain_and_failure_differ(server, make):
    async def of(*names):
        answer = await ask(make(*names, resolver=to(server)))
        return answer.kind, len(answer.nodes), reason(answer)

    assert await of("empty.test") == ("complete", 0, None)
    assert await of("tpyo.test") == ("failed", 0, "tpyo.test: no such name")
    assert await of("empty.test", "tpyo.test") == ("partial", 0, "tpyo.test: no such name")
    kind, _, refused = await of("app.example")
    assert kind == "failed"
    assert "REFUSED" in refused


async def test_new_node_discovers_only_the_seed_during_an_outage(server, network, tmp_path):
    seed, other = "app@10.0.0.7", "app@10.0.0.8"
    remembered = remember(dns("app.test", resolver=to(server)), tmp_path / "nodes.json")
    await server.set_lines("server=/app.test/#")  # With no upstream server, dnsmasq then refuses.
    async with (
        network.open_node(seed) as seed_node,
        network.open_node(other),
        network.open_node("app@10.0.0.9") as node,
    ):
        await seed_node.connect(other)
        async with open_barnacle(fallback(remembered, epmd([seed])), node) as barnacle:
            await barnacle.refresh()
            assert node.nodes.value == {seed}

            await server.set_lines()
            await server.set_records("app.test", "10.0.0.7", "10.0.0.8")
            await barnacle.refresh()
            assert node.nodes.value == {seed, other}


@pytest.mark.parametrize(
    ("make", "silence"),
    [
        (dns, "app.test A: timed out; app.test AAAA: timed out"),
        (dns_srv, "app.test SRV: timed out"),
    ],
)
async def test_unresponsive_server_fails(server, make, silence):
    await server.set_records("app.test", "10.0.0.1")
    await server.set_targets("app.test", "pod-0.test")
    server.freeze()
    for port in (server.port, free_dns_port()):
        answer = await ask(make("app.test", resolver=resolver_for(port), timeout=0.2))
        assert (answer.kind, reason(answer)) == ("failed", silence)
    server.thaw()
    behind = resolver_for(free_dns_port(), server.port)  # The second server is the fallback.
    assert (await ask(make("app.test", resolver=behind))).kind == "complete"


async def test_multiple_queries_and_filters(server):
    await server.set_records("a.test", "10.0.0.1", "10.0.0.2")
    await server.set_records("b.test", "10.0.0.2", "fd00::2")

    async def found(*names, **options):
        return await ask(dns(*names, resolver=to(server), **{"records": ["A", "AAAA"]} | options))

    everybody = {"10.0.0.1", "10.0.0.2", "fd00::2"}
    assert kind_and_hosts(await found("a.test", "b.test")) == ("complete", everybody)
    assert kind_and_hosts(await found("b.test", records=("A",))) == ("complete", {"10.0.0.2"})
    assert kind_and_hosts(await found("b.test", records=["AAAA"])) == ("complete", {"fd00::2"})
    assert kind_and_nodes(await found("b.test", basename="x")) == (
        "complete",
        {"x@10.0.0.2", "x@fd00::2"},
    )
    two = await found("b.test", basename=["beam", "snake"], match=["*@fd00::2", "beam"])
    assert set(two.nodes) == {"beam@10.0.0.2", "beam@fd00::2", "snake@fd00::2"}
    await server.set_records("c.test", "fd00::3")
    one_family = await ask(dns("b.test", "c.test", resolver=to(server)))
    assert kind_and_hosts(one_family) == ("complete", {"10.0.0.2", "fd00::3"}), (
        "the family is chosen per name"
    )
    await server.set_records("b.test")
    answer = await found("a.test", "b.test")
    assert kind_and_hosts(answer) == ("partial", {"10.0.0.1", "10.0.0.2"})
    assert reason(answer) == "b.test: no such name"


@pytest.mark.parametrize("form", [("web", "default"), ("web",), ("web.default",)])
async def test_kubernetes_dns_uses_addresses(server, form):
    pods = {"10.0.0.1", "10.0.0.2"}
    await server.set_records(SERVICE, *pods, "fd00::1", "fd00::2")
    search = ["default.svc.cluster.local", "svc.cluster.local", "cluster.local"]
    # Pods use these settings.
    strategy = kubernetes_dns(*form, resolver=to(server, search=search, ndots=5))
    assert kind_and_hosts(await ask(strategy)) == ("complete", pods)
    assert repr(strategy) == f"kubernetes_dns({', '.join(map(repr, form))})"


@pytest.mark.parametrize("domain", ["cluster.local", "corp.test", "corp.test."])
async def test_kubernetes_dns_srv_uses_host_names(server, domain):
    service = f"web.default.svc.{domain.rstrip('.')}"
    # Two pods have no host name. Theirs are derived from addresses, without colons.
    pods = {f"{pod}.{service}" for pod in ("web-0", "web-1", "10-0-0-7", "fd00--7")}
    await server.set_targets(service, *pods)
    strategy = kubernetes_dns_srv("web", "default", cluster_domain=domain, resolver=to(server))
    assert kind_and_hosts(await ask(strategy)) == ("complete", pods)
    assert repr(strategy) == "kubernetes_dns_srv('web', 'default')"
    await server.set_records(service, "10.0.0.7")
    strategy = kubernetes_dns("web", "default", cluster_domain=domain, resolver=to(server))
    assert kind_and_hosts(await ask(strategy)) == ("complete", {"10.0.0.7"})


@pytest.mark.parametrize("make", [dns, dns_srv])
@pytest.mark.parametrize(
    "queries",
    [
        *((), ("",), (".",), ("a..b",), ("x" * 64,), (".".join(["x" * 60] * 5),)),
        *(("app@my-app.internal",), ("10.0.0.1",), ("fd00::1",), (b"app.test",), (None,), (5,)),
    ],
)
def test_invalid_query(make, queries):
    with pytest.raises(
        ConfigurationError, match=None if queries else "at least one DNS name is required"
    ):
        make(*queries)


@pytest.mark.parametrize(
    ("options", "match"),
    [
        *(
            ({"basename": wrong}, r"base ?name")
            for wrong in ("", "a@b", "a b", "ä", "x" * 230, [], ["a", ""])
        ),
        *(({"records": wrong}, "records") for wrong in ("A", (), ("a",), ("A", "SRV"))),
        ({"resolver": "127.0.0.1"}, "resolver"),
    ],
)
def test_invalid_option(options, match):
    with pytest.raises(ConfigurationError, match=match):
        dns("app.test", **options)


@pytest.mark.parametrize("make", [kubernetes_dns, kubernetes_dns_srv])
@pytest.mark.parametrize(
    "parts",
    [
        *(("", "default"), ("web", ""), ("web", "."), ("a@b", "c"), ("web", 7)),
        *(("web", "default", domain) for domain in ("", ".", "a..b", "a b@")),
    ],
)
def test_invalid_service(make, parts):
    service, namespace, *domain = parts
    with pytest.raises(ConfigurationError):
        make(service, namespace, **({"cluster_domain": domain[0]} if domain else {}))


def test_repr():
    assert repr(dns("my-app.internal", "b.internal")) == "dns('my-app.internal', 'b.internal')"
    assert repr(dns_srv("_a._tcp.test", basename=ASK)) == "dns_srv('_a._tcp.test')"
