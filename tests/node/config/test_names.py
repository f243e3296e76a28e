"""Node names, host names, and the patterns that match them."""

import pickle  # noqa: TID251 - only the test's own pickles are loaded
import socket

import pytest
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import (
    DYNAMIC_NAME,
    ConfigurationError,
    NodeName,
    PeerUnreachable,
    configured,
    epmd,
    local_epmd,
    open_barnacle,
    open_node,
    run_once,
)
from barnacle_trio._base.matching import matcher
from barnacle_trio._base.net.sockets import is_own_address, resolve_host
from barnacle_trio._beam.connections import tcp
from tests.support.beam import COOKIE, unique
from tests.support.platforms import LOOPBACK_ADDRESSES, needs_loopback_addresses
from tests.support.process import until


def test_node_name_is_a_str():
    name = NodeName("my_app@fdaa:0:1::3")
    assert name == "my_app@fdaa:0:1::3"
    assert "my_app@fdaa:0:1::3" in {name: 1}
    assert (name.basename, name.host) == ("my_app", "fdaa:0:1::3")
    assert NodeName(name) is name
    for host in ("web.1", "localhost.", "node-1.2", "worker.01", "3com.example"):
        assert NodeName(f"app@{host}").host == host
    assert pickle.loads(pickle.dumps(name)) == name  # noqa: S301


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "it is empty"),
        ("app", "has no '@'"),
        ("a@b@c", "more than one '@'"),
        ("@host", "before the '@'"),
        ("app@", "after the '@'"),
        ("my app@host", "without spaces"),
        ("app@ho\nst", "printable ASCII"),
        ("app@h\u202eost", "printable ASCII"),
        ("app@h\ud800ost", "printable ASCII"),
        ("äpp@host", "printable ASCII"),
        ("app@" + "h" * 252, "256 bytes long, the limit is 255"),
        ("app@[::1]", "without brackets"),
    ],
)
def test_invalid_name_messages(text, message):
    with pytest.raises(ValueError, match="is not a node name") as caught:
        NodeName(text)
    assert message in str(caught.value)
    assert str(caught.value).isascii()
    assert str(caught.value).isprintable()


def test_name_type_and_length():
    assert len(NodeName("app@" + "h" * 251)) == 255
    for other in (None, b"app@host", 7):
        with pytest.raises(TypeError, match="a node name must be a str"):
            NodeName(other)


@pytest.mark.parametrize(
    ("match", "expected"),
    [
        (None, True),
        ("my_app@*", True),
        ("*@10.0.0.?", True),
        ("my_*", True),
        ("other", False),
        ("MY_APP", False),
        (["other", "my_app"], True),
        ([], False),
        (lambda name: name.host.startswith("10."), True),
    ],
)
def test_matching(match, expected):
    assert matcher(match)(NodeName("my_app@10.0.0.7")) is expected


@pytest.mark.parametrize("glob", ["[", "a[b", "a[!", "a[]", "[[]a[", "", "a b", "a@b@c", "\u00e4*"])
def test_invalid_globs_are_rejected(glob):
    with pytest.raises(ConfigurationError, match="matches no node name"):
        matcher(glob)
    with pytest.raises(ConfigurationError, match="matches no node name"):
        matcher(["fine", glob])


@pytest.mark.parametrize("glob", ["a]", "[]]", "[!]]a", "[@]b@c", "a[]x]", "*", "?@[0-9]*"])
def test_unusual_globs_are_accepted(glob):
    assert matcher(glob)(NodeName("zz@h")) is (glob == "*")


# -- Host names -----------------------------------------------------------------------------------


@pytest.mark.parametrize("host", ["laptop", "Laptop.invalid", "LAPTOP.INVALID"])
async def test_own_host_falls_back_to_loopback(monkeypatch, host):
    monkeypatch.setattr(socket, "gethostname", lambda: "Laptop.invalid")
    if "." in host:
        assert await resolve_host(host) == ["127.0.0.1"]
    with pytest.raises(socket.gaierror):
        await resolve_host("desktop.invalid")
    name = unique("own", "Laptop.invalid")
    async with open_node(name, cookie=COOKIE) as one, open_node(unique("b"), cookie=COOKIE) as two:
        await two.connect(one.name)
        with pytest.raises(PeerUnreachable, match=r"desktop.invalid has no address"):
            await two.connect(unique("x", "desktop.invalid"))


async def test_host_lookup_ignores_case(monkeypatch):
    """With musl, lookups in ``/etc/hosts`` are case-sensitive."""

    def getaddrinfo(host, *_args, **_options):
        if host not in (b"db1", b"DB2"):
            raise socket.gaierror(socket.EAI_NONAME, "no such host")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.7", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    for host in ("db1", "Db1", "DB2"):
        assert await resolve_host(host) == ["127.0.0.7"]
    with pytest.raises(OSError, match="no such host"):
        await resolve_host("DB3")


