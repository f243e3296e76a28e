"""How a client finds the cluster, heals, and explains that it cannot connect."""

import logging
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import trio

from barnacle_trio import (
    ConfigurationError,
    ConnectError,
    DiscoveryError,
    GlobalName,
    ProcessDown,
    blocking,
    epmd,
    local_epmd,
)
from barnacle_trio._core.strategy import SERVE_MODE, ServeMode
from tests.blocking.programs import client_threads, wait_until
from tests.blocking.worker import COOKIE, count, double, hang, worker_pid
from tests.support.beam import unique
from tests.support.platforms import needs_loopback_addresses
from tests.support.ports import EPMD_PORT
from tests.support.tls_lab import Lab

pytestmark = pytest.mark.real_time


def explanation(strategy, *, cookie=COOKIE, connect_timeout=1.5, **options):
    """Return the message of a client that cannot connect, once discovery and dials have ended."""

    def final_message():
        with pytest.raises(blocking.ClusterUnreachable) as caught:
            client.run(double, 1)
        message = str(caught.value)
        is_pending = "not returned a result yet" in message or "answered the dial yet" in message
        return None if is_pending else message

    with blocking.Client(
        strategy, cookie=cookie, connect_timeout=connect_timeout, **options
    ) as client:
        return wait_until(final_message)


def wait_for_connection(client):
    """Connect a client whose ``connect_timeout`` may be too short for that on a busy machine."""

    def is_connected():
        with suppress(blocking.ClusterUnreachable):
            return client.run(double, 1)

    wait_until(is_connected)


async def same_basename(local):
    """A strategy that, like ``dns()``, knows only hosts."""
    return [f"{local.basename}@localhost"]


def test_explains_failed_discovery_and_starts_no_port_mapper():
    assert "local_epmd() reported: " in explanation(local_epmd())
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", EPMD_PORT)).close()


@pytest.mark.parametrize("strategy", [local_epmd(), epmd(["worker@127.0.0.1"])], ids=repr)
def test_explains_missing_port_mapper(strategy):
    text = explanation(strategy)
    assert "no node is running there, or the nodes there listen only on loopback" in text
    assert "Start a worker" in text
    assert "barnacle doctor" in text


def test_other_refused_connection_does_not_mean_no_worker():
    async def database(local):
        raise DiscoveryError("the database is down") from ConnectionRefusedError()

    assert "Start a worker" not in explanation(database, connect_timeout=0.5)


def test_explains_empty_discovery(worker):
    message = explanation(local_epmd(match="other@*"))
    assert "could not connect to any node within 1.5 s" in message
    assert "local_epmd(match='other@*') found no nodes" in message


def test_explains_each_dial_without_cookie(worker):
    missing = unique("missing")
    lines = explanation(epmd([worker.name, missing]), cookie="the_wrong_secret").splitlines()

    reasons = dict(line.strip().split(": ", 1) for line in lines if line.startswith("  "))
    assert "cookie" in reasons[worker.name]
    assert "port mapper" in reasons[missing]
    assert "the_wrong_secret" not in "".join(lines)


def test_explanation_is_bounded():
    async def many(local):
        raise DiscoveryError("one zone is down", partial=[f"w{n}@127.0.0.1" for n in range(30)])

    message = explanation(many)
    assert "reported: one zone is down" in message
    assert "  and 20 more." in message.splitlines()


def test_explains_crash_inside_a_nursery():
    async def ask(_zone):
        await trio.lowlevel.checkpoint()
        raise ValueError("the reply is not JSON")

    async def inventory(_local):
        async with trio.open_nursery() as nursery:
            for zone in ("east", "west"):
                nursery.start_soon(ask, zone)

    assert "inventory reported: the reply is not JSON." in explanation(inventory)


def test_explains_missing_basename():
    assert "basename=" in explanation(same_basename)


