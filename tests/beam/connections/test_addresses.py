"""The order in which a node dials addresses, and the addresses on which it listens."""

import os
import sys
from contextlib import contextmanager
from errno import ECONNREFUSED, EHOSTUNREACH, ENETUNREACH, ETIMEDOUT
from functools import partial
from itertools import permutations

import pytest
import trio

from barnacle_trio import FixedPort, NodeName, NodeOptions, PeerUnreachable, open_node
from barnacle_trio._base.net import connecting
from barnacle_trio._base.net.accepting import AcceptErrorLog, close_listener, serve_listener
from barnacle_trio._base.net.connecting import (
    ATTEMPT_DELAY,
    MAX_CONCURRENT_ATTEMPTS,
    MAX_KEPT_ATTEMPTS,
    OVERLAP_DELAY,
    REFUSAL_DELAY,
)
from barnacle_trio._base.net.sockets import listen
from barnacle_trio._base.platform.sockets import CONNECT_RETRY_INTERVAL
from barnacle_trio.blocking._reachability import _lacks_port_mapper
from barnacle_trio.epmd import _client, names
from tests.lab.network import open_lan
from tests.support.beam import COOKIE, unique
from tests.support.epmd_lab import listening, names_become
from tests.support.erlang import require_erlangs
from tests.support.platforms import needs_posix
from tests.support.ports import free_port
from tests.support.process import PYTHON, run_program

pytestmark = pytest.mark.real_time

PORT = 9100
LIVE_ADDRESS = "10.0.1.1"


def silent(count):
    return [f"10.0.0.{number}" for number in range(count)]


async def refuse():
    await trio.lowlevel.checkpoint()
    raise ConnectionRefusedError("refused")


async def refuse_after(seconds):
    await trio.sleep(seconds)
    await refuse()


async def fail(number, text):
    await trio.lowlevel.checkpoint()
    raise OSError(number, text)


class FakeHosts:
    """Fakes TCP connection attempts. An address never answers unless it is in ``answers``."""

    def __init__(self):
        self.port = PORT
        self.attempts = []
        self.streams = []
        self.returned = []
        self.answers = {LIVE_ADDRESS: [trio.lowlevel.checkpoint]}
        self.running = 0
        self.peak = 0

    async def open_stream(self, address, port):
        assert port == self.port
        self.attempts.append((address, trio.current_time()))
        answers = self.answers.get(address, [])
        # The last answer is repeated for all further attempts.
        answer = answers.pop(0) if len(answers) > 1 else (answers or [trio.sleep_forever])[0]
        self.running += 1
        self.peak = max(self.peak, self.running)
        try:
            await answer()
        finally:
            self.running -= 1
        stream = trio.SocketStream(trio.socket.socket())
        self.streams.append(stream)
        return stream

    def started(self, address):
        return [at for other, at in self.attempts if other == address]

    async def connect(self, addresses, *, retry=True):
        self.returned.append(await connecting.connect_to_any(addresses, PORT, retry=retry))


@pytest.fixture
async def hosts(monkeypatch):
    hosts = FakeHosts()
    monkeypatch.setattr(connecting, "_open_stream", hosts.open_stream)
    yield hosts
    assert hosts.running == 0
    still_open = [stream for stream in hosts.streams if stream.socket.fileno() != -1]
    assert still_open == hosts.returned, "only the returned stream may stay open"
    for stream in still_open:
        stream.socket.close()


@contextmanager
def assert_duration(seconds):
    start = trio.current_time()
    yield
    assert trio.current_time() - start == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("addresses", "answers", "seconds"),
    [
        ([*silent(1), LIVE_ADDRESS], [trio.lowlevel.checkpoint], ATTEMPT_DELAY),
        ([*silent(15), LIVE_ADDRESS], [trio.lowlevel.checkpoint], 15 * ATTEMPT_DELAY),
        # A silent attempt gets a second one. A refusal is retried if other addresses are silent.
        ([LIVE_ADDRESS], [trio.sleep_forever, trio.lowlevel.checkpoint], OVERLAP_DELAY),
        ([LIVE_ADDRESS, *silent(8)], [trio.sleep_forever, trio.lowlevel.checkpoint], OVERLAP_DELAY),
        ([LIVE_ADDRESS, *silent(1)], [refuse, trio.lowlevel.checkpoint], REFUSAL_DELAY),
        # The kernel gives up on the first attempt.
        ([LIVE_ADDRESS], [partial(fail, ETIMEDOUT, "timed out"), trio.lowlevel.checkpoint], 0),
    ],
)
async def test_answering_address_is_reached(addresses, answers, seconds, hosts, autojump_clock):
    hosts.answers[LIVE_ADDRESS] = answers.copy()
    with trio.fail_after(60), assert_duration(seconds):
        await hosts.connect(addresses)
    assert len(hosts.started(LIVE_ADDRESS)) == len(answers)


