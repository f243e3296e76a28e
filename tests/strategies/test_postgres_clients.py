"""Tests of the `postgres` strategy on a client, which sends no heartbeats, with real servers."""

import logging
import time
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial

import psutil
import pytest
import trio
from anyio.from_thread import start_blocking_portal

from barnacle_trio import aio, blocking, fallback, open_client_node, open_node, postgres, remote
from tests.support.beam import COOKIE, unique
from tests.support.epmd_lab import processes_listening_at
from tests.support.ports import free_port
from tests.support.postgres_server import (
    HOST,
    hold_notification_lock,
    open_pooler,
    postgres_cluster,
)
from tests.support.process import until
from tests.support.programs import skip_reason
from tests.support.strategies import Served, Source, serving

pytest.importorskip("psycopg", reason=skip_reason("libpq"), exc_type=ImportError)

from barnacle_trio._postgres import connection
from barnacle_trio.strategies._postgres import service

pytestmark = pytest.mark.real_time

DEAD = "dead@127.0.0.1"
FAST = {"interval": 0.2, "expire_after": 1}


@remote
async def where() -> str: ...


@asynccontextmanager
async def open_worker(dsn, **options):
    """Run a node that announces itself and serves `where`, and yield its name."""

    async def name():
        await trio.lowlevel.checkpoint()
        return node.name

    async with (
        open_node(unique("worker"), cookie=COOKIE) as node,
        serving(postgres(dsn, **options), node.name),
        trio.open_nursery() as nursery,
    ):
        await nursery.start(node.serve, where.implement(name))
        yield node.name
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def open_listening_client(database, **options):
    """Yield a client node that already listens, and its strategy as a `Served`."""
    strategy = postgres(database.dsn(application_name="client"), **options)
    async with open_client_node(strategy, cookie=COOKIE) as node:
        await until(partial(is_listening, database))
        yield node, Served(strategy, node.name, poll=0.02)


async def last_statement(database):
    """Return the process, start time and text of the client's last statement, as a list of rows."""
    return await database.execute(
        "SELECT pid, query_start, query FROM pg_stat_activity "
        "WHERE application_name = 'client' AND state = 'idle'"
    )


async def is_listening(database):
    return any(query == 'LISTEN "barnacle_bye"' for *_, query in await last_statement(database))


async def announce(database, name):
    await database.execute("SELECT pg_notify('barnacle', %s)", name)


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


# -- failover --------------------------------------------------------------------------------------


@asynccontextmanager
async def open_trio_client(strategy):
    async with open_client_node(strategy, cookie=COOKIE) as node:
        yield node.run


@asynccontextmanager
async def in_threads(manager):
    """Use a context manager that yields a blocking function, without blocking the event loop."""
    stack = ExitStack()
    try:
        function = await trio.to_thread.run_sync(stack.enter_context, manager)
        yield partial(trio.to_thread.run_sync, function)
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(stack.close)


@contextmanager
def open_asyncio_client(strategy):
    with (
        start_blocking_portal("asyncio") as portal,
        portal.wrap_async_context_manager(aio.open_client_node(strategy, cookie=COOKIE)) as node,
    ):
        yield partial(portal.call, node.run)


@contextmanager
def open_blocking_client(strategy):
    with blocking.Client(strategy, cookie=COOKIE) as client:
        yield client.run


CLIENTS = {
    "trio": open_trio_client,
    "asyncio": lambda strategy: in_threads(open_asyncio_client(strategy)),
    "blocking": lambda strategy: in_threads(open_blocking_client(strategy)),
}


@pytest.fixture(params=CLIENTS)
def open_client(request, monkeypatch):
    """Provide each kind of client in turn, with a shorter timeout and retry delay."""
    monkeypatch.setattr(connection, "STATEMENT_TIMEOUT", 2.0)
    monkeypatch.setattr(service, "MAX_RETRY_DELAY", 0.3)
    return CLIENTS[request.param]


def with_two_hosts(database, first_port, second_port):
    ports = f"{first_port},{second_port}"
    return postgres(database.dsn(host=f"{HOST},{HOST}", port=ports, connect_timeout=2), **FAST)


async def until_discovery_fails(caplog):
    warning = "[client] discovery failed: 'PostgreSQL: the server did not respond"
    await until(lambda: any(line.startswith(warning) for line in warnings_in(caplog)))


