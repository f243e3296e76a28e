"""A complete node against peers that do not know the cookie, in both roles of the handshake."""

import logging
import random
from contextlib import asynccontextmanager, suppress

import pytest
import trio
from trio.testing import memory_stream_pair, wait_all_tasks_blocked

from barnacle_trio import Atom, NodeName, Pid, open_node
from barnacle_trio._base import errors
from barnacle_trio._beam.connections import accept as accept_module
from barnacle_trio._beam.connections import challenges
from barnacle_trio._beam.connections.challenges import (
    TOTAL_GUESS_INTERVAL,
    UNANSWERED_DIGEST_BURST,
    UNANSWERED_DIGEST_INTERVAL,
)
from barnacle_trio._beam.connections.tcp import WILDCARD_ADDRESSES
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.frames import OUR_FLAGS, frame
from barnacle_trio.testing._memory import MemoryNetwork, _MemoryInterface
from tests.support import handshakes
from tests.support.epmd_lab import read_all
from tests.support.intruder import complete_handshake, read, request_challenge

VICTIM = NodeName("victim@h")
COOKIE = "correct horse"
WRONG_DIGEST = handshakes.reply_message(4711, bytes(16))


class HostileNetwork(MemoryNetwork):
    """A network in which the test plays every peer of the victim node.

    ``answer`` handles each stream that the node dials. The stream is closed afterwards.
    """

    answer = staticmethod(read_all)

    def open_stream(self):
        ours, theirs = memory_stream_pair()
        victim = self._places[VICTIM]
        victim.nursery.start_soon(victim.accept, theirs)
        return ours

    async def _dial(self, _caller, _name):
        await trio.lowlevel.checkpoint()
        ours, theirs = memory_stream_pair()
        self._places[VICTIM].nursery.start_soon(self._run, self.answer, theirs)
        return ours, 1

    async def _run(self, answer, stream):
        with suppress(EOFError, trio.BrokenResourceError):
            await answer(stream)
        await trio.aclose_forcefully(stream)

    async def authenticate(self, name, after=b""):
        stream = self.open_stream()
        await complete_handshake(stream, name, COOKIE, after=after)
        return stream


@asynccontextmanager
async def open_victim(answer=read_all, **options):
    """Yield a node, its network, and a list that collects its peer changes."""
    network = HostileNetwork()
    changes = []
    network.answer = answer
    async with network.open_node(VICTIM, cookie=COOKIE, **options) as node:
        node.subscribe(changes.append)
        yield node, network, changes


def status_and_challenge(name, challenge):
    """Return the status and the challenge that a dialled node sends."""
    return handshakes.status(b"ok") + handshakes.challenge_message(challenge, name.encode())


# -- incoming connections --------------------------------------------------------------------------


async def test_slow_handshakes_time_out(autojump_clock):
    async with open_victim() as (node, network, _), trio.open_nursery() as nursery:
        silent = network.open_stream()
        dripping = network.open_stream()

        async def drip():
            with suppress(trio.BrokenResourceError):
                for byte in handshakes.name_message(b"slow@h"):
                    await trio.sleep(1)
                    await dripping.send_all(bytes([byte]))
            assert trio.current_time() <= accept_module.HANDSHAKE_TIMEOUT + 1

        nursery.start_soon(drip)
        assert await read_all(silent) == b""
        assert trio.current_time() == accept_module.HANDSHAKE_TIMEOUT
        assert len(node._runtime.handshake_server.pending_handshakes) == 0


@pytest.mark.parametrize(
    ("data", "level", "message"),
    [
        (b"", "DEBUG", "sent no handshake"),
        (handshakes.name_message(b"slow@h")[:1], "WARNING", "a handshake was aborted"),
        (handshakes.name_message(b"slow@h"), "WARNING", "a handshake was aborted"),
    ],
    ids=["nothing", "part of a message", "only the first message"],
)
async def test_timeout_warns_only_if_handshake_began(data, level, message, autojump_clock, caplog):
    async with open_victim() as (_, network, _):
        with caplog.at_level(logging.DEBUG, "barnacle_trio.node"):
            stream = network.open_stream()
            await stream.send_all(data)
            await read_all(stream)

        assert trio.current_time() == accept_module.HANDSHAKE_TIMEOUT
        [record] = caplog.records
        assert record.levelname == level
        assert message in record.message


