"""Tests for reaching an API server through a proxy from the kubeconfig or the environment."""

import errno
import logging
import socket
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio

from barnacle_trio._base.net.sockets import close_on_fork
from barnacle_trio._base.platform.advice import describe_errno
from barnacle_trio.strategies._kubernetes import http
from barnacle_trio.strategies._kubernetes.access import read_kubeconfig
from barnacle_trio.strategies._kubernetes.proxy import proxy_from_environment, read_proxy
from tests.support.checkpoints import cancel_at_every_checkpoint
from tests.support.kube_config import ADMIN_TOKEN, AUTHORITY, SECRET, data, refused
from tests.support.kube_fake import PODS, open_fake_kube, populate, strategy_of, write_kubeconfig
from tests.support.ports import free_port
from tests.support.strategies import LOCAL, serving

LOGIN = ("me", SECRET)


class FakeProxy:
    """An ``http``, ``https`` or ``socks5`` proxy that resolves every name to loopback.

    ``targets`` records the hosts and ports that clients requested.
    """

    def __init__(self, scheme, with_login):
        self._scheme = scheme
        self._with_login = with_login
        self._tls = AUTHORITY.context("127.0.0.1") if scheme == "https" else None
        self.targets = []

    async def serve(self, stream):
        """Open a tunnel, and relay bytes in both directions until one side closes."""
        if self._tls is not None:
            stream = trio.SSLStream(stream, self._tls, server_side=True)
        try:
            async with stream:
                await (self._socks if self._scheme == "socks5" else self._http)(stream)
                port = int(self.targets[-1].rpartition(":")[2])
                server = await trio.open_tcp_stream("127.0.0.1", port)
                async with server, trio.open_nursery() as nursery:
                    nursery.start_soon(_relay, stream, server, nursery)
                    nursery.start_soon(_relay, server, stream, nursery)
        except* trio.BrokenResourceError, trio.ClosedResourceError:
            pass  # One side closed the connection.

    async def _http(self, stream):
        head = b""
        while b"\r\n\r\n" not in head:
            head += await _receive(stream)
        first, *lines = head.decode().split("\r\n")
        method, target, _ = first.split()
        assert method == "CONNECT"
        login = f"Proxy-Authorization: Basic {data(':'.join(LOGIN))}"
        assert (login in lines) is self._with_login
        self.targets.append(target)
        await stream.send_all(b"HTTP/1.1 200 Connection established\r\nX-More: yes\r\n\r\n")

    async def _socks(self, stream):
        """Perform the SOCKS handshake. Its messages are short enough to arrive in one read each."""
        version, _, *methods = await _receive(stream)
        method = 2 if self._with_login else 0
        assert (version, method in methods) == (5, True)
        await stream.send_all(bytes([5, method]))
        if self._with_login:
            user, password = (bytes([len(field)]) + field.encode() for field in LOGIN)
            assert await _receive(stream) == b"\x01" + user + password
            await stream.send_all(b"\x01\x00")
        _, _, _, kind, *host, high, low = await _receive(stream)
        name = bytes(host[1:]).decode() if kind == 3 else ".".join(map(str, host))
        self.targets.append(f"{name}:{256 * high + low}")
        await stream.send_all(b"\x05\x00\x00\x03\x04here\x00\x07")


async def _receive(stream):
    received = await stream.receive_some()
    if not received:
        raise trio.BrokenResourceError("the client left during the handshake")
    return received


async def _relay(one, other, nursery):
    async for sent in one:
        await other.send_all(sent)
    nursery.cancel_scope.cancel("one side has ended")


@asynccontextmanager
async def open_proxy(scheme="http", *, with_login=False, answer=None):
    """Run a proxy during the block. If ``answer`` is given, it sends that and disconnects."""

    async def send_answer(stream):
        with suppress(trio.BrokenResourceError):
            await stream.receive_some()
            await stream.send_all(answer)
            await stream.send_eof()
            async for _ in stream:  # Drain the input, or the response may be lost.
                pass

    proxy = FakeProxy(scheme, with_login)
    async with trio.open_nursery() as nursery:
        handler = send_answer if answer is not None else proxy.serve
        [listener] = await nursery.start(partial(trio.serve_tcp, handler, 0, host="127.0.0.1"))
        proxy.port = listener.socket.getsockname()[1]
        proxy.url = f"{scheme}://127.0.0.1:{proxy.port}"
        yield proxy
        nursery.cancel_scope.cancel("the test is over")


@pytest.fixture
async def kube():
    async with open_fake_kube("10.0.0.7", names=("127.0.0.1", "k8s.invalid")) as kube:
        yield kube


