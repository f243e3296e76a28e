"""Tests of discovery with the `postgres` strategy, against a real server."""

import logging
import math
import re

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from barnacle_trio import (
    ConfigurationError,
    NodeName,
    epmd,
    merge,
    open_barnacle,
    postgres,
    run_once,
)
from barnacle_trio._base.matching import matcher
from tests.support.cli_lab import barnacle
from tests.support.epmd_lab import mute, stand_in
from tests.support.postgres_server import HOST
from tests.support.process import until
from tests.support.programs import skip_reason
from tests.support.strategies import LOCAL, outcome, serving

pytest.importorskip("psycopg", reason=skip_reason("libpq"), exc_type=ImportError)

from barnacle_trio._postgres.connection import PostgresConnection
from barnacle_trio.strategies._postgres import service
from barnacle_trio.strategies._postgres.service import (
    INTERVAL_JITTER,
    MIN_REPLY_INTERVAL,
    HeartbeatSchedule,
    PostgresMembers,
)

pytestmark = pytest.mark.real_time

PEER = "friend@h"
ELIXIR = "elixir@10.0.0.5"
QUERY_INTERVAL = 2.0
"""A single query listens for longer than this, so a brief stall cannot hide a faster node."""


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"channel": ""}, "channel must be 1 to 63 printable ASCII characters"),
        ({"channel": "x" * 64}, "channel must be 1 to 63"),
        ({"channel": "größe"}, "channel must be 1 to 63"),
        ({"channel": "a\nb"}, "channel must be 1 to 63"),
        ({"interval": 0}, "interval must be a finite number of seconds > 0, got 0"),
        ({"expire_after": 5}, "expire_after must be greater than interval (5 s), got 5"),
        ({"max_nodes": 0}, "max_nodes must be an integer >= 1, got 0"),
        ({"match": 7}, "match must be a glob"),
        ({"match": []}, "match is empty"),
    ],
)
def test_invalid_options(options, message):
    with pytest.raises(ConfigurationError, match=re.escape(message)):
        postgres("", **options)


def test_error_omits_a_channel_that_may_be_the_cookie():
    cookie = "5ec4e7ab" * 8  # from `openssl rand -hex 32`, one character too long
    with pytest.raises(ConfigurationError, match="channel must be") as caught:
        postgres("", channel=cookie)
    assert "5ec4e7ab" not in str(caught.value)


@pytest.mark.slow
async def test_status_and_log_omit_a_channel_that_may_be_the_cookie(database, network, caplog):
    caplog.set_level("DEBUG", "barnacle_trio")
    cookie = "sixteen_letters_"
    strategy = postgres(database.dsn(), channel=cookie, interval=0.2)
    async with (
        network.open_node("a@h") as a,
        network.open_node("b@h") as b,
        open_barnacle(strategy, a) as barnacle,
        open_barnacle(strategy, b),
    ):
        await barnacle.wait_for_nodes(1)
        status = str(a.status().as_json())

    assert "channel='...'" in status
    assert cookie not in status + caplog.text + repr(strategy)


@pytest.mark.slow
async def test_run_once_waits_for_all_nodes(database, network):
    strategy = postgres(database.dsn(), interval=0.5)
    async with (
        network.open_node("a@h"),
        network.open_node("b@h"),
        network.open_node("c@h") as node,
        serving(strategy, "a@h"),
        serving(strategy, "b@h"),
    ):
        result = await run_once(postgres(database.dsn(), interval=QUERY_INTERVAL), node)
    assert (result.nodes, result.discovery_error) == ({"a@h", "b@h"}, None)


async def test_new_node_gets_early_replies(database, monkeypatch):
    async def run_sync(*_args, **_kwargs):
        raise AssertionError("connecting to an IP address must not use a thread")

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)
    strategy = postgres(database.dsn(), interval=600, expire_after=700)  # Shared by several nodes.
    async with (
        serving(strategy, "a@h") as a,
        serving(strategy, "b@h") as b,
        serving(merge(strategy, epmd(["known@h"])), "c@h") as new_node,
    ):
        with trio.fail_after(20):
            await new_node.names("a@h", "b@h", "known@h")
            await a.names("b@h", "c@h")
            await b.names("a@h", "c@h")


async def test_one_off_query_is_not_announced(database):
    strategy = postgres(database.dsn(), interval=QUERY_INTERVAL)
    async with serving(postgres(database.dsn(), interval=0.3), PEER) as peer:
        for queried in (strategy, merge(strategy)):
            assert await outcome(queried) == ("complete", {PEER})
        assert (await peer.ask()).nodes == set()

        async def only_peer_is_connected():
            sessions = "SELECT pid FROM pg_stat_activity WHERE application_name LIKE 'barnacle %%'"
            return len(await database.execute(sessions)) == 1

        await until(only_peer_is_connected)


