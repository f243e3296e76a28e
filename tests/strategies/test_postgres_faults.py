"""Tests of the `postgres` strategy with failing servers and poolers, real ones where possible."""

import logging
import shutil
from contextlib import asynccontextmanager, closing
from itertools import cycle, pairwise

import pytest
import trio
import trustme

from barnacle_trio import NodeDown, Refreshed, RefreshFailed, open_barnacle, postgres
from barnacle_trio._base.errors import DiscoveryError
from barnacle_trio.testing import EventRecorder, MemoryNetwork
from tests.support.epmd_lab import mute, says, stand_in
from tests.support.ports import free_port
from tests.support.postgres_server import (
    HOST,
    NOBODY,
    PASSWORD,
    USER,
    hold_notification_lock,
    open_pooler,
)
from tests.support.process import until
from tests.support.programs import skip_reason
from tests.support.strategies import LOCAL, ask, serving

pytest.importorskip("psycopg", reason=skip_reason("libpq"), exc_type=ImportError)

import psycopg

from barnacle_trio._postgres import connection as connection_module
from barnacle_trio._postgres import dsn as dsn_module
from barnacle_trio._postgres.connection import PostgresConnection, PostgresError
from barnacle_trio.strategies._postgres import poolers, service

pytestmark = pytest.mark.real_time

PEER = "friend@10.0.0.2"
SHORT_TIMEOUT = 1.5
"""Seconds. This is long enough for a recovering server to respond on a busy machine."""


@pytest.fixture
def fast_retries(monkeypatch):
    """Shorten the strategy's retry delay."""
    monkeypatch.setattr(service, "MAX_RETRY_DELAY", 0.3)


@pytest.fixture
def short_timeouts(fast_retries, monkeypatch):
    """Shorten the strategy's timeouts and its retry delay."""
    monkeypatch.setattr(connection_module, "STATEMENT_TIMEOUT", SHORT_TIMEOUT)
    monkeypatch.setattr(service, "STATEMENT_TIMEOUT", SHORT_TIMEOUT)
    monkeypatch.setattr(dsn_module, "DEFAULT_CONNECT_TIMEOUT", SHORT_TIMEOUT)


async def first_failure(dsn):
    """Assert that the first discovery fails, and return the reason."""
    async with serving(postgres(dsn)) as served:
        answer = await served.ask()
    assert answer.kind == "failed"
    return answer.error.reason


async def test_host_count_mismatch_after_startup(monkeypatch):
    """Changing the environment simulates a service file that is edited after startup."""
    strategy = postgres("host=127.0.0.1 port=1")
    monkeypatch.setenv("PGHOSTADDR", "127.0.0.1,127.0.0.1")
    async with serving(strategy) as served:
        await served.fails("lists 2 servers but 1 host value")


SLOW_OUTAGES = [pytest.param(outage, marks=pytest.mark.slow) for outage in ("stop", "freeze")]


@pytest.mark.parametrize("outage", ["kill", *SLOW_OUTAGES])
async def test_outage_disconnects_no_node(database, outage, short_timeouts, caplog, steady_clock):
    caplog.set_level(logging.INFO, logger="barnacle_trio.barnacle")
    network = MemoryNetwork()
    recorder = EventRecorder()

    def open_fast_barnacle(node, name):
        # With these timings, a node that is silent for 2.5 seconds is pruned.
        strategy = postgres(database.dsn(), interval=0.2, expire_after=2)
        options = {"poll_interval": 0.3, "prune_after": 0.5, "max_prune": 1}
        return open_barnacle(strategy, node, name=name, listener=recorder.send, **options)

    async def wait_for_both(kind):
        now = trio.current_time()
        for name in ("mine", "theirs"):
            await recorder.wait_for(
                kind, lambda event, name=name: event.barnacle == name and event.at > now
            )

    async with (
        network.open_node(LOCAL) as me,
        network.open_node(PEER) as peer,
        open_fast_barnacle(me, "mine") as mine,
        open_fast_barnacle(peer, "theirs") as theirs,
    ):
        for barnacle in (mine, theirs):
            await barnacle.wait_for_nodes(1)
        if outage == "freeze":
            database.freeze()
        else:
            await getattr(database, outage)()
        await wait_for_both(RefreshFailed)
        await trio.sleep(2)  # As long as `expire_after`, and several poll intervals.
        if outage == "freeze":
            database.thaw()
        else:
            await database.start()
        await wait_for_both(Refreshed)
        await trio.sleep(3.5)  # Long enough for a missing node to be pruned.
        assert mine.nodes.value == {PEER}
        assert theirs.nodes.value == {LOCAL}
        assert mine.status().restarts == theirs.status().restarts == 0
        assert not recorder.of(NodeDown)
    for name in ("mine", "theirs"):
        down, up = [line for line in caplog.messages if line.startswith(f"[{name}] discovery")]
        assert down.startswith(f"[{name}] discovery failed: 'PostgreSQL: ")
        assert up == f"[{name}] discovery works again"


