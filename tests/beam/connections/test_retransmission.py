"""TCP's retransmission delay is capped during packet loss, and never at the cost of data."""

import math
import socket
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress

import pytest
import trio

from barnacle_trio import open_node
from barnacle_trio._base.platform import retransmission as platform
from barnacle_trio._base.platform.retransmission import SenderState, sender_state
from barnacle_trio._beam.connections import retransmission
from barnacle_trio._beam.connections.health import UNDELIVERED_RETRANSMITS, Health
from barnacle_trio._beam.connections.retransmission import RetransmissionCap
from tests.lab.network import open_lan
from tests.support.beam import COOKIE, unique
from tests.support.platforms import TCP_RTO_MAX_MS, needs_retransmission_cap
from tests.support.process import until
from tests.support.tls_lab import Lab

IDLE = SenderState(
    has_data=False,
    is_retransmitting=False,
    is_window_full=False,
    fits_window=True,
    delay=0.2,
    min_round_trip=0.001,
)
LOSING = IDLE._replace(has_data=True, is_retransmitting=True, fits_window=False)
CAPPED = (1, 130)  # the `limits` with the default ``failure_timeout``


def limits(sock):
    """Return the longest delay, and the time until the kernel gives up, in seconds."""
    options = (TCP_RTO_MAX_MS, socket.TCP_USER_TIMEOUT)
    return tuple(sock.getsockopt(socket.IPPROTO_TCP, option) / 1000 for option in options)


@pytest.fixture
def kernel_limits():
    with socket.socket() as sock:
        return limits(sock)


@pytest.fixture
def sock():
    with socket.socket() as sock:
        yield sock


@pytest.fixture
def fake_state(monkeypatch):
    """Return a function that sets the state which the kernel seems to report for all sockets."""
    return lambda state: monkeypatch.setattr(retransmission, "sender_state", lambda _sock: state)


# -- When the cap applies --------------------------------------------------------------------------


@needs_retransmission_cap
@pytest.mark.parametrize(
    ("states", "is_capped"),
    [
        ([IDLE._replace(has_data=True)], False),
        ([IDLE._replace(has_data=True, delay=3)], False),
        ([IDLE._replace(has_data=True), LOSING], True),
        ([LOSING, IDLE], False),
        ([LOSING, IDLE._replace(delay=1)], True),
        ([LOSING, IDLE._replace(delay=1), IDLE], False),
        ([LOSING._replace(is_window_full=True)], False),
        ([LOSING, LOSING._replace(is_window_full=True)], False),
    ],
    ids=[
        "no loss",
        "a queue, but no loss",
        "loss",
        "the loss has ended",
        "the delay is still long",
        "the delay has recovered",
        "the window is full",
        "the window fills during loss",
    ],
)
def test_cap_follows_fake_state(states, is_capped, sock, fake_state, kernel_limits):
    cap = RetransmissionCap(sock, 10)
    for state in states:
        fake_state(state)
        cap.update(sent_bytes=4)
    assert limits(sock) == (CAPPED if is_capped else kernel_limits)


@needs_retransmission_cap
@pytest.mark.parametrize(
    ("outage_limit", "round_trip", "expected"),
    [(0.1, 0, 1), (60, 0, 6), (10, 3, 6), (1e12, 0, None)],
)
def test_size_of_cap(outage_limit, round_trip, expected, sock, fake_state, kernel_limits):
    fake_state(LOSING._replace(min_round_trip=round_trip))
    RetransmissionCap(sock, outage_limit).update(sent_bytes=4)
    capped = (expected, pytest.approx(outage_limit + 120))
    assert limits(sock) == (kernel_limits if expected is None else capped)


@needs_retransmission_cap
@pytest.mark.parametrize("before", [IDLE, LOSING], ids=["uncapped", "capped"])
@pytest.mark.parametrize(
    ("state", "is_capped"),
    [(IDLE, False), (IDLE._replace(has_data=True), True), (LOSING, False)],
    ids=["no data", "the data fits", "the data may have to wait"],
)
def test_cap_after_closing(before, state, is_capped, sock, fake_state, kernel_limits):
    cap = RetransmissionCap(sock, 10)
    fake_state(before)
    cap.update(sent_bytes=4)
    fake_state(state)
    cap.prepare_close()
    assert limits(sock) == (CAPPED if is_capped else kernel_limits)


@needs_retransmission_cap
def test_limit_of_the_host_is_restored(sock, fake_state):
    """The option stands in for the sysctl ``tcp_rto_max_ms``."""
    sock.setsockopt(socket.IPPROTO_TCP, TCP_RTO_MAX_MS, 30_000)
    fake_state(LOSING)
    cap = RetransmissionCap(sock, 10)
    cap.update(sent_bytes=4)
    cap.prepare_close()
    assert limits(sock) == (30, 0)


@needs_retransmission_cap
def test_older_kernel_is_left_alone(sock, fake_state, kernel_limits, monkeypatch):
    fake_state(LOSING)
    with monkeypatch.context() as patch:
        patch.setattr(platform, "_TCP_RTO_MAX_MS", 9999)  # No kernel knows this option.
        cap = RetransmissionCap(sock, 10)
        cap.update(sent_bytes=4)
        fake_state(LOSING._replace(fits_window=True))
        cap.prepare_close()
    assert limits(sock) == kernel_limits


