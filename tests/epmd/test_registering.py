"""Registration with a port mapper that is busy, frozen, foreign or absent."""

import signal
import socket
from contextlib import asynccontextmanager

import pytest
import trio

from barnacle_trio import ConfigurationError, NodeName, open_node
from barnacle_trio._base.errors import NameTakenError, PeerUnreachable, RemoteProtocolError
from barnacle_trio.epmd import Epmd, FixedPort, _mapper, _server, names, open_registration
from tests.support import epmd_lab as lab
from tests.support.platforms import LIST_LISTENERS
from tests.support.ports import free_port
from tests.support.process import WAIT_TIMEOUT, until

pytestmark = pytest.mark.real_time

ONE, TWO = NodeName("one@127.0.0.1"), NodeName("two@127.0.0.1")
TAKEN, REGISTERED = bytes.fromhex("760100000063"), bytes.fromhex("760000001000")


class FakePortMapper:
    """Responds to successive registrations with ``answers``, each after a delay."""

    def __init__(self, *answers, delay=0):
        self.remaining = [*answers]
        self.delay = delay

    async def serve(self, nursery, **options):
        self.port = await lab.stand_in(nursery, self._answer)
        return Epmd(port=self.port, **options)

    async def _answer(self, stream, _request):
        answer = self.remaining.pop(0)
        await trio.sleep(self.delay)
        await stream.send_all(answer)
        if answer == REGISTERED:
            await trio.sleep_forever()


async def test_busy_port_mapper_logs_warnings(autojump_clock, nursery, caplog):
    busy = FakePortMapper(REGISTERED, delay=40)
    async with lab.open_member(await busy.serve(nursery), ONE) as member:
        assert member.creation == 0x1000
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert [text.partition(". It is busy")[0] for text in warnings] == [
        f"{ONE} is still waiting for the port mapper on port {busy.port} after {seconds} s"
        for seconds in (5, 15, 35)
    ]
    assert not busy.remaining


async def test_taken_name_is_retried(autojump_clock, nursery):
    """The port mapper has not yet noticed that the previous owner disconnected."""
    busy = FakePortMapper(TAKEN, REGISTERED, delay=3)
    mapper = await busy.serve(nursery)
    async with lab.open_member(mapper, ONE):
        assert not busy.remaining
    busy.remaining = [TAKEN] * 9
    with pytest.raises(NameTakenError):
        await nursery.start(lab.serving(mapper, ONE))
    assert len(busy.remaining) == 6, "two attempts, and one lookup of the owner"


async def test_full_port_mapper_is_retried(autojump_clock, nursery):
    full = FakePortMapper(b"", b"", REGISTERED)
    async with lab.open_member(await full.serve(nursery, embed=False), ONE):
        assert not full.remaining


async def test_registration_times_out_after_60s(autojump_clock, nursery):
    mute = FakePortMapper(b"", delay=1000)
    mapper = await mute.serve(nursery)
    began = trio.current_time()
    with pytest.raises(PeerUnreachable, match="did not answer within 60 s") as caught:
        await nursery.start(lab.serving(mapper, ONE))
    assert trio.current_time() - began == pytest.approx(60, abs=0.1)
    for hint in (ONE, f"port {mute.port}", LIST_LISTENERS, "ERL_EPMD_PORT", "FixedPort"):
        assert hint in str(caught.value)


async def test_stale_entry_is_retried(autojump_clock, nursery, caplog):
    fake = FakePortMapper(REGISTERED[:-1] + b"\1", TAKEN, TAKEN, TAKEN, TAKEN, REGISTERED)
    async with lab.open_member(await fake.serve(nursery), ONE) as member:
        assert member.creation == 0x1001
        await until(lambda: not fake.remaining)
    assert trio.current_time() < 3, "retries are at most 0.5 s apart"
    assert caplog.text.count("cannot be registered again yet") == 1


async def test_startup_errors_give_advice(autojump_clock, nursery):
    web = await lab.stand_in(nursery, lab.says(b"HTTP/1.1 400 Bad Request\r\n\r\n"))
    for options, error, hint in (
        (
            {"epmd": Epmd(port=web)},
            RemoteProtocolError,
            f"port {web} is not a working port mapper.*HTTP/1.1"
            f".*has port {web}.*{LIST_LISTENERS}.*ERL_EPMD_PORT",
        ),
        (
            {"epmd": Epmd(port=free_port(), embed=False)},
            PeerUnreachable,
            "no port mapper answers.*Start one .*`epmd -daemon`.*embed=True",
        ),
        (
            {"listen": ("127.0.0.1", web)},
            ConfigurationError,
            f"port {web}: .*`{LIST_LISTENERS}[^`]*` shows",
        ),
        (
            {"listen": ("192.0.2.1", 0)},
            ConfigurationError,
            r"192\.0\.2\.1.*such address.* with listen=",
        ),
    ):
        with pytest.raises(error, match=hint):
            async with open_node("n@127.0.0.1", cookie="c" * 20, **options):
                pytest.fail("the node should not have started")
    assert trio.current_time() < 11, "the wait for a missing address is bounded"


async def test_fixed_port(nursery):
    mapper = FixedPort(9100)
    assert mapper.fixed == 9100
    assert Epmd(port=4369).fixed is None
    assert await mapper.lookup(NodeName("any@example.org")) == 9100
    with pytest.raises(ConfigurationError):
        await mapper.names("127.0.0.1")
    creations = set()
    for _ in range(5):
        async with lab.open_member(mapper, ONE, 9100) as member:
            creations.add(member.creation)
    assert len(creations) == 5
    assert all(4 <= creation < 2**32 for creation in creations)
    with pytest.raises(ConfigurationError, match="9100"):
        await nursery.start(lab.serving(mapper, ONE, 9101))


