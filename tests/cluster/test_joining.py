"""The first statement of a node or a client, with real sockets and real sources of discovery."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from barnacle_trio import (
    Atom,
    FixedPort,
    blocking,
    dns,
    epmd,
    local_epmd,
    open_barnacle,
    open_client_node,
    open_node,
    open_pubsub,
    peers_of,
    postgres,
    remote,
)
from barnacle_trio._core.loop import joining, poller
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.dns_server import open_dns_server, resolver_for
from tests.support.gossip_lab import fast_gossip
from tests.support.kube_server import open_namespace
from tests.support.platforms import needs_loopback_addresses
from tests.support.postgres_server import postgres_cluster
from tests.support.process import WAIT_TIMEOUT

pytestmark = pytest.mark.real_time

NAMES = ["old1@127.0.0.1", "old2@127.0.0.1"]
PODS = ["127.0.0.2", "127.0.0.3"]


@remote
async def reload() -> None: ...


@pytest.fixture(autouse=True)
def _lift_time_limits(monkeypatch):
    """A busy machine must not end the wait. `tests/node/test_joining.py` checks the limits."""
    monkeypatch.setattr(joining, "JOIN_TIMEOUT", 1000)
    monkeypatch.setattr(joining, "BRIEF_TIMEOUT", 1000)
    monkeypatch.setattr(poller, "JOIN_DIAL_TIMEOUT", 1000)


async def check_first_statements(strategy, names, **options):
    @asynccontextmanager
    async def open_member(name=None):
        async with (
            open_node(name or unique("new"), cookie=COOKIE, member=True, **options) as node,
            open_barnacle(strategy, node),
        ):
            yield node

    def open_client():
        return open_client_node(strategy, cookie=COOKIE, **options)

    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        nodes = [await enter(open_member(name)) for name in names]
        pubsubs = [await enter(open_pubsub(node, "App")) for node in nodes]
        subscribers = [await enter(pubsub.subscribe("t")) for pubsub in pubsubs]
        owner = await enter(nodes[0].open_mailbox())
        await nodes[0].members.wait_value(bool)
        await nodes[0].register_name(Atom("reports"), owner)
        await enter(nodes[1].lock("migrate"))

        async def lock(node):
            async with node.lock("migrate", wait=False) as held:
                assert not held

        async def whereis(node):
            assert await node.whereis_name(Atom("reports")) == owner.pid

        async def broadcast(node):
            async with open_pubsub(node, "App") as pubsub:
                await pubsub.broadcast("t", 1)
            with trio.fail_after(WAIT_TIMEOUT):
                assert [await messages.receive() for messages in subscribers] == [1, 1]

        for open_new in open_member, open_client:
            async with open_new() as node, trio.open_nursery() as nursery:
                for statement in lock, whereis, broadcast:
                    nursery.start_soon(statement, node)


@pytest.mark.parametrize(
    "strategy", [local_epmd(match="old*"), epmd(NAMES), peers_of(NAMES[:1])], ids=repr
)
async def test_port_mapper(strategy):
    await check_first_statements(strategy, NAMES)


@pytest.mark.slow
async def test_gossip(port):
    await check_first_statements(fast_gossip(port, interval=(0.01, 2), expire_after=9), NAMES)


@pytest.mark.slow
async def test_postgres():
    with postgres_cluster() as server:
        await server.start()
        await check_first_statements(postgres(server.dsn(), interval=2), NAMES)


@needs_loopback_addresses
async def test_dns(tmp_path, port):
    async with open_dns_server(tmp_path) as server:
        await server.set_records("empty.test", *PODS)
        strategy = dns("empty.test", basename="app", resolver=resolver_for(server.port))
        await check_first_statements(strategy, [f"app@{pod}" for pod in PODS], epmd=FixedPort(port))


@pytest.mark.slow
async def test_kubernetes(tmp_path, kube_folder, port):
    with open_namespace(kube_folder, tmp_path) as kube:
        kube.allow("pods")
        for number, address in enumerate(PODS):
            kube.create_pod(f"pod-{number}", address)
        strategy = kube.strategy(basename="app")
        await check_first_statements(strategy, [f"app@{pod}" for pod in PODS], epmd=FixedPort(port))


async def test_lock_of_a_beam_node_is_respected(erlang, node):
    async with open_beam(erlang) as beam:
        await beam.eval("global:set_lock({migrate, holder})")
        async with (
            open_barnacle(epmd([beam.name]), node),
            node.lock(Atom("migrate"), wait=False) as held,
        ):
            assert not held
        await beam.eval("global:del_lock({migrate, holder})")


async def test_blocking_client_and_commands_keep_their_own_limits(node, nursery, monkeypatch):
    async def never_join(_poller):
        await trio.sleep_forever()

    def list_workers():
        with blocking.Client(epmd([node.name]), cookie=COOKIE) as client:
            return client.workers(reload)

    monkeypatch.setattr(poller.Poller, "wait_for_first_dials", never_join)
    await nursery.start(node.serve, reload)
    with trio.fail_after(WAIT_TIMEOUT):
        assert await trio.to_thread.run_sync(list_workers, abandon_on_cancel=True) == [node.name]