@needs_retransmission_cap
def test_idle_socket_is_inspected_once_per_write(sock, monkeypatch):
    inspected = []
    monkeypatch.setattr(retransmission, "sender_state", lambda sock: inspected.append(sock) or IDLE)
    cap = RetransmissionCap(sock, 10)
    for sent_bytes in (0, 0, 4, 4, 4, 8, 8):
        cap.update(sent_bytes)
    assert len(inspected) == 2


# -- The real kernel -------------------------------------------------------------------------------


@contextmanager
def connect(sender, listener, address):
    """Connect two sockets, and yield the accepted one."""
    with sender, listener:
        listener.bind((address, 0))
        listener.listen()
        sender.connect(listener.getsockname())
        sender.setblocking(False)
        with listener.accept()[0] as receiver:
            yield receiver


@needs_retransmission_cap
@pytest.mark.needs_hosts
@pytest.mark.real_time
async def test_cap_follows_real_loss(kernel_limits):
    def has_limits(expected):
        cap.update(sent_bytes=4)
        return limits(sender) == expected

    with open_lan("ab") as lan:
        sender = lan["a"].socket()
        with connect(sender, lan["b"].socket(), lan["b"].address):
            cap = RetransmissionCap(sender, 10)
            with lan.cut("ab"):
                sender.send(b"tick")
                await until(lambda: has_limits(CAPPED))
                state = sender_state(sender)
                assert (state.has_data, state.fits_window) == (True, True)

            # Each acknowledgement improves the kernel's estimate of the round trip.
            await until(lambda: sender.send(b"tick") and has_limits(kernel_limits))


@needs_retransmission_cap
@pytest.mark.real_time
@pytest.mark.parametrize("is_killed", [False, True])
async def test_slow_reader_gets_data_of_closed_socket(is_killed):
    sender = socket.socket()
    with connect(sender, socket.socket(), "127.0.0.1") as receiver:
        cap = RetransmissionCap(sender, 10)
        sent_bytes = 0
        with suppress(BlockingIOError):
            while True:
                sent_bytes += sender.send(bytes(65536))
        cap.update(sent_bytes)
        await until(lambda: sender_state(sender).is_window_full)
        cap.update(sent_bytes)
        if not is_killed:
            cap.prepare_close()
        sender.close()

        await trio.sleep(3.5)  # With the cap, the kernel would have discarded the data by now.
        with receiver.makefile("rb") as file:
            assert len(file.read()) == sent_bytes


# -- Nodes -----------------------------------------------------------------------------------------


class Crash(Exception):
    pass


@asynccontextmanager
async def open_lossy_node(peer, fake_state, stack, **options):
    """Yield a node whose connection seems to lose packets, and a copy of its socket."""
    async with open_node(unique("py"), cookie=COOKIE, **options) as node:
        await node.connect(peer.name)
        [connection] = node._runtime.peers
        stream = getattr(connection.stream, "transport_stream", connection.stream)
        copy = stack.enter_context(stream.socket.dup())
        fake_state(LOSING)
        connection.check()  # Nodes in one event loop do not check their connection.
        yield node, copy


@needs_retransmission_cap
@pytest.mark.parametrize("has_tls", [False, True], ids=["TCP", "TLS"])
@pytest.mark.parametrize("ending", ["exit", "crash", "cancel", "drain", "disconnect", "peer"])
async def test_closing_lifts_the_cap_for_data_that_may_wait(
    ending, has_tls, fake_state, kernel_limits, tmp_path
):
    tls = Lab(tmp_path).options() if has_tls else None
    async with open_node(unique("peer"), cookie=COOKIE, tls=tls) as peer:
        with ExitStack() as stack:
            with suppress(Crash), trio.CancelScope() as scope:
                async with open_lossy_node(peer, fake_state, stack, tls=tls) as (node, copy):
                    assert limits(copy) == CAPPED
                    match ending:
                        case "crash":
                            raise Crash
                        case "cancel":
                            scope.cancel()
                        case "drain":
                            await node.drain(1)
                        case "disconnect":
                            await node.disconnect(peer.name)
                        case "peer":
                            await peer.disconnect(node.name)
                            await node.nodes.wait_value(set())
            assert limits(copy) == kernel_limits


@needs_retransmission_cap
@pytest.mark.parametrize(("failure_timeout", "expected"), [(30, 3), (math.inf, 6)])
async def test_cap_follows_timeouts_of_node(failure_timeout, expected, fake_state, node):
    with ExitStack() as stack:
        lossy_node = open_lossy_node(node, fake_state, stack, failure_timeout=failure_timeout)
        async with lossy_node as (_node, copy):
            assert limits(copy)[0] == expected


def test_short_loss_is_not_reported_as_undelivered():
    health = Health(0.0)
    reports = []
    for now in range(100, 104):
        health.record_retransmits(now, UNDELIVERED_RETRANSMITS, received_bytes=now, silence_s=0)
        reports.append(health.undelivered)
    assert reports == [False, False, False, True]