async def test_takeover_from_otp_epmd(port):
    async with (
        lab.real_epmd(port) as epmd,
        lab.open_member(Epmd(port=port), ONE, 1111) as one,
        lab.open_member(Epmd(port=port), TWO, 2222),
        lab.open_python_node("three@127.0.0.1", 3333, port),
    ):
        all_names = {"one": 1111, "two": 2222, "three": 3333}
        assert await names(port=port) == all_names
        assert lab.processes_listening_at(port) == {epmd.pid}
        assert one.creation >= 4
        epmd.kill()
        await epmd.wait()
        await lab.names_become(port, all_names)
        assert len(lab.processes_listening_at(port)) == 1


async def test_registers_again_without_embed(port):
    async with lab.real_epmd(port) as epmd, lab.open_member(Epmd(port=port, embed=False), ONE):
        epmd.kill()
        await epmd.wait()
        await lab.names_become(port, None)
        for _ in range(2):
            async with lab.real_epmd(port):
                await lab.names_become(port, {"one": 1111})
            await lab.names_become(port, None)


@pytest.fixture
def wait_for_warning(monkeypatch, caplog):
    """Return a function that waits for the warning about a slow port mapper."""
    monkeypatch.setattr(_mapper, "SLOW_REGISTRATION_WARNING_DELAY", 0.05)
    return lambda: until(lambda: "still waiting for the port mapper" in caplog.text)


async def test_registers_after_thaw(wait_for_warning, nursery, port):
    async with lab.real_epmd(port) as epmd:
        epmd.send_signal(signal.SIGSTOP)

        async def thaw():
            await wait_for_warning()
            epmd.send_signal(signal.SIGCONT)

        nursery.start_soon(thaw)
        async with lab.open_member(Epmd(port=port), ONE, 1111):
            assert await names(port=port) == {"one": 1111}


async def test_cancel_while_frozen_frees_name(wait_for_warning, port):
    async with lab.real_epmd(port) as epmd:
        epmd.send_signal(signal.SIGSTOP)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lab.serving(Epmd(port=port), ONE))
            await wait_for_warning()
            nursery.cancel_scope.cancel()
        epmd.send_signal(signal.SIGCONT)
        await lab.names_become(port, {})
        async with lab.open_member(Epmd(port=port), ONE, 2222):
            assert await names(port=port) == {"one": 2222}


@pytest.fixture
def refused(monkeypatch):
    """Return an event that is set when a registration is refused. Retries then continue."""
    event = trio.Event()

    @asynccontextmanager
    async def recording(*arguments, **options):
        try:
            async with open_registration(*arguments, **options) as registration:
                yield registration
        except NameTakenError:
            event.set()
            raise

    monkeypatch.setattr(_mapper, "open_registration", recording)
    monkeypatch.setattr(_mapper, "NAME_TAKEN_RETRY_SECONDS", WAIT_TIMEOUT)
    return event


async def test_waits_for_name_release(refused, port):
    """A port mapper may notice a closed connection late."""
    async with lab.real_epmd(port), trio.open_nursery() as nursery:

        async def be_registered():
            async with lab.open_member(Epmd(port=port), ONE, 2222):
                assert await names(port=port) == {"one": 2222}

        async with open_registration("one", 1111, port=port):
            nursery.start_soon(be_registered)
            await refused.wait()


async def test_cancel_while_waiting_for_name(refused, port):
    mapper = Epmd(port=port)
    async with lab.open_member(mapper, ONE, 1111):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lab.serving(mapper, ONE, 2222))
            await refused.wait()
            nursery.cancel_scope.cancel("the registration is waiting")
        assert mapper._registered == [(ONE, 1111)]
        assert await names(port=port) == {"one": 1111}
    await lab.names_become(port, None)


async def test_full_port_mapper_error(nursery, monkeypatch, port):
    monkeypatch.setattr(_server, "name_capacity", lambda: 1)
    async with lab.open_member(Epmd(port=port), ONE, 1111):
        with pytest.raises(NameTakenError, match="is full"):
            await nursery.start(lab.serving(Epmd(port=port), TWO, 2222))


@pytest.fixture
def node_port():
    """A port with a listener, as a running node has."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


async def test_refused_namesake_does_not_affect_owner(nursery, port, node_port):
    mapper = Epmd(port=port)
    async with lab.open_member(mapper, ONE, node_port):
        for client in (mapper, Epmd(port=port)):
            with pytest.raises(NameTakenError, match=r"'one' is taken.*before the @.*FixedPort"):
                await nursery.start(lab.serving(client, ONE, 2222))
        with trio.move_on_after(1) as waiting:  # with the same port, the owner seems to drain
            await nursery.start(lab.serving(mapper, ONE, node_port))
        assert waiting.cancelled_caught
        assert await names(port=port) == {"one": node_port}
        with pytest.raises(PeerUnreachable, match="not registered"):
            await mapper.lookup(TWO)
        liar, _answer = await lab.register(port, lab.alive(b"two", node_port))
        async with liar:
            with pytest.raises(RemoteProtocolError, match="the local node one@127"):
                await mapper.lookup(TWO)
    async with lab.open_member(mapper, TWO, node_port):  # the port is free again
        assert await mapper.lookup(TWO) == node_port


async def test_status_says_that_the_node_runs_the_port_mapper(port):
    async with open_node("one@127.0.0.1", cookie="cookie", epmd=Epmd(port=port)) as node:
        assert node.status().node.port_mapper == "own"