async def test_outage_expires_no_name(database, fast_retries, steady_clock):
    async with serving(postgres(database.dsn(), interval=0.1, expire_after=5)) as served:
        await served.names()
        await database.execute("SELECT pg_notify('barnacle', %s)", PEER)
        await served.names(PEER)
        await database.kill()
        await served.fails()
        steady_clock.skip(5)
        await database.start()
        await served.names(PEER)
        await trio.sleep(0.5)  # Several local heartbeats.
        await served.names(PEER)
        steady_clock.skip(4)
        await served.names()  # The name eventually expires.


async def test_reconnect_backs_off(autojump_clock, monkeypatch):
    attempts = []

    async def refuse(*_args, **_kwargs):
        await trio.lowlevel.checkpoint()
        attempts.append(trio.current_time())
        raise PostgresError("server is down")

    monkeypatch.setattr(service, "connect", refuse)
    async with serving(postgres(f"hostaddr={HOST}")) as served:
        assert await served.fails() == "PostgreSQL: server is down"
        await trio.sleep(600)
    # The backoff starts at 0.2 s and doubles up to 10 s, with full jitter.
    assert 60 < len(attempts) < 250
    assert max(later - earlier for earlier, later in pairwise(attempts)) <= 10
    assert attempts[3] < 2


async def test_wrong_password_is_reported_safely(database, caplog):
    caplog.set_level(logging.DEBUG)
    strategy = postgres(database.dsn(password="open-barley"))
    async with MemoryNetwork().open_node(LOCAL) as me, open_barnacle(strategy, me) as barnacle:
        with pytest.raises(DiscoveryError) as caught:
            await barnacle.refresh()
        outputs = [repr(strategy), str(caught.value), repr(caught.value), repr(barnacle.status())]
    outputs += [*caplog.messages, str(caught.value.__cause__), str(caught.value.__context__)]
    assert f'password authentication failed for user "{USER}"' in caught.value.reason
    assert str(database.port) in caught.value.reason
    assert not [text for text in outputs if "open-barley" in text]


async def test_missing_password_or_database(database):
    without_password = database.dsn().replace(f"password={PASSWORD}", "passfile=/nowhere")
    assert "no password supplied" in await first_failure(without_password)
    assert 'database "typo" does not exist' in await first_failure(database.dsn(dbname="typo"))


async def test_missing_notify_permission(database):
    notify = "EXECUTE ON FUNCTION pg_notify(text, text)"
    await database.execute(f"REVOKE {notify} FROM PUBLIC")
    await database.execute(f"DROP ROLE IF EXISTS p; CREATE ROLE p LOGIN PASSWORD '{PASSWORD}'")
    try:
        reason = await first_failure(database.dsn(user="p"))
    finally:
        with trio.move_on_after(5, shield=True):
            await database.execute(f"GRANT {notify} TO PUBLIC")
    assert "permission denied for function pg_notify" in reason


