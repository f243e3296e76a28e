"""A draining node keeps its name, and a node that starts under that name waits for it."""

import signal
from contextlib import asynccontextmanager, nullcontext

import pytest
import trio

from barnacle_trio import NameTakenError, PeerUnreachable, open_node
from barnacle_trio.epmd import Epmd, _embedded, _mapper, names, open_registration
from barnacle_trio.testing import MemoryNetwork
from tests.support import epmd_lab as lab
from tests.support.beam import COOKIE, open_beam
from tests.support.erlang import require_erlangs
from tests.support.platforms import needs_loopback_addresses
from tests.support.ports import free_port
from tests.support.process import WAIT_TIMEOUT, until

pytestmark = pytest.mark.real_time

NAME = "py@127.0.0.1"
PEER = "peer@127.0.0.1"
WAITING = "is still registered by a node that is shutting down"


@pytest.fixture
def epmd_port(port, monkeypatch):
    """A port for this test only, since a detached port mapper may outlive a test."""
    monkeypatch.setenv("ERL_EPMD_PORT", str(port))
    return port


@pytest.fixture(params=["otp", "ours"])
async def mapper(request, epmd_port):
    """Run Erlang's epmd, or run none, so that the first node starts its own."""
    async with lab.real_epmd(epmd_port) if request.param == "otp" else nullcontext():
        yield


@asynccontextmanager
async def drain_during_call(node, call):
    """Drain the node while it runs ``call()``. Yields an event that lets the call finish."""
    started = trio.Event()
    finish = trio.Event()

    async def slow():
        started.set()
        await finish.wait()
        return 42

    async def check_call():
        assert str(await call()) == "42"

    with node.expose({("work", "slow"): slow}):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(check_call)
            await started.wait()
            nursery.start_soon(node.drain, 1000)
            await trio.testing.wait_all_tasks_blocked()
            yield finish


async def test_beam_sees_name_until_calls_finish(mapper, monkeypatch):
    monkeypatch.setattr(_embedded, "HANDOVER_TIMEOUT", WAIT_TIMEOUT)  # Python may start slowly.

    # Like `barnacle.local_epmd()` of Gleam, this disconnects an unlisted node.
    call = f"""
        Request = erpc:send_request('{NAME}', work, slow, []),
        timer:sleep(500),
        {{ok, Names}} = erl_epmd:names("127.0.0.1"),
        lists:keymember("py", 1, Names) orelse disconnect_node('{NAME}'),
        {{checked, '{NAME}'}} ! done,
        erpc:receive_response(Request)
    """
    async with (
        open_node(NAME, cookie=COOKIE) as node,
        open_beam(require_erlangs()[-1], PEER) as beam,
        node.open_mailbox("checked") as checked,
    ):
        beam_port = (await names())["peer"]
        async with drain_during_call(node, lambda: beam.eval(" ".join(call.split()))) as finish:
            await checked.receive()
            finish.set()

        await lab.names_become(None, {"peer": beam_port})


@pytest.mark.parametrize("same_port", [False, True])
async def test_successor_waits_for_drain(same_port, mapper, caplog):
    options = {"cookie": COOKIE, "listen": ("127.0.0.1", free_port() if same_port else 0)}
    opened = trio.Event()

    async def succeed():
        async with open_node(NAME, **options) as successor:
            opened.set()
            assert await successor.ping(PEER)

    async with (
        open_node(NAME, **options) as node,
        open_node(PEER, cookie=COOKIE) as peer,
        trio.open_nursery() as nursery,
        drain_during_call(node, lambda: peer.rpc(NAME, "work", "slow")) as finish,
    ):
        nursery.start_soon(succeed)
        await until(lambda: WAITING in caplog.text or opened.is_set())
        assert not opened.is_set()
        finish.set()

    assert opened.is_set()


@pytest.mark.parametrize(
    "host", ["127.0.0.1", pytest.param("127.0.0.2", marks=needs_loopback_addresses)]
)
async def test_running_node_is_not_waited_for(host, mapper, caplog):
    async with open_node(f"py@{host}", cookie=COOKIE):
        with pytest.raises(NameTakenError, match="is taken"):
            async with open_node(NAME, cookie=COOKIE):
                pass

    assert WAITING not in caplog.text


async def test_wait_for_name_is_limited(mapper, monkeypatch, nursery):
    monkeypatch.setattr(_mapper, "DRAIN_WAIT_TIMEOUT", 0.3)
    async with lab.open_member(Epmd(), PEER), open_registration("py", free_port()):
        with pytest.raises(NameTakenError, match=r"still taken after 0\.3 s"):
            await nursery.start(lab.serving(Epmd(), NAME))


async def test_successor_waits_in_memory_network(autojump_clock):
    network = MemoryNetwork()
    async with (
        network.open_node(NAME) as node,
        network.open_node(PEER) as peer,
        drain_during_call(node, lambda: peer.rpc(NAME, "work", "slow")) as finish,
    ):
        with trio.move_on_after(2) as waiting:
            async with network.open_node(NAME):
                pass
        assert waiting.cancelled_caught

        finish.set()
        async with network.open_node(NAME) as successor:
            assert await successor.ping(PEER)


@needs_loopback_addresses
async def test_drain_does_not_expose_port_mapper(epmd_port):
    """A node without a listener must not be mistaken for one that other hosts can reach."""
    async with (
        lab.open_python_node("first@127.0.0.1", 1111, epmd_port) as first,
        open_node(NAME, cookie=COOKIE) as node,
        open_node(PEER, cookie=COOKIE) as peer,
        drain_during_call(node, lambda: peer.rpc(NAME, "work", "slow")) as finish,
    ):
        before = await names()
        await first.end(signal.SIGINT)  # It hands over to a detached process.

        await lab.names_become(None, {"py": before["py"], "peer": before["peer"]})
        with pytest.raises(PeerUnreachable):
            await names("127.0.0.4")
        finish.set()