async def test_many_silent_addresses(hosts, autojump_clock):
    with trio.fail_after(7):
        await hosts.connect([*silent(MAX_CONCURRENT_ATTEMPTS + 6), LIVE_ADDRESS])
    assert hosts.peak <= MAX_CONCURRENT_ATTEMPTS + MAX_KEPT_ATTEMPTS


async def test_silent_addresses_are_retried(hosts, autojump_clock):
    addresses = silent(MAX_KEPT_ATTEMPTS + 2)
    start = trio.current_time()
    with trio.move_on_after(6.9):
        await hosts.connect(addresses)

    for turn, address in enumerate(addresses):
        delays = [again * CONNECT_RETRY_INTERVAL for again in range(5)]
        if turn < MAX_KEPT_ATTEMPTS:
            delays = [0, *(OVERLAP_DELAY + delay for delay in delays)]
        attempts = [start + turn * ATTEMPT_DELAY + delay for delay in delays]
        assert hosts.started(address) == pytest.approx([at for at in attempts if at < start + 6.9])
    assert hosts.peak == len(addresses) + MAX_KEPT_ATTEMPTS


@pytest.mark.parametrize(("address", "sockets"), [("10.0.0.1", 2), ("127.0.0.1", 1)])
async def test_sockets_for_a_silent_address(address, sockets, hosts, autojump_clock):
    with trio.move_on_after(600):
        await hosts.connect([address])
    assert hosts.peak == sockets


@pytest.mark.parametrize("retry", [True, False])
@pytest.mark.parametrize("round_trip", [1.2, 3, 30])
@pytest.mark.parametrize("others", [0, 3])
async def test_slow_answer_is_awaited(others, round_trip, retry, hosts, autojump_clock):
    hosts.answers[LIVE_ADDRESS] = [partial(trio.sleep, round_trip)]
    with trio.fail_after(60), assert_duration(others * ATTEMPT_DELAY + round_trip):
        await hosts.connect([*silent(others), LIVE_ADDRESS], retry=retry)
    assert len(hosts.streams) == 1


async def test_slow_refusals_end_the_dial(hosts, autojump_clock):
    addresses = silent(2)
    hosts.answers |= {address: [partial(refuse_after, 3)] for address in addresses}
    with trio.fail_after(60), pytest.raises(ConnectionRefusedError):
        await hosts.connect(addresses)


async def test_cancellation_is_not_wrapped_in_a_group(hosts, autojump_clock):
    with trio.move_on_after(1), pytest.raises(trio.Cancelled):
        await hosts.connect(silent(1))


@pytest.mark.parametrize("retry", [True, False])
@pytest.mark.parametrize("count", [1, 2, 40])
async def test_all_refused_fails_immediately(count, retry, hosts, autojump_clock):
    addresses = silent(count)
    hosts.answers |= {address: [refuse] for address in addresses}
    with assert_duration(0), pytest.raises(ConnectionRefusedError):
        await hosts.connect(addresses, retry=retry)
    assert len(hosts.attempts) == count


@pytest.mark.parametrize(
    ("broken", "live"),
    [([f"fd00::{number}" for number in range(9)], LIVE_ADDRESS), (silent(9), "fd00::1")],
    ids=["IPv6 is silent", "IPv4 is silent"],
)
async def test_other_family_is_tried_second(broken, live, hosts, autojump_clock):
    hosts.answers[live] = [trio.lowlevel.checkpoint]
    with trio.fail_after(60), assert_duration(ATTEMPT_DELAY):
        await hosts.connect([*broken, live])
    assert [address for address, _ in hosts.attempts] == [broken[0], live]


ERRORS = {
    "10.0.0.1": (ECONNREFUSED, "refused"),
    "10.0.0.2": (ECONNREFUSED, "refused"),
    "10.0.0.3": (EHOSTUNREACH, "host is down"),
    "fd00::1": (ENETUNREACH, "no route"),
    "fd00::2": (ENETUNREACH, "no route"),
}