async def test_undelivered_echo_is_reported(database, monkeypatch):
    async def listen(_connection, _channel):
        """Do nothing, as if a pooler had run LISTEN in another client's session."""
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(PostgresConnection, "listen", listen)
    monkeypatch.setattr(service, "STATEMENT_TIMEOUT", SHORT_TIMEOUT)  # Only for the echo.
    assert "did not deliver a notification" in await first_failure(database.dsn())


async def test_permanent_error_replaces_outage(database, short_timeouts):
    async with serving(postgres(database.dsn(), interval=0.2)) as served:
        await served.names()
        await database.execute("ALTER ROLE my_user PASSWORD 'another'")
        try:
            await database.stop()
            await database.start()
            await served.fails("password authentication failed")
        finally:
            with trio.move_on_after(5, shield=True):
                await database.execute(f"ALTER ROLE my_user PASSWORD '{PASSWORD}'")
        await served.names()


async def test_lasting_cause_replaces_outage(database, fast_retries, monkeypatch):
    monkeypatch.setattr(service, "STALE_ERROR_SECONDS", 0.2)
    without_password = database.dsn().replace(f"password={PASSWORD}", "passfile=/nowhere")
    await database.stop()
    async with serving(postgres(without_password)) as served:
        await served.fails("Connection refused")
        await database.start()
        await served.fails("no password supplied")


async def test_alternating_fake_errors_keep_the_first(autojump_clock, monkeypatch):
    reasons = cycle(["first", "second"])

    async def refuse(*_args, **_kwargs):
        await trio.lowlevel.checkpoint()
        raise PostgresError(next(reasons))

    monkeypatch.setattr(service, "connect", refuse)
    async with serving(postgres(f"hostaddr={HOST}")) as served:
        for _ in range(60):
            assert await served.fails() == "PostgreSQL: first"
            await trio.sleep(5)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("host", "db;user=app;password=barley"),
        ("host", "db,password=open,barley"),
        ("dbname", "shop,Password=barley"),
        ("user", "app;Pwd=barley"),
    ],
)
async def test_wrong_separator_does_not_leak_password(database, caplog, key, value):
    caplog.set_level(logging.DEBUG)
    strategy = postgres(database.dsn(**{key: value}))
    error = (await ask(strategy)).error
    assert "separate DSN parameters with spaces" in error.reason
    assert "barley" not in f"{strategy} {error} {error.__cause__!r} {caplog.text}"


@pytest.mark.parametrize("scheme", ["postgresql", "postgres", "postgresql+psycopg", "postgis"])
async def test_url_in_service_file_does_not_leak_password(
    database, caplog, monkeypatch, tmp_path, scheme
):
    caplog.set_level(logging.DEBUG)
    file = tmp_path / "pg_service.conf"
    monkeypatch.setenv("PGSERVICEFILE", str(file))
    dsn = database.dsn(dbname=f"{scheme}://app:barley@db/shop")
    file.write_text("\n".join(["[mine]", *dsn.split(), ""]))

    error = (await ask(postgres("service=mine"))).error
    assert "must not be a URL" in error.reason
    assert "barley" not in f"{error} {error.__cause__!r} {caplog.text}"


def test_link_in_server_error_is_kept():
    message = "ERROR:  the endpoint is not specified; see https://example.com/endpoints"
    assert PostgresError(message).reason == message


async def test_wrong_separator_after_working_host_connects(database):
    async with serving(postgres(database.dsn(host=f"{HOST},password=barley"))) as served:
        await served.names()


async def test_standby_fails_until_promoted(database, short_timeouts):
    await database.stop()
    (database.folder / "data" / "standby.signal").touch()
    await database.start()
    async with serving(postgres(database.dsn())) as served:
        await served.fails("cannot execute LISTEN during recovery")
        await database.execute("SELECT pg_promote()")
        await served.names()