async def test_one_off_query_without_enough_time_is_partial(database, steady_clock):
    async with serving(postgres(database.dsn(), interval=0.3), PEER):
        assert await outcome(postgres(database.dsn()), within=3) == ("partial", {PEER})


@pytest.mark.slow
async def test_discover_reports_partial_result_after_silent_host(database, nursery):
    ports = f"{await stand_in(nursery, mute)},{database.port}"
    dsn = database.dsn(host=f"{HOST},{HOST}", port=ports)
    async with serving(postgres(database.dsn(), interval=0.3), PEER):
        result = await barnacle("discover", f"postgres:barnacle@{dsn}")
    assert result.code == 3, result
    assert PEER in result.out
    assert "partial" in result.out + result.err


def listen(session, *channels):
    """Subscribe to channels and return a list that fills whenever the session runs a statement."""
    received = []
    session.add_notify_handler(
        lambda notification: received.append((notification.channel, notification.payload))
    )
    for channel in channels:
        session.execute(f'LISTEN "{channel}"')
    return received


@pytest.mark.parametrize("channel", ["my_cluster", "MyCluster", "GVCUKRKCWPNFMZTPQMSM"])
@pytest.mark.parametrize("quote", ["", '"'])
async def test_interop_with_emulated_libcluster(database, channel, quote):
    """libcluster_postgres quotes the channel in LISTEN, but only some versions do in NOTIFY."""
    strategy = postgres(database.dsn(), channel=channel, interval=0.2, expire_after=600)
    with database.connect() as elixir:
        received = listen(elixir, channel)
        async with serving(strategy) as served:
            await served.names()
            elixir.execute(f"NOTIFY {quote}{channel}{quote}, '{ELIXIR}'")
            await served.names(ELIXIR)
            await strategy.leave(LOCAL)
        elixir.execute("SELECT")

    # The goodbye must not use this channel, or libcluster_postgres would connect to the node.
    assert set(received) - {(channel, ELIXIR)} == {(channel, LOCAL)}


async def test_no_heartbeat_follows_goodbye(database, monkeypatch):
    notify = PostgresConnection.notify

    async def notify_slowly(self, channel, payload):
        await notify(self, channel, payload)
        await trio.sleep(0.5)

    # This keeps a heartbeat in flight while the node leaves.
    monkeypatch.setattr(PostgresConnection, "notify", notify_slowly)
    strategy = postgres(database.dsn(), interval=0.1, expire_after=600)
    async with serving(postgres(database.dsn())) as served, serving(strategy, PEER) as peer:
        await served.names(PEER)
        await strategy.leave(peer.name)
        await served.names()
        with database.connect() as session:
            received = listen(session, "barnacle", "barnacle_bye")
            async with serving(postgres(database.dsn()), "newcomer@h") as new_node:
                await new_node.names(LOCAL)
                await served.names("newcomer@h")
            session.execute("SELECT")
        names = {payload for _channel, payload in received}
        assert "newcomer@h" in names
        assert PEER not in names


async def test_match_filters_and_names_expire(database, steady_clock):
    strategy = postgres(database.dsn(), match="worker_*", interval=0.1, expire_after=0.4)
    async with serving(strategy) as served:
        await served.names()
        async with trio.open_nursery() as nursery:
            # The name may already have expired when the statement's thread returns.
            nursery.start_soon(served.names, "worker_1@h")
            for name in ("stranger@h", "worker_1@h"):
                await database.execute("SELECT pg_notify('barnacle', %s)", name)
        await served.names()


async def test_channels_separate_clusters(database):
    async with serving(postgres(database.dsn()), "other@h") as other:
        for channel in ('a "quoted" one; --', "x" * 63, "SELECT"):
            async with (
                serving(postgres(database.dsn(), channel=channel)) as one,
                serving(postgres(database.dsn(), channel=channel), PEER),
            ):
                await one.names(PEER)
        assert (await other.ask()).nodes == set()


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]


async def test_invalid_payloads_are_logged_once(database, caplog):
    async with serving(postgres(database.dsn())) as served:
        await served.names()
        for payload in ("nonsense", "", "\n\x1b[31m@h", "x" * 7999, "{}"):
            await database.execute("SELECT pg_notify('barnacle', %s)", payload)
        await database.execute(f"SELECT pg_notify('barnacle', '{PEER}')")
        await served.names(PEER)
    [warning] = warnings(caplog)
    assert "'nonsense' is not a node name" in warning