@needs_loopback_addresses
def test_explains_worker_on_another_address(start_worker):
    # Like a network address, 127.0.0.2 is not the one that the client dials by default.
    start_worker(unique("worker").replace("127.0.0.1", "127.0.0.2"))
    text = explanation(local_epmd())
    assert "Pass that address as host=" in text
    assert ".\nIf the workers" in text
    with blocking.Client(local_epmd(), cookie=COOKIE, host="127.0.0.2") as client:
        assert client.run(double, 1) == 2


def logged_warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("is_listed", [False, True], ids=["local_epmd", "epmd"])
def test_client_that_starts_before_its_worker_is_quiet(start_worker, caplog, is_listed):
    name = unique("late")
    strategy = epmd([name]) if is_listed else local_epmd()
    with blocking.Client(strategy, cookie=COOKIE, connect_timeout=600) as client:
        with pytest.raises(blocking.ClusterUnreachable, match="Start a worker"):
            client.run(double.options(timeout=0.5), 1)
        start_worker(name)
        assert client.run(double, 1) == 2
    assert not [text for text in logged_warnings(caplog) if text.startswith("[client]")]


def test_client_warns_after_connect_timeout(caplog):
    with blocking.Client(local_epmd(), cookie=COOKIE, connect_timeout=0.5) as client:
        with pytest.raises(blocking.ClusterUnreachable):
            client.run(double, 1)
        wait_until(lambda: any("discovery failed" in text for text in logged_warnings(caplog)))


def test_client_warns_when_it_is_closed(caplog):
    with blocking.Client(local_epmd(), cookie=COOKIE, connect_timeout=600) as client:

        def has_failed():
            with pytest.raises(blocking.ClusterUnreachable) as caught:
                client.run(double.options(timeout=0.1), 1)
            return "Start a worker" in str(caught.value)

        wait_until(has_failed)
        assert "discovery failed" not in caplog.text
    assert "discovery failed" in caplog.text


def test_connected_client_warns_of_a_missing_node(worker, caplog):
    missing = unique("missing")
    with blocking.Client(
        epmd([missing, worker.name]), cookie=COOKIE, connect_timeout=600
    ) as client:
        assert client.run(double, 1) == 2
        wait_until(lambda: any(missing in text for text in logged_warnings(caplog)))


def test_all_methods_explain():
    with blocking.Client(local_epmd(), cookie=COOKIE, connect_timeout=0.1) as client:
        with pytest.raises(blocking.ClusterUnreachable), client.stream(count, 1):
            pass
        with pytest.raises(blocking.ClusterUnreachable), client.run_many(double, [1]) as done:
            list(done)
        with pytest.raises(blocking.ClusterUnreachable):
            client.call(GlobalName("counter"), 1)


def test_timeout_of_call_explains_too(client):
    with pytest.raises(TimeoutError, match=r"before the call timed out\.\nlocal_epmd") as caught:
        client.run(double.options(timeout=0.2), 1)
    assert isinstance(caught.value, ConnectError)


def test_first_call_waits_for_worker(start_worker, client):
    with ThreadPoolExecutor() as pool:
        result = pool.submit(client.run, double, 1)
        start_worker()
        assert result.result() == 2


def test_waiting_call_speeds_up_discovery(worker):
    rounds = []

    async def strategy(local):
        rounds.append(local)
        return [worker.name]

    explanation(strategy, cookie="wrong", connect_timeout=3)
    assert len(rounds) >= 2  # The barnacle alone polls every 5 seconds.


def test_survives_restart_of_worker(start_worker, client):
    first = start_worker()
    with ThreadPoolExecutor() as pool:
        running = pool.submit(client.run, hang)
        first.wait_for("hang started")
        first.kill()
        with pytest.raises(ProcessDown):
            running.result()

        waiting = pool.submit(client.run, worker_pid)
        start_worker(first.name)
        assert waiting.result() > 0