async def test_too_many_silent_connections_warn(autojump_clock, caplog):
    async with open_victim() as (_, network, _):
        for _ in range(accept_module.MAX_PENDING_HANDSHAKES + 1):
            network.open_stream()
        await wait_all_tasks_blocked()

        [record] = caplog.records
        assert record.levelname == "WARNING"
        assert "too many were pending" in record.message


async def test_oldest_pending_handshake_is_evicted(autojump_clock):
    async with open_victim() as (node, network, _):
        streams = []
        for _ in range(accept_module.MAX_PENDING_HANDSHAKES):
            streams.append(network.open_stream())
            await wait_all_tasks_blocked()  # This makes the order deterministic.
        late = network.open_stream()
        await wait_all_tasks_blocked()
        assert (
            len(node._runtime.handshake_server.pending_handshakes)
            == accept_module.MAX_PENDING_HANDSHAKES
        )
        assert await streams[0].receive_some(1) == b"", "the oldest one was closed"
        with trio.move_on_after(1) as waiting:
            await streams[1].receive_some(1)
        assert waiting.cancelled_caught, "the next one was not"
        await network.authenticate("good@h")
        assert await streams[1].receive_some(1) == b""
        await late.send_all(handshakes.name_message(b"late@h"))
        assert await read(late) == handshakes.status(b"ok")


async def test_cookie_guessing_is_rate_limited(autojump_clock, monkeypatch):
    monkeypatch.setattr(challenges, "TOTAL_GUESS_BURST", 32)
    rng = random.Random(41)
    challenged = []
    flood_done = trio.Event()

    async def guess(network, number):
        """Try a wrong digest, and record whether the node sent a challenge."""
        async with network.open_stream() as stream:
            with suppress(EOFError):
                await request_challenge(stream, f"stranger{number}@h")
                await stream.send_all(WRONG_DIGEST)
                assert await read_all(stream) == b""
                challenged.append(number)

    async with open_victim() as (node, network, changes), trio.open_nursery() as nursery:

        async def flood():
            for number in range(600):
                nursery.start_soon(guess, network, number)
                await trio.sleep(rng.expovariate(1000))
            flood_done.set()

        await guess(network, "first")
        assert (challenged, changes) == (["first"], []), "a wrong cookie must not connect"
        await trio.aclose_forcefully(await network.authenticate("known@h"))
        nursery.start_soon(flood)
        await trio.sleep(0.3)
        with trio.fail_after(0.01):  # A peer that authenticated before is not delayed.
            known = await network.authenticate("known@h")
        for _ in range(100):  # A new peer at the same address gets in by retrying.
            with suppress(EOFError):
                good = await network.authenticate("good@h")
                break
            await trio.sleep(0.2 * rng.random())
        await flood_done.wait()
        assert len(challenged) <= 32 + trio.current_time() / TOTAL_GUESS_INTERVAL + 128
        assert node.hidden_nodes.value == {"known@h", "good@h"}
        await known.aclose()
        await good.aclose()