async def test_max_nodes_makes_result_partial(database, caplog):
    flood = "SELECT pg_notify('barnacle', 'n' || i || '@h') FROM generate_series(1, 5000) i"
    async with serving(postgres(database.dsn(), max_nodes=10)) as served:
        await served.names()
        await database.execute(flood)
        await until(lambda: served.changes)
        answer = await served.ask()
    assert (answer.kind, len(answer.nodes)) == ("partial", 10)
    assert "more than 10 nodes" in answer.error.reason
    [warning] = warnings(caplog)
    assert "more than 10 nodes (max_nodes); ignored 'n11@h'" in warning


# -- Membership and the heartbeat schedule, without a clock or a database --------------------------


def make_members(match=None, max_nodes=3):
    return PostgresMembers(
        NodeName("me@h"), matches=matcher(match), expire_after=15, max_nodes=max_nodes
    )


def test_filtered_names_use_no_capacity():
    members = make_members("worker*", max_nodes=1)
    assert members.handle_heartbeat(b"me@h", 0) == "echo"
    assert members.handle_heartbeat(b"stranger@h", 0) == "filtered"
    assert members.handle_heartbeat(b"worker1@h", 0) == "new"
    assert not members.is_overloaded(0)
    assert members.handle_heartbeat(b"worker2@h", 0) == "over limit"
    assert members.is_overloaded(14.9)
    assert not members.is_overloaded(15)


def test_match_exception_is_logged_at_a_limited_rate(caplog):
    members = make_members(lambda name: int(name.basename.partition("_")[2]) < 9)
    received = [members.handle_heartbeat(name, 0) for name in (b"rem@h", b"rem@h", b"w_1@h")]
    assert received == ["filtered", "filtered", "new"]
    [warning] = warnings(caplog)
    assert "rem@h" in warning
    members.handle_heartbeat(b"rem@h", 3600)
    assert "1 more like it" in warnings(caplog)[-1]


ACTIONS = ["heartbeat", "heartbeat", "goodbye", "expire", "outage"]


@given(st.lists(st.tuples(st.sampled_from(ACTIONS), st.integers(0, 5), st.integers(0, 9))))
def test_members_match_model(steps):
    members = make_members(max_nodes=4)
    model = {}
    now = 0

    for action, number, elapsed in steps:
        now += elapsed
        name = f"n{number}@h"
        if action == "heartbeat":
            if name in model:
                expected = "known"
            elif len(model) < 4:
                expected = "new"
            else:
                expected = "over limit"
            assert members.handle_heartbeat(name.encode(), now) == expected
            if expected != "over limit":
                model[name] = now
        elif action == "goodbye":
            assert members.pop(name, None) == model.pop(name, None)
        elif action == "expire":
            silent = [node for node, seen_at in model.items() if now - seen_at >= 15]
            assert members.expire(now) is bool(silent)
            for node in silent:
                del model[node]
        else:  # An outage restarts every expiry timer.
            members.reset_expiry(now)
            model = dict.fromkeys(model, now)
        assert members == model


@pytest.mark.parametrize(
    ("random_value", "factor"), [(0.0, 1 - INTERVAL_JITTER), (0.5, 1), (1.0, 1 + INTERVAL_JITTER)]
)
def test_heartbeat_interval_has_jitter(random_value, factor):
    schedule = HeartbeatSchedule(5, rng=lambda: random_value)
    assert schedule.due_at == -math.inf
    schedule.record_sent(100)
    assert schedule.due_at == pytest.approx(100 + 5 * factor)
    schedule.start()
    assert schedule.due_at == -math.inf, "a new connection must send a heartbeat immediately"
    schedule.stop()
    schedule.start()
    schedule.schedule_reply(1, member_count=1)
    assert schedule.due_at == math.inf, "a stopped schedule must not restart"


@pytest.mark.parametrize(
    ("member_count", "delay"),
    [
        (1, service.BASE_REPLY_DELAY + service.REPLY_DELAY_PER_NODE),
        (100_000, 5 * (1 + INTERVAL_JITTER) - 3),
    ],
)
def test_reply_delay_grows_with_cluster_size(member_count, delay):
    schedule = HeartbeatSchedule(5, rng=lambda: 1.0)
    schedule.record_sent(0)
    schedule.schedule_reply(3, member_count=member_count)
    assert schedule.due_at == pytest.approx(3 + delay)


def test_replies_are_rate_limited():
    schedule = HeartbeatSchedule(5, rng=lambda: 0.0)
    sent_count = 0
    for step in range(1000):  # One new node per millisecond.
        now = step / 1000
        if now >= schedule.due_at:
            schedule.record_sent(now)
            sent_count += 1
        schedule.schedule_reply(now, member_count=1)
    assert sent_count == round(1 / MIN_REPLY_INTERVAL)