@pytest.mark.slow
def test_explains_lost_cluster_and_recovers(start_worker):
    first = start_worker()
    with blocking.Client(local_epmd(), cookie=COOKIE, connect_timeout=5) as client:
        with ThreadPoolExecutor() as pool:
            running = pool.submit(client.run, hang.options(retries=1))
            first.wait_for("hang started")
            time.sleep(5.5)
            assert not running.done()  # The limit does not apply while a node is connected.

            first.kill()
            with pytest.raises(blocking.ClusterUnreachable, match=first.name):
                running.result()

        start_worker()
        assert client.run(double, 1) == 2


@pytest.mark.slow
def test_slow_reader_keeps_items_after_cluster_is_gone(worker):
    with blocking.Client(local_epmd(), cookie=COOKIE, connect_timeout=2) as client:
        wait_for_connection(client)
        with client.stream(count, 100) as items:
            received = [next(items)]
            worker.wait_for("count ended")
            for _ in range(10):  # The last items arrive before the last of these replies.
                client.run(double, 1)
            worker.kill()
            time.sleep(2.5)
            received.extend(next(items) for _ in range(99))

    assert received == [str(number) for number in range(100)]


def test_environment_of_worker(worker, client_env, monkeypatch):
    monkeypatch.setenv("BARNACLE_NAME", worker.name)
    monkeypatch.setenv("ERL_FLAGS", "-setcookie overridden -kernel dist_auto_connect never")
    with blocking.Client() as client:
        assert client.run(double, 1) == 2


def test_basename_comes_from_environment(start_worker, monkeypatch):
    worker = start_worker(unique("worker", "localhost"))
    monkeypatch.setenv("BARNACLE_NAME", worker.name.replace("localhost", "127.0.0.1"))
    with blocking.Client(same_basename, cookie=COOKIE) as client:
        assert client.run(double, 1) == 2


def test_finds_worker_with_other_name_for_this_host(start_worker, client):
    start_worker(unique("worker", "localhost"))
    assert client.run(double, 1) == 2


@pytest.mark.needs_ipv6
def test_ipv6(start_worker):
    start_worker(unique("worker", "::1"))
    with blocking.Client(local_epmd(), cookie=COOKIE, host="::1") as client:
        assert client.run(double, 1) == 2


def test_tls(start_worker, tmp_path):
    lab = Lab(tmp_path)
    tls = lab.options()
    worker = start_worker(None, tls.cert, tls.key, tls.ca)
    client_tls = lab.options("web.example", file="web")

    strategy = epmd([worker.name])
    with blocking.Client(strategy, cookie=COOKIE, tls=client_tls, host="web.example") as client:
        assert client.run(double, 1) == 2

    assert "host=" in explanation(strategy, tls=client_tls)


def test_strategy_does_not_announce_client(worker):
    modes = []

    class Announcing:
        async def __call__(self, local):
            return [worker.name]

        async def serve(self, local, *, changed, task_status):
            modes.append(SERVE_MODE.get())
            task_status.started()
            await trio.sleep_forever()

    with blocking.Client(Announcing(), cookie=COOKIE) as client:
        client.run(double, 1)
    assert modes == [ServeMode.QUERY]


@pytest.mark.parametrize(
    "arguments", [{"strategy": ["a@b"]}, {"host": "db:5432"}, {"connect_timeout": 0}]
)
def test_invalid_argument(arguments):
    with pytest.raises(ConfigurationError, match=next(iter(arguments))):
        blocking.Client(**arguments)


def test_environment_is_read_at_each_failed_start(worker, monkeypatch):
    with blocking.Client(cookie=COOKIE) as client:
        assert not client_threads()
        with pytest.raises(ConfigurationError, match="BARNACLE_STRATEGY is not set"):
            client.run(double, 1)

        monkeypatch.setenv("BARNACLE_STRATEGY", "local-epmd")
        assert client.run(double, 1) == 2


def test_chosen_node_need_not_be_listed(worker):
    with blocking.Client(local_epmd(match="x@*"), cookie=COOKIE, connect_timeout=0.001) as client:
        assert client.run(double.options(node=worker.name), 1) == 2
        with client.stream(count.options(node=worker.name), 100) as items:
            assert len(list(items)) == 100