async def test_tls_verification_follows_dsn(database_of_worker, tmp_path):
    authority = trustme.CA()
    file = database_of_worker.folder / "certificate.pem"
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    authority.issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(file)
    file.chmod(0o600)
    if NOBODY:
        shutil.chown(file, NOBODY["user"])
    await database_of_worker.ensure_running(
        "ssl=on", f"ssl_key_file={file}", f"ssl_cert_file={file}"
    )
    verified = {"sslmode": "verify-full", "sslrootcert": tmp_path / "ca.pem"}
    async with serving(postgres(database_of_worker.dsn(host="localhost", **verified))) as served:
        await served.names()
        used = await database_of_worker.execute("SELECT count(*) FROM pg_stat_ssl WHERE ssl")
    assert used == [(1,)]
    reason = await first_failure(database_of_worker.dsn(**verified))
    assert f'"localhost" does not match host name "{HOST}"' in reason


async def test_first_working_host_is_used(database, monkeypatch, tmp_path, nursery):
    file = tmp_path / "pg_service.conf"
    monkeypatch.setenv("PGSERVICEFILE", str(file))
    ports = f"{free_port()},{await stand_in(nursery, mute)},{database.port}"
    dsn = database.dsn(host=f"{HOST},{HOST},{HOST}", port=ports)
    file.write_text("\n".join(["[mine]", *dsn.split(), ""]))
    for variant in (dsn, "service=mine target_session_attrs=read-write"):
        async with serving(postgres(f"{variant} connect_timeout=3")) as served:
            assert (await served.ask()).kind == "complete"


async def test_silent_server_times_out(short_timeouts, nursery):
    reason = await first_failure(f"host={HOST} port={await stand_in(nursery, mute)} user=x")
    assert reason == f"PostgreSQL: {HOST} did not respond within {SHORT_TIMEOUT:g} s"


@pytest.mark.parametrize("answer", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"\0" * 100, b"E\x7f\xff"])
async def test_non_postgres_server(short_timeouts, answer, nursery):
    reason = await first_failure(
        f"host={HOST} port={await stand_in(nursery, says(answer))} dbname=x"
    )
    assert reason.isprintable()
    assert len(reason) < 400


async def test_unknown_service_error():
    reason = await first_failure("service=nowhere")
    assert 'definition of service "nowhere" not found' in reason
    assert "PGSERVICEFILE" in reason


async def test_duplicate_errors_are_merged():
    reason = await first_failure(f"host={HOST},{HOST},db.invalid port={free_port()} user=x")
    assert reason.count("Connection refused") == 1
    assert "db.invalid: " in reason


SHARED_SESSION_ERROR = "is a pooler that shares sessions between clients"


@asynccontextmanager
async def open_two_nodes(dsn):
    """Run two nodes that share one strategy object."""
    strategy = postgres(dsn, interval=0.3, expire_after=60)
    async with serving(strategy) as one, serving(strategy, PEER) as other:
        yield one, other


async def wait_until_discovered(one, other):
    await one.names(other.name)
    await other.names(one.name)


@pytest.mark.parametrize("mode", ["transaction", "statement"])
async def test_shared_sessions_are_detected(database, mode):
    async with open_pooler(database, mode) as dsn, open_two_nodes(dsn) as served:
        answers = [await node.ask() for node in served]
        answers.append(await ask(postgres(dsn, interval=0.3)))  # A one-off query.
    for answer in answers:
        assert answer.kind == "failed"
        assert SHARED_SESSION_ERROR in answer.error.reason
        assert "connect directly to the server" in answer.error.reason


async def test_round_robin_pooler_is_detected(database, monkeypatch):
    monkeypatch.setattr(poolers, "PROBE_TIMEOUT", 0.5)

    def occupy_session(dsn):
        with psycopg.connect(dsn) as session:
            session.execute("SELECT pg_sleep(0.5)")

    async with open_pooler(database, "transaction", server_round_robin=1) as dsn:
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(trio.to_thread.run_sync, occupy_session, dsn)
        async with serving(postgres(dsn)) as served:
            assert SHARED_SESSION_ERROR in (await served.ask()).error.reason