async def test_reflection_attacks_fail(autojump_clock, caplog):
    """Reflect challenges from open, from closed, and from outgoing connections."""
    caplog.set_level(logging.CRITICAL)
    answers = []
    collected = []
    challenge = 0

    async def reflect(stream):
        await read(stream)
        await stream.send_all(status_and_challenge("mirror@h", challenge))
        answers.append(await read_all(stream))

    async def collect_challenge(stream):
        """Send our own challenge to the dialling node, and record the node's challenge."""
        await read(stream)
        await stream.send_all(status_and_challenge("mirror@h", random.getrandbits(32)))
        collected.append(handshakes.challenge_in(await read(stream)))

    async with open_victim() as (node, network, changes):
        for number in range(150):
            stream = network.open_stream()
            challenge = await request_challenge(stream, f"mirror{number}@h")
            if number % 3 == 1:
                await stream.aclose()
                await wait_all_tasks_blocked()
            elif number % 3 == 2:
                network.answer = collect_challenge
                with pytest.raises(errors.CookieRejected):
                    await node.connect("mirror@h")
                challenge = collected.pop()
                await trio.sleep(UNANSWERED_DIGEST_INTERVAL)
            network.answer = reflect
            with pytest.raises(errors.HandshakeRefused, match="itself issued"):
                await node.connect("mirror@h")
            await trio.aclose_forcefully(stream)
        assert answers == [b""] * 150
        assert changes == []


async def test_impostor_cannot_replace_connection(autojump_clock):
    async with open_victim() as (node, network, changes):
        friend = await network.authenticate("friend@h")
        impostor = network.open_stream()
        await impostor.send_all(handshakes.name_message(b"friend@h"))
        assert await read(impostor) == handshakes.status(b"alive")
        await impostor.send_all(handshakes.status(b"true"))
        await read(impostor)
        await impostor.send_all(WRONG_DIGEST)
        assert await read_all(impostor) == b""
        assert len(changes) == 1, "only the real peer's connection may be reported"
        await friend.send_all(bytes(4))
        assert node.hidden_nodes.value == {"friend@h"}


@pytest.mark.parametrize(
    ("name", "flags", "answer"),
    [
        (b"bad@h", OUR_FLAGS, b"not_allowed"),  # No challenge follows.
        (b"victim@h", OUR_FLAGS, b"nok"),
        (b"good@h", 0, b"not_allowed"),
    ],
)
async def test_refused_before_challenge(name, flags, answer, autojump_clock):
    async with open_victim(allow="good@*") as (node, network, _):
        stream = network.open_stream()
        await stream.send_all(handshakes.name_message(name, int(flags)))
        assert await read_all(stream) == handshakes.status(answer)
        with pytest.raises(errors.HandshakeRefused, match="allow"):
            await node.connect("bad@h")
        await network.authenticate("good@h")


async def test_aborted_handshakes_leave_no_state(autojump_clock, monkeypatch):
    decoded = []
    monkeypatch.setattr(control, "parse", lambda *args, **_: decoded.append(args))
    async with open_victim() as (node, network, _):
        for number in range(500):
            stream = network.open_stream()
            await request_challenge(stream, f"{'x' * 200}{number}@h")
            await trio.aclose_forcefully(stream)
        await wait_all_tasks_blocked()
        assert len(node._runtime.handshake_server.pending_handshakes) == 0
        assert not node._runtime.handshake_server._guess_limiter._unknown_peers._buckets
        assert node._runtime.dialler.inbound == []
        registry = node._runtime.manager.challenges
        assert len(registry._pending) + len(registry._retired) <= 500
        assert len(node._runtime.peers) == 0
        assert decoded == []


def greeting(text):
    sender = Pid(node=Atom("early@h"), id=1, serial=0, creation=7)
    return frame(control.encode(control.RegSend(sender, Atom("desk"), text)))


async def test_frames_need_a_valid_digest(autojump_clock, monkeypatch):
    async with open_victim() as (node, network, _), node.open_mailbox("desk") as desk:
        await network.authenticate("early@h", after=greeting(b"let in"))
        assert await desk.receive() == b"let in"

        def no_frame(*_args, **_options):
            raise AssertionError("a frame was decoded before the proof")

        monkeypatch.setattr(control, "parse", no_frame)
        stream = network.open_stream()
        await request_challenge(stream, "wrong@h")
        await stream.send_all(WRONG_DIGEST + greeting(b"let me in") * 100)
        assert await read_all(stream) == b""