@pytest.fixture
def make_strategy(kube, tmp_path):
    """Provide a factory for strategies that use a proxy and an unresolvable server name."""

    def make_strategy(url, host="k8s.invalid", **cluster):
        server = f"https://{host}:{kube.port}"
        return strategy_of(kube, tmp_path, **{"server": server, "proxy-url": url, **cluster})

    return make_strategy


@pytest.fixture
def client_sockets(monkeypatch):
    """Record the strategy's sockets. The references keep the garbage collector from closing any."""
    sockets = []

    def record(sock):
        sockets.append(sock)
        return close_on_fork(sock)

    monkeypatch.setattr(http, "close_on_fork", record)
    return sockets


def with_password(proxy):
    return proxy.url.replace("//", f"//{':'.join(LOGIN)}@")


@pytest.mark.parametrize("with_login", [False, True])
@pytest.mark.parametrize("scheme", ["http", "https", "socks5"])
async def test_kubeconfig_proxy(kube, make_strategy, scheme, with_login):
    async with open_proxy(scheme, with_login=with_login) as proxy:
        url = with_password(proxy) if with_login else proxy.url
        async with serving(make_strategy(url)) as served:
            await served.names("my_app@10.0.0.7")
            populate(kube, "10.0.0.8", "10.0.0.9")
            await served.names("my_app@10.0.0.8", "my_app@10.0.0.9")
        assert await make_strategy(url, host="127.0.0.1")(LOCAL)
        # The proxy resolves the name.
        assert proxy.targets == [f"{host}:{kube.port}" for host in ("k8s.invalid", "127.0.0.1")]


@pytest.mark.parametrize("scheme", [None, "http", "https", "socks5"])
async def test_cancellation_closes_the_socket(kube, tmp_path, client_sockets, scheme):
    async def check():
        assert all(sock.fileno() == -1 for sock in client_sockets)

    async with open_proxy(scheme or "http", with_login=True) as proxy:
        url = with_password(proxy) if scheme else None
        access = await read_kubeconfig([write_kubeconfig(kube, tmp_path, **{"proxy-url": url})])

        async def list_pods():
            async with http.HttpClient(access) as client:
                await client.get(PODS, {"limit": "1"}, limit=10_000)

        await cancel_at_every_checkpoint(list_pods, check)
    assert len(client_sockets) > 1


@pytest.mark.parametrize("scheme", ["http", "https", "socks5"])
async def test_proxied_watch_has_keepalive(make_strategy, client_sockets, scheme):
    async with open_proxy(scheme) as proxy, serving(make_strategy(proxy.url)) as served:
        await served.names("my_app@10.0.0.7")
        [sock] = client_sockets
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


@pytest.mark.parametrize("scheme", ["http", "https", "socks5"])
async def test_requests_log_no_secret_and_no_info(make_strategy, caplog, scheme):
    caplog.set_level(logging.DEBUG)
    async with open_proxy(scheme, with_login=True) as proxy:
        assert await make_strategy(with_password(proxy))(LOCAL)

    for secret in (ADMIN_TOKEN, SECRET, data(":".join(LOGIN))):
        assert secret not in caplog.text
    assert [record for record in caplog.records if record.levelno > logging.DEBUG] == []


async def test_socks_proxy_may_ignore_the_password(make_strategy):
    async with open_proxy("socks5", with_login=False) as proxy:
        assert await make_strategy(with_password(proxy))(LOCAL) == {"my_app@10.0.0.7"}


ANSWERS = {
    "refused by HTTP": ("http", b"HTTP/1.1 403 Forbidden\r\n\r\n", "the proxy returned '403 Forb"),
    "not HTTP": ("http", b"SSH-2.0-OpenSSH\r\n\r\n", "the proxy does not speak HTTP"),
    "no HTTP response": ("http", b"", "the proxy closed the connection"),
    "endless headers": (
        "http",
        b"HTTP/1.1 200 OK\r\n" + b"A: b\r\n" * 20_000,
        "response is too long",
    ),
    "not SOCKS": ("socks5", b"HTTP/1.1 400 Bad Request\r\n\r\n", "does not speak SOCKS 5"),
    "SOCKS login required": ("socks5", b"\x05\xff", "requires a user name and password"),
    "refused by SOCKS": (
        "socks5",
        b"\x05\x00\x05\x05\x00\x01",
        "to the server: connection refused",
    ),
    "truncated SOCKS reply": ("socks5", b"\x05\x00\x05", "the proxy closed the connection"),
    "wrong SOCKS password": ("socks5", b"\x05\x02\x01\x01", "rejected the user name"),
}