async def test_pooler_mode_changes(database, fast_retries, port):
    async with open_two_nodes(database.dsn(port=port)) as (one, other):
        async with open_pooler(database, "session", port=port):
            await wait_until_discovered(one, other)
            async with serving(postgres(database.dsn()), "direct@h") as direct:
                await direct.names(one.name, other.name)
                await direct.strategy.leave(direct.name)
            await wait_until_discovered(one, other)
        await one.fails("PostgreSQL: ")
        async with open_pooler(database, "transaction", port=port):
            await one.fails(SHARED_SESSION_ERROR)
        async with open_pooler(database, "session", port=port):
            await wait_until_discovered(one, other)


@pytest.mark.parametrize("limit", ["default_pool_size", "max_client_conn"])
async def test_full_session_pooler_works(database, short_timeouts, caplog, limit):
    async with open_pooler(database, "session", **{limit: 2}) as dsn, open_two_nodes(dsn) as served:
        await wait_until_discovered(*served)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.slow
async def test_full_shared_pooler_is_detected(database, monkeypatch):
    monkeypatch.setattr(service, "MAX_RETRY_DELAY", 0.5)
    monkeypatch.setattr(poolers, "PEER_HEARTBEAT_TIMEOUT", 0.5)
    limits = {"max_client_conn": 9, "default_pool_size": 3}
    async with (
        open_pooler(database, "transaction", **limits) as dsn,
        trio.open_nursery() as nursery,
    ):
        nodes = []

        async def join(number):
            async with serving(postgres(dsn, interval=0.3), f"n{number}@h") as served:
                nodes.append(served)
                await trio.sleep_forever()

        for number in range(12):
            nursery.start_soon(join, number)
        await trio.testing.wait_all_tasks_blocked()
        for served in nodes:
            await served.fails(SHARED_SESSION_ERROR)
        for served in nodes:
            assert SHARED_SESSION_ERROR in (await served.ask()).error.reason
        nursery.cancel_scope.cancel("all nodes reported the error")


async def test_full_server_works(database_of_worker, short_timeouts):
    await database_of_worker.ensure_running("max_connections=2", "superuser_reserved_connections=0")
    async with open_two_nodes(database_of_worker.dsn()) as served:
        await wait_until_discovered(*served)


@pytest.mark.slow
@pytest.mark.parametrize("is_pooled", [False, True])
async def test_blocked_notify_leaves_no_sessions(database_of_worker, fast_retries, is_pooled):
    database = database_of_worker
    await database.ensure_running("max_wal_senders=1")  # With 0, no commit waits for a standby.
    waiting = "SELECT pid, query_start FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
    attempts = set()

    async def has_retried():
        sessions = await database.execute(waiting)
        assert len(sessions) <= 2
        attempts.update(sessions)
        return len(attempts) >= 4

    async with (
        open_pooler(database, "session") as pooled,
        open_two_nodes(pooled if is_pooled else database.dsn()) as (one, other),
    ):
        await wait_until_discovered(one, other)
        async with hold_notification_lock(database):
            await until(has_retried)
            assert "synchronous standby" in await one.fails("lock timeout")
        await wait_until_discovered(one, other)


async def test_lock_timeout_does_not_reach_other_clients_of_a_pooler(database):
    def show_timeout(dsn):
        with psycopg.connect(dsn) as session:
            return session.execute("SHOW lock_timeout").fetchall()

    async with open_pooler(database, "transaction", default_pool_size=1) as dsn:
        with closing(await connection_module.connect(dsn.encode(), connect_timeout=30)) as ours:
            await ours.notify("barnacle", PEER)
        assert await trio.to_thread.run_sync(show_timeout, dsn) == [("0",)]


async def test_channel_and_name_stay_text(database):
    strategy = postgres(database.dsn(), channel="a'); --\\ %s $1 \"", interval=0.3)
    async with serving(strategy) as one, serving(strategy, PEER) as other:
        await wait_until_discovered(one, other)