async def test_each_kind_of_error_is_reported_once(hosts, autojump_clock):
    hosts.answers |= {address: [partial(fail, *error)] for address, error in ERRORS.items()}
    for addresses in permutations(ERRORS):
        with pytest.raises(ConnectionRefusedError) as caught:
            await hosts.connect(addresses)

        message = str(caught.value)
        assert [message.count(text) for text in ("refused", "host is down", "no route")] == [1] * 3
        assert f"; 10.0.0.3: [Errno {EHOSTUNREACH}] host is down" in message


async def test_fake_host_without_ipv6_route_lacks_port_mapper(hosts, monkeypatch):
    async def resolve_host(_host):
        await trio.lowlevel.checkpoint()
        return ["10.0.0.1", "fd00::1"]

    monkeypatch.setattr(_client, "resolve_host", resolve_host)
    hosts.answers |= {address: [partial(fail, *error)] for address, error in ERRORS.items()}
    with pytest.raises(PeerUnreachable, match=r"refused; fd00::1: .* no route") as caught:
        await names("both.test", PORT)
    assert _lacks_port_mapper(caught.value)


async def test_retry_clears_earlier_refusal(hosts, autojump_clock):
    one, other = silent(2)
    late_refusal = partial(refuse_after, 1.5 * REFUSAL_DELAY)
    hosts.answers |= {one: [refuse, trio.sleep_forever], other: [late_refusal]}
    with trio.move_on_after(5) as scope:
        await hosts.connect([one, other])
    assert scope.cancelled_caught


async def test_no_retry_tries_each_address_once(hosts, autojump_clock):
    addresses = silent(6)
    hosts.answers[addresses[-1]] = [refuse]
    with pytest.raises(trio.TooSlowError), trio.fail_after(60):
        await hosts.connect(addresses, retry=False)
    assert [address for address, _ in hosts.attempts] == addresses
    with assert_duration(5 * ATTEMPT_DELAY):
        await hosts.connect([*addresses, LIVE_ADDRESS], retry=False)


async def test_losing_socket_is_closed(hosts, autojump_clock):
    async def answer_at_the_same_moment():
        with trio.CancelScope(shield=True):
            await trio.sleep(1.5 * ATTEMPT_DELAY)

    first, second = silent(2)
    hosts.answers |= {address: [answer_at_the_same_moment] for address in (first, second)}
    with trio.fail_after(60):
        await hosts.connect([first, second])
    assert len(hosts.streams) == 2


async def test_cancelled_dial_closes_socket(hosts, autojump_clock):
    scope = trio.CancelScope()

    async def answer_and_cancel():
        await trio.lowlevel.checkpoint()
        scope.cancel()

    hosts.answers |= {"10.0.0.1": [answer_and_cancel]}
    with scope:
        await hosts.connect(silent(3))
    assert scope.cancelled_caught
    assert len(hosts.streams) == 1


async def test_abandoned_sockets_are_closed(autojump_clock, monkeypatch):
    created = 0
    peak = 0
    still_open = set()

    class SilentSocket:
        def __init__(self, *_):
            nonlocal created, peak
            still_open.add(self)
            created = created + 1
            peak = max(peak, len(still_open))

        async def connect(self, _address):
            await trio.sleep_forever()

        def close(self):
            still_open.discard(self)

    monkeypatch.setattr(trio.socket, "socket", SilentSocket)
    with trio.move_on_after(7) as scope:
        await connecting.connect_to_any(silent(40), PORT, retry=True)
    assert scope.cancelled_caught
    assert peak == MAX_CONCURRENT_ATTEMPTS + MAX_KEPT_ATTEMPTS
    assert created > peak
    assert not still_open


