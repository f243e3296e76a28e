"""A client whose strategy lacks the workers' base name gets advice, and each form of it works."""

import asyncio
from urllib.parse import quote

import pytest
import trio

from barnacle_trio import FixedPort, aio, blocking, dns, open_client_node, open_node
from barnacle_trio.cli._console import one_line
from barnacle_trio.strategies._dns import system
from tests.blocking.worker import COOKIE, double
from tests.support.dns_server import open_dns_server
from tests.support.kube_config import ADMIN_TOKEN, config, data
from tests.support.kube_server import open_namespace
from tests.support.own_name_servers import replace_system_files
from tests.support.platforms import needs_loopback_addresses
from tests.support.process import WAIT_TIMEOUT, until

pytestmark = [pytest.mark.real_time, needs_loopback_addresses]

ADDRESS = "127.0.0.2"
WARNING = "finds no worker. The strategy does not know NAME"


@pytest.fixture
async def settings(port, nursery):
    """Run the worker ``shop``, and provide the arguments with which a client can reach it."""
    settings = {"cookie": COOKIE, "epmd": FixedPort(port)}
    async with open_node(f"shop@{ADDRESS}", **settings) as worker:
        await nursery.start(worker.serve, double)
        yield settings


@pytest.fixture
async def name_server(tmp_path, monkeypatch):
    """Make a dnsmasq that lists the worker's address the system's name server."""
    async with open_dns_server() as server:
        files = replace_system_files(tmp_path, monkeypatch)
        (files / "resolv.conf").write_text("nameserver 127.0.0.1\nsearch svc.cluster.local\n")
        monkeypatch.setattr(system, "PORT", server.port)
        await server.set_records("my-app.test", ADDRESS)
        await server.set_records("my-app.default.svc.cluster.local", ADDRESS)
        yield


async def call_on_trio(strategy, settings, seconds=WAIT_TIMEOUT):
    async with open_client_node(strategy, **settings) as client:
        return await client.run(double.options(timeout=seconds), 21)


async def call_on_asyncio(strategy, settings, seconds=WAIT_TIMEOUT):
    async def main():
        async with aio.open_client_node(strategy, **settings) as client:
            return await client.run(double.options(timeout=seconds), 21)

    return await trio.to_thread.run_sync(lambda: asyncio.run(main()))


each_loop = pytest.mark.parametrize("call", [call_on_trio, call_on_asyncio])


async def same_basename(local):
    """List a host as `dns` does without a base name. Its dial fails without any I/O."""
    return [f"{local.basename}@a..b"]


@each_loop
async def test_one_warning_and_the_argument_works(call, settings, name_server, caplog):
    with pytest.raises(TimeoutError):
        await call(dns("my-app.test"), settings, seconds=2.5)
    assert caplog.text.count(WARNING) == 1
    assert "pass basename='NAME'" in caplog.text

    assert await call(dns("my-app.test", basename="shop"), settings) == 42
    assert caplog.text.count(WARNING) == 1


@each_loop
@pytest.mark.parametrize(
    "variables",
    [
        {"BARNACLE_STRATEGY": "dns:shop@my-app.test"},
        {"BARNACLE_STRATEGY": "kubernetes-dns:shop@my-app.default"},
        {"BARNACLE_STRATEGY": "dns:my-app.test", "BARNACLE_NAME": "shop@127.0.0.1"},
    ],
    ids=["dns", "kubernetes-dns", "workers' name"],
)
async def test_variables_work(call, variables, settings, name_server, monkeypatch, caplog):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    assert await call(None, settings) == 42
    assert WARNING not in caplog.text


@pytest.mark.slow
@each_loop
async def test_option_of_kubernetes_works(
    call, settings, tmp_path, kube_folder, monkeypatch, caplog
):
    with open_namespace(kube_folder, tmp_path) as kube:
        kube.create_pod("shop", ADDRESS)
        cluster = {
            "server": f"https://127.0.0.1:{kube.server.port}",
            "certificate-authority-data": data(kube.server.ca),
        }
        kubeconfig = config(tmp_path, cluster=cluster, user={"token": ADMIN_TOKEN})
        spec = (
            f"kubernetes:selector=app=my-app,lookup=pods,namespace={kube.name},"
            f"kubeconfig={quote(str(kubeconfig))}"
        )

        monkeypatch.setenv("BARNACLE_STRATEGY", spec)
        async with open_client_node(**settings):
            await until(lambda: WARNING in caplog.text)
        assert "give kubernetes: the option basename=NAME" in caplog.text

        monkeypatch.setenv("BARNACLE_STRATEGY", f"{spec},basename=shop")
        assert await call(None, settings) == 42
        assert caplog.text.count(WARNING) == 1


@pytest.mark.parametrize("seconds", [0.1, 60])
async def test_client_without_calls_warns_once(seconds, autojump_clock, caplog):
    async with open_client_node(same_basename, cookie=COOKIE):
        await trio.sleep(seconds)
    assert caplog.text.count(WARNING) == 1


async def test_client_with_the_workers_name_is_quiet_while_they_are_down(
    autojump_clock, monkeypatch, caplog
):
    monkeypatch.setenv("BARNACLE_NAME", "shop@127.0.0.1")
    async with open_client_node(same_basename, cookie=COOKIE):
        await trio.sleep(60)

    assert "cannot connect to shop@a..b" in caplog.text
    assert WARNING not in caplog.text


async def test_client_that_reaches_another_worker_is_quiet(settings, monkeypatch, caplog):
    # On a busy machine, the dial can take longer than the usual interval.
    monkeypatch.setattr("barnacle_trio._client.node.REFRESH_INTERVAL", WAIT_TIMEOUT)

    async def mixed(local):
        return [*await same_basename(local), f"shop@{ADDRESS}"]

    assert await call_on_trio(mixed, settings) == 42
    assert WARNING not in caplog.text


def test_advice_survives_the_truncation_by_commands(port):
    async def many_hosts(local):
        return [f"{local.basename}@127.0.0.{number}" for number in range(2, 10)]

    settings = {"cookie": COOKIE, "epmd": FixedPort(port), "connect_timeout": 1}
    with (
        blocking.Client(many_hosts, **settings) as client,
        pytest.raises(blocking.ClusterUnreachable) as caught,
    ):
        client.run(double, 21)

    assert "as in dns:NAME@QUERY" in one_line(caught.value)