async def test_barnacle_ignores_case_of_host(monkeypatch):
    """DNS servers may change the case of a name."""
    monkeypatch.setattr(socket, "gethostname", lambda: "Laptop.invalid")
    discovered = unique("x", "laptop.invalid")
    actual = discovered.replace("laptop", "Laptop")
    async with open_node(actual, cookie=COOKIE), open_node(unique("y"), cookie=COOKIE) as node:
        with pytest.raises(PeerUnreachable, match="same upper and lower case"):
            await node.connect(discovered)
        assert (await run_once(epmd([discovered]), node)).connected == {actual}
        async with open_barnacle(
            epmd([discovered]), node, poll_interval=0.05, prune_after=0
        ) as barnacle:
            for _ in range(3):
                assert (await barnacle.refresh()).nodes == {actual}


async def test_lost_address_is_reported(monkeypatch, caplog):
    monkeypatch.setattr("barnacle_trio._node.setup.ADDRESS_CHECK_INTERVAL", 0.01)
    async with open_node(unique("moved"), cookie=COOKIE) as node:
        await wait_all_tasks_blocked()
        monkeypatch.setattr("barnacle_trio._node.setup.is_own_address", lambda _: False)
        await until(lambda: "has lost 127.0.0.1" in caplog.text)
        assert "address_lost" in [event.event for event in node.status().events]


def test_is_own_address():
    assert all(map(is_own_address, LOOPBACK_ADDRESSES))
    assert not is_own_address("198.51.100.7")


async def test_node_waits_for_its_address(monkeypatch, caplog):
    results = iter([False, False])
    monkeypatch.setattr("barnacle_trio._node.setup.is_own_address", lambda _: next(results, True))
    async with open_node(unique("late"), cookie=COOKIE):
        assert "no address 127.0.0.1 yet: waiting" in caplog.text


def set_host_name(monkeypatch, address):
    """Name this machine ``laptop``, which resolves to ``address``, if there is one."""
    real_getaddrinfo = socket.getaddrinfo

    def getaddrinfo(host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
        if host in ("laptop", b"laptop"):
            host = address or "laptop.invalid"
        return real_getaddrinfo(host, port, family, type, proto, flags)

    monkeypatch.setattr(socket, "gethostname", lambda: "laptop")
    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


@pytest.mark.parametrize(
    "address", [None, "127.0.0.1", pytest.param("127.0.0.7", marks=needs_loopback_addresses)]
)
async def test_local_nodes_with_different_hosts(monkeypatch, address):
    set_host_name(monkeypatch, address)
    peer = unique("peer")
    async with (
        open_node(peer, cookie=COOKIE),
        open_node(DYNAMIC_NAME, cookie=COOKIE) as node,
        open_barnacle(local_epmd(), node) as barnacle,
    ):
        assert (await barnacle.refresh()).nodes == {peer}
        assert node.name.host == "laptop"


@needs_loopback_addresses
async def test_host_of_another_machine_never_leads_to_loopback(monkeypatch):
    set_host_name(monkeypatch, "127.0.0.7")
    monkeypatch.setattr(tcp, "is_own_address", lambda _: False)
    async with (
        open_node(unique("peer"), cookie=COOKIE) as peer,
        open_node(DYNAMIC_NAME, cookie=COOKIE) as node,
        open_barnacle(epmd([f"{peer.name.basename}@laptop"]), node) as barnacle,
    ):
        assert not (await barnacle.refresh()).nodes


@pytest.mark.parametrize(
    ("settings", "name"),
    [
        ({"BARNACLE_NAME": "env@127.0.0.1", "ERL_FLAGS": "-name flags@127.0.0.1"}, "env@127.0.0.1"),
        pytest.param({"BARNACLE_NAME": "env"}, "env@127.0.0.7", marks=needs_loopback_addresses),
        ({"ERL_FLAGS": "-name flags@127.0.0.1 -setcookie of_erl"}, "flags@127.0.0.1"),
    ],
)
async def test_settings_from_environment(settings, name, monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [(2, 1, 6, "", ("127.0.0.7", 0))])
    for variable, value in {**settings, "BARNACLE_COOKIE": COOKIE}.items():
        monkeypatch.setenv(variable, value)
    monkeypatch.setenv("BARNACLE_STRATEGY", f"epmd:{name} epmd:b@127.0.0.1")
    async with open_node(unique("peer"), cookie=COOKIE) as peer, open_node() as node:
        assert node.name == name
        await peer.connect(name)
        assert set(await configured()(node.name)) == {name, "b@127.0.0.1"}


async def test_name_variable_with_unresolvable_host(monkeypatch):
    def getaddrinfo(*_args, **_options):
        raise socket.gaierror(-2, "Name or service not known")

    monkeypatch.setenv("BARNACLE_NAME", "w")
    monkeypatch.setattr(socket, "gethostname", lambda: "box")
    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)

    with pytest.raises(ConfigurationError, match=r"'box' does not resolve .* Write NAME@ADDRESS"):
        async with open_node(cookie=COOKIE):
            pass