@pytest.mark.parametrize("name", ANSWERS)
async def test_tunnel_failure(kube, make_strategy, client_sockets, name):
    scheme, answer, reason = ANSWERS[name]
    async with open_proxy(scheme, answer=answer) as proxy:
        message = await refused(make_strategy(with_password(proxy))(LOCAL))
    assert f"(via the proxy {proxy.url}) cannot be reached: " in message
    assert reason in message
    assert kube.requests == []
    assert [sock.fileno() for sock in client_sockets] == [-1]


async def test_missing_or_silent_proxy(make_strategy, monkeypatch):
    url = f"http://127.0.0.1:{free_port()}"
    message = await refused(make_strategy(url)(LOCAL))
    assert f"(via the proxy {url}) cannot be reached: Connection refused" in message
    monkeypatch.setattr(http, "CONNECT_TIMEOUT", 0.3)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        message = await refused(make_strategy(url)(LOCAL))
    assert f"(via the proxy {url}) cannot be reached: {describe_errno(errno.ETIMEDOUT)}" in message


async def test_server_without_tls(make_strategy):
    async with open_proxy(answer=b"HTTP/1.1 400 Bad Request\r\n\r\n") as plain:
        message = await refused(
            make_strategy(None, server=f"https://127.0.0.1:{plain.port}")(LOCAL)
        )
    assert "caused a TLS error" in message


def test_proxy_password_is_hidden():
    proxy = read_proxy(f"http://me:{SECRET}@proxy.test", "here")
    assert (str(proxy), proxy.login) == ("http://proxy.test:80", LOGIN)
    assert SECRET not in repr(proxy)
    assert str(read_proxy("socks5://[fd00::1]", "here")) == "socks5://[fd00::1]:1080"
    assert read_proxy("https://a%40b:c%3A@x", "here").login == ("a@b", "c:")


PROXY = "http://proxy.test:3128"


@pytest.mark.parametrize(
    ("server", "environ", "used"),
    [
        ("https://k8s.test", {}, None),
        ("https://k8s.test", {"HTTPS_PROXY": "", "https_proxy": PROXY}, PROXY),
        ("https://k8s.test", {"HTTPS_PROXY": "proxy.test:3128"}, PROXY),
        ("https://k8s.test", {"HTTP_PROXY": PROXY, "ALL_PROXY": PROXY}, None),
        ("https://127.0.0.1:6443", {"HTTPS_PROXY": PROXY}, None),
        ("https://localhost:6443", {"HTTPS_PROXY": PROXY}, None),
        *(
            (server, {"HTTPS_PROXY": PROXY, "NO_PROXY": no_proxy}, None)
            for server, no_proxy in (
                ("https://a.k8s.test", "k8s.test"),
                ("https://k8s.test", "other.test, K8S.test ,"),
                ("https://a.k8s.test", "*.k8s.test"),
                ("https://k8s.test", "*"),
                ("https://k8s.test", "k8s.test:443"),
                ("https://10.1.2.3:6443", "10.0.0.0/8"),
                ("https://[fd00::1]:6443", "fd00::1"),
                ("https://[fd00::1]:6443", "[fd00::1]:6443"),
            )
        ),
        *(
            (server, {"HTTPS_PROXY": PROXY, "NO_PROXY": no_proxy}, PROXY)
            for server, no_proxy in (
                ("https://notk8s.test", "k8s.test"),
                ("https://k8s.test:6443", "k8s.test:443"),
                ("https://10.1.2.3:6443", "192.168.0.0/16,fd00::/8,3"),
                ("https://k8s.test", ",,/,:,*.,["),
            )
        ),
    ],
)
def test_proxy_from_environment(server, environ, used):
    proxy = proxy_from_environment(server, environ)
    assert (None if proxy is None else str(proxy)) == used


async def test_environment_proxy_is_fallback(make_strategy, monkeypatch):
    for name in ("https_proxy", "NO_PROXY", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
    async with open_proxy() as proxy, open_proxy() as other:
        monkeypatch.setenv("HTTPS_PROXY", proxy.url)
        assert await make_strategy(None)(LOCAL)
        assert (len(proxy.targets), len(other.targets)) == (1, 0)
        monkeypatch.setenv("NO_PROXY", "*")  # This only affects the environment's proxy.
        assert await make_strategy(other.url)(LOCAL)
        assert (len(proxy.targets), len(other.targets)) == (1, 1)
        monkeypatch.delenv("NO_PROXY")
        monkeypatch.setenv("HTTPS_PROXY", f"ftp://me:{SECRET}@x")
        assert "HTTPS_PROXY is not a valid proxy URL" in await refused(make_strategy(None)(LOCAL))