@pytest.mark.slow
async def test_client_leaves_frozen_primary(database, open_client, caplog):
    """Like a server that has lost power, a frozen one neither responds nor closes a connection."""
    with postgres_cluster() as successor:
        async with open_client(with_two_hosts(database, database.port, successor.port)) as run:
            async with open_worker(database.dsn(), **FAST) as old:
                assert await run(where) == old
                database.freeze()
                await until_discovery_fails(caplog)

            await successor.start()
            async with open_worker(successor.dsn(), **FAST) as new:
                assert await run(where) == new


@pytest.mark.slow
async def test_client_leaves_frozen_pooler(database, open_client, caplog, port):
    second_port = free_port()
    async with (
        open_pooler(database, "session", port=port),
        open_client(with_two_hosts(database, port, second_port)) as run,
    ):
        async with open_worker(database.dsn(), **FAST) as old:
            assert await run(where) == old
            [pooler] = processes_listening_at(port)
            psutil.Process(pooler).suspend()
            await until_discovery_fails(caplog)

        async with (
            open_pooler(database, "session", port=second_port),
            open_worker(database.dsn(), **FAST) as new,
        ):
            assert await run(where) == new


async def test_client_queries_only_while_it_hears_nothing(database, caplog, steady_clock):
    async def has_queried():
        return any("pg_backend_pid" in query for *_, query in await last_statement(database))

    async with open_listening_client(database, interval=1) as (client, _):
        before = await last_statement(database)
        async with open_worker(database.dsn(), interval=0.1):
            await until(client.list_nodes)
            await trio.sleep(4.5)  # The client checks after 2.6 s and 3.9 s.
            assert await last_statement(database) == before
            assert not warnings_in(caplog)
        await until(has_queried)


# -- expiry ----------------------------------------------------------------------------------------


async def test_dead_worker_expires_and_frees_its_slot(database, steady_clock):
    async with open_listening_client(database, max_nodes=1, **FAST) as (client, discovery):
        await announce(database, DEAD)
        await discovery.names(DEAD)
        await discovery.names()
        async with open_worker(database.dsn(), **FAST) as worker:
            assert await client.run(where) == worker


async def test_connected_worker_with_rare_heartbeats_stays(database, steady_clock):
    async with open_listening_client(database, **FAST) as (client, discovery):
        async with open_worker(database.dsn(), interval=600, expire_after=700) as worker:
            assert await client.run(where) == worker
            await announce(database, DEAD)
            await discovery.names(worker, DEAD)
            await discovery.names(worker)  # Its heartbeat is older than the one that has expired.
        await discovery.names()


async def test_connected_node_that_does_not_match_is_not_listed(database, steady_clock):
    async with (
        open_listening_client(database, match="dead", **FAST) as (client, discovery),
        open_worker(database.dsn(), **FAST) as worker,
    ):
        await client.connect(worker)
        await announce(database, DEAD)
        await discovery.names(DEAD)
        await discovery.names()  # The check that expired this name has also seen the connection.
        assert set(await client.list_nodes()) == {worker}


@pytest.mark.slow
async def test_connected_worker_stays_while_heartbeats_are_blocked(database_of_worker):
    database = database_of_worker
    await database.ensure_running("max_wal_senders=1")  # With 0, no commit waits for a standby.
    async with (
        open_listening_client(database, **FAST) as (client, discovery),
        open_worker(database.dsn(), **FAST) as worker,
    ):
        assert await client.run(where) == worker
        async with hold_notification_lock(database):
            await trio.sleep(3 * FAST["expire_after"])
            answer = await discovery.ask()
    assert (answer.kind, answer.nodes) == ("complete", {worker})


@pytest.mark.slow
async def test_busy_client_reads_heartbeats_before_it_checks(database):
    def compute_while_heartbeats_arrive():
        with database.connect() as session:
            for _ in range(15):
                session.execute("SELECT pg_notify('barnacle', %s)", [DEAD])
                time.sleep(0.1)

    async with open_listening_client(database, interval=1, expire_after=1.2) as (_, discovery):
        before = await last_statement(database)
        for _ in range(4):
            compute_while_heartbeats_arrive()
            await discovery.names(DEAD)
        assert await last_statement(database) == before


# -- the first rounds ------------------------------------------------------------------------------


@pytest.mark.slow
async def test_starting_client_does_not_fall_back(database, caplog, steady_clock):
    """`fallback` gives its first strategy less time than that needs to hear every node."""
    spare = Source([DEAD])
    strategy = fallback(postgres(database.dsn()), spare)
    async with (
        open_worker(database.dsn(), **FAST) as worker,
        open_client_node(strategy, cookie=COOKIE) as client,
    ):
        await until(client.list_nodes)
        assert set(await client.list_nodes()) == {worker}
        assert spare.asked == 0
        assert not warnings_in(caplog)