PROGRAM = """
import logging, os, psutil, resource, socket, time, trio
from functools import partial
from barnacle_trio import open_node
from barnacle_trio.epmd import serve_epmd
from barnacle_trio.page import serve_page

class Count(trio.abc.Instrument):
    rounds = 0

    def before_io_wait(self, timeout):
        self.rounds += 1

async def main():
    async with trio.open_nursery() as nursery:
        mapper = await nursery.start(partial(serve_epmd, port=0))
        os.environ["ERL_EPMD_PORT"] = str(mapper)
        async with open_node("full@127.0.0.1", cookie="my_cookie") as node:
            page = await nursery.start(partial(serve_page, node, port=0))
            ports = (node._runtime.network.port, mapper, page)
            clients = [(socket.socket(), port) for port in ports]
            print("full", flush=True)
            most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
            resource.setrlimit(resource.RLIMIT_NOFILE, (psutil.Process().num_fds() - 1, most))
            for sock, port in clients:
                sock.connect(("127.0.0.1", port))
            trio.lowlevel.add_instrument(count := Count())
            used = time.process_time()
            await trio.sleep(3)
            assert count.rounds < 1000, count.rounds  # a busy loop would do tens of thousands
            assert time.process_time() - used < 1.5
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
            await trio.sleep(1.5)
            stream = await trio.open_tcp_stream("127.0.0.1", mapper)
            await stream.send_all(b"\\0\\1n")
            assert b"full" in await stream.receive_some()
            async with open_node("friend@127.0.0.1", cookie="my_cookie") as friend:
                await friend.connect("full@127.0.0.1")
                print("connected", flush=True)
        nursery.cancel_scope.cancel()

logging.basicConfig(level=logging.INFO, format="%(name)s %(levelname)s %(message)s")
trio.run(main)
"""


@pytest.mark.slow
@needs_posix("a limit on open files")
async def test_recovers_from_fd_exhaustion():
    async with run_program(sys.executable, "-c", PROGRAM) as program:
        done = await program.end(None)
    assert done.code == 0, done.err
    assert done.out.split() == ["full", "connected"]
    for logger, subject in (
        ("node", "full@127.0.0.1"),
        ("epmd", "the port mapper"),
        ("page", "the page of full@127.0.0.1"),
    ):
        prefix = f"barnacle_trio.{logger} WARNING {subject} cannot accept connections: "
        assert done.err.count(prefix) == 1
        assert done.err.count(f"INFO {subject} accepts connections again") == 1
    assert "Traceback" not in done.err
    assert "trio.serve_listeners" not in done.err


async def test_close_listener_while_accepting():
    def on_accept(sock, _address):
        accepted.append(sock)
        close_listener(listener)

    accepted = []
    listener = listen("127.0.0.1", 0)
    async with await trio.open_tcp_stream(*listener.getsockname()):
        await serve_listener(listener, on_accept, AcceptErrorLog(None, "n@h"))
    assert len(accepted) == 1
    accepted[0].close()


async def test_loopback_name_binds_loopback(epmd_port):
    await names_become(epmd_port, None)  # An earlier test's port mapper may still be exiting.
    before = listening(os.getpid())
    async with open_node(unique("py"), cookie=COOKIE):
        opened = listening(os.getpid()) - before
    assert len(opened) >= 2, "the node, and its port mapper"
    assert {address for address, _port in opened} <= {"127.0.0.1", "::1"}


@pytest.mark.parametrize(("host", "warns"), [("192.0.2.7", True), ("web1", False)])
async def test_loopback_listen_warning(host, warns, caplog):
    listen = ("127.0.0.1", 0)
    port = FixedPort(free_port())  # A fixed port avoids the port mapper.
    async with open_node(f"py@{host}", cookie=COOKIE, listen=listen, epmd=port):
        pass
    assert ("other machines cannot connect" in caplog.text) is warns


@pytest.mark.parametrize(
    ("listens", "peer_host", "warnings"),
    [(True, LIVE_ADDRESS, 1), (True, "127.0.0.2", 0), (False, LIVE_ADDRESS, 0)],
)
async def test_loopback_name_warns_if_a_fake_host_refuses(
    listens, peer_host, warnings, hosts, caplog
):
    hosts.answers[peer_host] = [refuse]
    options = NodeOptions(name=NodeName("app@127.0.0.1"), listens=listens)
    hosts.port = free_port()
    async with open_node(options, cookie=COOKIE, epmd=FixedPort(hosts.port)) as node:
        for _ in range(2):
            with pytest.raises(PeerUnreachable, match="refused"):
                await node.connect(f"app@{peer_host}")
    assert caplog.text.count("BARNACLE_NAME=app@ADDRESS") == warnings


@pytest.mark.needs_hosts
@pytest.mark.slow
async def test_private_ipv6_with_beam():
    """This needs its own network namespace to assign the addresses."""
    addresses = ("fdaa::3", "fdaa:0:1::4")
    with open_lan("a") as lan:
        lan["a"].configure(*(f"addr add {address}/128 dev lo nodad" for address in addresses))
        program = (*PYTHON, "-m", "tests.support.ipv6_program", *addresses)
        async with run_program(*lan["a"].command(*program)) as running:
            done = await running.end(None)
    assert done.code == 0, done.err
    assert done.out.count("met") == len(require_erlangs())