# -- outgoing connections --------------------------------------------------------------------------


async def test_digests_to_oracle_are_limited(autojump_clock):
    """The receiver of a digest can guess cookies offline, or relay it to another node."""
    digests = []
    refused = 0

    async def collect(stream):
        await read(stream)
        await stream.send_all(status_and_challenge("oracle@h", len(digests)))
        digests.append(await read(stream))

    async with open_victim(collect) as (node, _, _):
        for _ in range(200):
            with pytest.raises((errors.CookieRejected, errors.PeerUnreachable)) as caught:
                await node.connect("oracle@h")
            refused += "has failed to authenticate too often" in str(caught.value)
            await trio.sleep(0.01)
        assert (
            len(digests)
            <= UNANSWERED_DIGEST_BURST + trio.current_time() / UNANSWERED_DIGEST_INTERVAL + 1
        )
        assert refused == 200 - len(digests)


async def test_silence_after_digest_times_out(autojump_clock):
    async def collect_challenge(stream):
        await read(stream)
        await stream.send_all(status_and_challenge("oracle@h", 1))
        await trio.sleep_forever()

    async with open_victim(collect_challenge) as (node, _, _):
        with pytest.raises(errors.PeerUnreachable, match="no answer within"):
            await node.connect("oracle@h")
        assert trio.current_time() == pytest.approx(7, abs=0.1)
        await trio.sleep(2)  # By then, the attempt itself has ended too.
        assert not node._runtime.dialler._dials
        failures = 0
        while trio.current_time() < 40:  # Later callers join the running attempt.
            with pytest.raises(errors.PeerUnreachable):
                await node.connect("oracle@h")
            failures += 1
        assert failures < 15


async def speak_http(stream):
    await read(stream)
    await stream.send_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")


async def answer_nok(stream):
    await read(stream)
    await stream.send_all(handshakes.status(b"nok"))


async def hang_up(_stream):
    await trio.lowlevel.checkpoint()


async def sleep(_stream):
    await trio.sleep_forever()


NO_CONNECTION = "; no connection arrived within 2 s"


@pytest.mark.parametrize(
    ("answer", "error", "reason"),
    [
        (speak_http, errors.RemoteProtocolError, "announced.*HTTP"),
        (sleep, errors.PeerUnreachable, "no answer within 2 s"),
        (read, errors.PeerUnreachable, f"without answering{NO_CONNECTION}"),
        (hang_up, errors.PeerUnreachable, f"without answering{NO_CONNECTION}"),
        (answer_nok, errors.PeerUnreachable, f"is already dialling this node{NO_CONNECTION}"),
    ],
    ids=["http", "silence", "a close", "a reset", "nok"],
)
async def test_failed_dial_forgets_cached_port(answer, error, reason, autojump_clock, monkeypatch):
    forgotten = []
    monkeypatch.setattr(_MemoryInterface, "forget", lambda _self, name: forgotten.append(name))
    async with open_victim(answer, connect_timeout=2) as (node, _, _):
        with pytest.raises(error, match=reason) as caught:
            await node.connect("moved@h")
        assert isinstance(caught.value, errors.ConnectError)
        assert trio.current_time() == pytest.approx(0 if answer is speak_http else 2)
        assert forgotten == ["moved@h"]


@pytest.mark.parametrize(
    "options",
    [{"cookie": "short"}, {"cookie": "long enough for anybody", "cookies": {"db*": "short"}}],
)
async def test_short_cookie_needs_loopback(options):
    options["listen"] = (WILDCARD_ADDRESSES[0], 0)
    with pytest.raises(errors.ConfigurationError, match="insecure_cookie") as caught:
        async with open_node("app@127.0.0.1", **options):
            pass
    assert "short" not in str(caught.value)
    async with open_node("app@127.0.0.1", **options, insecure_cookie=True):
        pass
