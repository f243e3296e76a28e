"""TLS between Python nodes: accepted and rejected certificates, and reloading."""

import gc
import logging
import ssl
from contextlib import suppress

import pytest
import trio
import trio.testing

from barnacle_trio import FixedPort, NodeName, TlsOptions, epmd, open_barnacle, open_node
from barnacle_trio._base import errors
from barnacle_trio._beam.connections import accept
from barnacle_trio._beam.connections import tls as tls_module
from barnacle_trio._beam.connections.network import acked_bytes, seconds_since_ack
from barnacle_trio._beam.connections.tls_stream import TlsStream
from tests.support.beam import COOKIE, unique
from tests.support.epmd_lab import mute, read_all, says, stand_in
from tests.support.platforms import LINUX, needs_loopback_addresses, needs_overlapping_listeners
from tests.support.process import WAIT_TIMEOUT, until
from tests.support.scale import count_open_sockets
from tests.support.tls_lab import CLIENT_AUTH, SERVER_AUTH, YESTERDAY, Lab, open_tls_pair, port_of

pytestmark = pytest.mark.real_time


@pytest.fixture
def lab(tmp_path):
    return Lab(tmp_path)


@pytest.fixture
def other_lab(tmp_path):
    """A second certificate authority, which the first one's nodes do not trust."""
    return Lab(tmp_path / "stranger")


def serial(node, peer):
    """Return the serial number of the certificate that a connected peer presented."""
    return node._runtime.peers.get(NodeName(peer)).stream._tls.getpeercert()["serialNumber"]


@pytest.mark.parametrize("minimum", ["1.2", "1.3"])
async def test_two_nodes(lab, minimum):
    tls = lab.options(minimum_version=minimum)
    async with open_tls_pair(tls, tls) as (one, other), one.open_mailbox("inbox") as box:
        await one.connect(other.name)
        await other.nodes.wait_value(frozenset({one.name}))
        [connection] = one._runtime.peers
        assert isinstance(connection.stream, TlsStream)
        before = acked_bytes(connection.stream)
        assert await one.ping(other.name)
        assert await other.ping(one.name)
        if LINUX:  # Only its TCP_INFO is read.
            assert acked_bytes(connection.stream) > before > 0
            assert 0 <= seconds_since_ack(connection.stream) < 30
        large = bytes(range(256)) * 20_000
        await other.send(("inbox", one.name), large)
        assert await box.receive() == large


def one_for_each_role(lab, serve=SERVER_AUTH, dial=CLIENT_AUTH):
    serve = lab.special("serve", addresses=["127.0.0.1"], usage=[serve])
    dial = lab.special("dial", addresses=["127.0.0.1"], usage=[dial])
    return TlsOptions(
        serve.cert, serve.key, lab.ca_file, client_cert=dial.cert, client_key=dial.key
    )


@pytest.mark.parametrize(
    ("host", "make"),
    [
        pytest.param("::1", lambda lab: lab.options("::1"), marks=pytest.mark.needs_ipv6),
        ("localhost", lambda lab: lab.options("localhost")),
        ("localhost", lambda lab: lab.options("elsewhere.test", "LOCALHOST")),
        ("127.0.0.1", lambda lab: lab.options("shared.test", check_name="any")),
        ("127.0.0.1", one_for_each_role),
    ],
    ids=["address", "name", "one of its names", "any name", "a pair"],
)
async def test_valid_certificates(lab, host, make):
    tls = make(lab)
    async with (
        open_node(unique("one", host), cookie=COOKIE, tls=tls) as one,
        open_node(unique("other", host), cookie=COOKIE, tls=tls) as other,
    ):
        await one.connect(other.name)


async def test_custom_name_check(lab):
    checked = []

    def check(name, certificate):
        checked.append((name, certificate["subject"]))
        return name.basename.startswith("dialled")

    tls = lab.options("shared.test", check_name=check)
    async with open_tls_pair(tls, tls) as (one, other):
        with pytest.raises(errors.HandshakeRefused, match="does not allow this node"):
            await one.connect(other.name)
        assert [name for name, _ in checked[-2:]] == [other.name, one.name]


async def test_password_is_never_shown(lab, caplog):
    caplog.set_level(logging.DEBUG)
    tls = lab.encrypted("open sesame")
    async with open_tls_pair(tls, tls) as (one, other):
        await one.connect(other.name)
        assert "open " not in f"{tls!r} {one!r}"
    wrong = lab.encrypted("open sesame", password="open barley")
    with pytest.raises(errors.ConfigurationError, match="password= is missing or wrong") as caught:
        async with open_node(unique("py"), cookie=COOKIE, tls=wrong):
            raise AssertionError
    assert "open " not in f"{caught.value} {caplog.text}"
    assert "PRIVATE KEY" not in caplog.text


async def test_cancelled_dial_leaks_no_socket(lab):
    tls = lab.options()
    async with open_tls_pair(tls, tls) as (one, other):
        gc.collect()  # A socket of an earlier test must not be closed after it was counted.
        before = count_open_sockets()
        for number in range(40):
            with trio.move_on_after(number * 0.0005):
                await one.connect(other.name)
            await one.disconnect(other.name)
        await until(lambda: count_open_sockets() == before)


INVALID_CERTIFICATES = {
    "expired": (
        lambda lab, _: lab.special(addresses=["127.0.0.1"], not_after=YESTERDAY),
        "certificate has expired",
        "certificate expired",
    ),
    "not yet valid": (
        lambda lab, _: lab.special(addresses=["127.0.0.1"], not_before=YESTERDAY.replace(2999, 1)),
        "certificate is not yet valid",
        "bad certificate",
    ),
    "of another authority": (
        lambda lab, other_lab: other_lab.options(ca=lab.ca_file),
        "unable to get local issuer certificate",
        "unknown ca",
    ),
    "self-signed": (
        lambda lab, _: lab.special(addresses=["127.0.0.1"], self_signed=True),
        "self-signed certificate",
        "unknown ca",
    ),
    "for the other role": (
        lambda lab, _: one_for_each_role(lab, serve=CLIENT_AUTH, dial=SERVER_AUTH),
        "unsuitable certificate purpose",
        "unsupported certificate",
    ),
}
"""Each entry has a certificate factory, the verification error, and the resulting TLS alert."""


@pytest.mark.parametrize("minimum", [pytest.param("1.2", marks=pytest.mark.slow), "1.3"])
@pytest.mark.parametrize("role", ["client", "server"])
@pytest.mark.parametrize("case", INVALID_CERTIFICATES)
async def test_invalid_certificate(lab, other_lab, caplog, case, role, minimum):
    make, verify_error, alert = INVALID_CERTIFICATES[case]
    sides = [lab.options(minimum_version=minimum), make(lab, other_lab)]
    if role == "client":
        sides.reverse()
    async with open_tls_pair(*sides) as (one, other):
        assert verify_error in caplog.text, "a node must check its own certificate on startup"
        caplog.clear()
        reason = f"refused this node's TLS: .*{alert}" if role == "client" else verify_error
        with pytest.raises(errors.HandshakeRefused, match=reason) as caught:
            await one.connect(other.name)
        assert other.name in str(caught.value)
        assert caught.value.location is not None
        if role == "client":
            await wait_for_log(caplog, f"the peer: its certificate is refused: {verify_error}")
        else:
            await wait_for_log(caplog, f"the peer refused this node's TLS: {alert}")


@pytest.mark.parametrize(
    ("version", "minimum", "alert", "logged"),
    [
        (ssl.TLSVersion.TLSv1_2, "1.2", "alert", "the peer presented no certificate"),
        (ssl.TLSVersion.TLSv1_3, "1.2", "alert", "the peer presented no certificate"),
        (ssl.TLSVersion.TLSv1_2, "1.3", "protocol version", "share no TLS version"),
    ],
    ids=["no certificate, 1.2", "no certificate, 1.3", "another version"],
)
async def test_unacceptable_client(lab, caplog, version, minimum, alert, logged):
    context = ssl.create_default_context(cafile=lab.ca_file)
    context.maximum_version = version
    tls = lab.options(minimum_version=minimum)
    async with open_node(unique("py"), cookie=COOKIE, tls=tls) as node:
        stream = await trio.open_ssl_over_tcp_stream(
            "127.0.0.1", await port_of(node), ssl_context=context
        )
        with pytest.raises(trio.BrokenResourceError) as caught:
            await stream.receive_some(1)
        assert alert in str(caught.value.__cause__)
        await trio.aclose_forcefully(stream)
        await wait_for_log(caplog, logged)


async def test_tls_and_plain_nodes(lab, caplog):
    async with open_tls_pair(lab.options(), None) as (encrypted, plain):
        with pytest.raises(errors.PeerUnreachable, match="may be a node without TLS"):
            await encrypted.connect(plain.name)
        assert "the peer seems to speak TLS, which this node does not use" in caplog.text
        with pytest.raises(errors.RemoteProtocolError, match="to speak TLS"):
            await plain.connect(encrypted.name)
        await wait_for_log(caplog, "the peer does not speak TLS; it may be a node without TLS")


@pytest.mark.parametrize(
    ("answer", "error", "reason"),
    [
        (says(b"SSH-2.0-OpenSSH_9.2\r\n"), errors.RemoteProtocolError, "does not speak TLS"),
        (mute, errors.PeerUnreachable, "may be a node without TLS"),
    ],
    ids=["ssh", "silence"],
)
@needs_loopback_addresses
@needs_overlapping_listeners  # The node probes the wildcard address before it listens.
async def test_peer_speaks_another_protocol(lab, answer, error, reason, nursery, port, mock_clock):
    async def start_clock_and_answer(stream, request):
        mock_clock.autojump_threshold = 0  # No timeout can expire before the TLS handshake begins.
        await answer(stream, request)

    fixed_port = FixedPort(await stand_in(nursery, start_clock_and_answer, port, host="127.0.0.2"))
    options = {"cookie": COOKIE, "tls": lab.options(), "epmd": fixed_port, "connect_timeout": 0.5}
    async with open_node(unique("py"), **options) as node:
        with pytest.raises(error, match=reason):
            await node.connect("other@127.0.0.2")


GARBAGE = {
    "nothing": b"",
    "plain node": b"\x00\x20N" + bytes(31),
    "http": b"GET / HTTP/1.1\r\n\r\n",
    "ssh": b"SSH-2.0-OpenSSH_9.2\r\n",
    "half a hello": bytes.fromhex("16030100a5010000a10303") + bytes(20),
    "broken hello": bytes.fromhex("1603010005") + b"hello",
    "endless hello": bytes.fromhex("16030140000100ffff0303") + bytes(16_000),
    "alert": bytes.fromhex("15030300020228"),
    "data first": bytes.fromhex("1703030010") + bytes(16),
    "zeros": bytes(100_000),
}


async def test_garbage_closes_one_connection(lab, monkeypatch):
    tls = lab.options()

    async def send_garbage(port, garbage):
        stream = await trio.open_tcp_stream("127.0.0.1", port)
        answer = b""
        with suppress(trio.BrokenResourceError):
            await stream.send_all(garbage)
            answer = b"".join([bytes(part) async for part in stream])
        assert answer[:1] in (b"", b"\x15", b"\x16"), "expected an alert or a hello"
        await stream.aclose()

    async with open_tls_pair(tls, tls) as (one, node):
        port = await port_of(node)
        with monkeypatch.context() as patch:
            patch.setattr(accept, "HANDSHAKE_TIMEOUT", 1.0)
            async with trio.open_nursery() as nursery:
                for garbage in GARBAGE.values():
                    nursery.start_soon(send_garbage, port, garbage)
                while not node._runtime.handshake_server.pending_handshakes:
                    await trio.lowlevel.checkpoint()  # A sleep could outlast the handshakes.
        await until(lambda: not node._runtime.handshake_server.pending_handshakes)
        await one.connect(node.name)


async def test_silent_connection_is_closed_without_warning(lab, monkeypatch, caplog):
    monkeypatch.setattr(accept, "HANDSHAKE_TIMEOUT", 0.1)
    async with open_node(unique("py"), cookie=COOKIE, tls=lab.options()) as node:
        caplog.clear()
        async with await trio.open_tcp_stream("127.0.0.1", await port_of(node)) as stream:
            assert await read_all(stream) == b""
        assert caplog.messages == []


@needs_loopback_addresses
@needs_overlapping_listeners  # The node probes the wildcard address before it listens.
async def test_dialling_node_warns_of_fake_peer_that_stalls(lab, nursery, port, mock_clock, caplog):
    """The accepting node logs a stalled TLS handshake only at DEBUG, like a silent connection."""

    async def start_clock_and_stall(_stream, _hello):
        mock_clock.autojump_threshold = 0  # No timeout can expire before the TLS handshake begins.
        await trio.sleep_forever()

    fixed_port = FixedPort(await stand_in(nursery, start_clock_and_stall, port, host="127.0.0.2"))
    async with (
        open_node(unique("py"), cookie=COOKIE, tls=lab.options(), epmd=fixed_port) as node,
        open_barnacle(epmd(["other@127.0.0.2"]), node),
    ):
        await wait_for_log(caplog, "TLS handshake")

    [record] = [record for record in caplog.records if "TLS handshake" in record.message]
    assert record.levelname == "WARNING"
    assert "other@127.0.0.2" in record.message


async def wait_for_log(caplog, text):
    """Wait until the other node, which runs in this process too, has logged the text."""
    await until(lambda: text in caplog.text)


def replace_file(path, content):
    path.unlink(missing_ok=True)
    if content is not None:
        path.write_bytes(content)


@pytest.fixture(autouse=True)
def _always_reload(monkeypatch):
    """Check the certificate files for changes on every connection, however slow the disk is."""
    monkeypatch.setattr(tls_module, "RELOAD_INTERVAL", 0.0)
    monkeypatch.setattr(tls_module, "RELOAD_TIMEOUT", WAIT_TIMEOUT)


async def test_new_connections_use_new_certificate(lab):
    async with open_tls_pair(lab.options(file="one"), lab.options(file="other")) as (one, other):

        async def connect_and_get_serials():
            await one.connect(other.name)
            await other.nodes.wait_value(frozenset({one.name}))
            return serial(other, one.name), serial(one, other.name)

        before = await connect_and_get_serials()
        lab.options(file="one")
        lab.options(file="other")
        assert await one.ping(other.name), "existing connections must stay open"
        assert await connect_and_get_serials() == before
        await one.disconnect(other.name)
        await other.nodes.wait_value(frozenset())
        assert not {*before} & {*await connect_and_get_serials()}


async def test_invalid_reload_keeps_old_files(lab, caplog):
    caplog.set_level(logging.INFO)
    tls = lab.options()
    async with open_tls_pair(tls, tls) as (one, other):
        file = tls.key
        key = tls.key.read_bytes()
        for other_key in (b"", None, lab.ca.private_key_pem.bytes()):
            replace_file(file, other_key)
            for _ in range(2):  # Each error must be logged only once.
                await one.connect(other.name)
                await one.disconnect(other.name)
                await other.nodes.wait_value(frozenset())
        assert caplog.text.count("the previous ones stay in use") == 2 * 3
        replace_file(file, key)
        await one.connect(other.name)
        assert "new connections use the new ones" in caplog.text


async def test_renewed_certificate_heals_cluster(lab):
    expired = lab.special("one", addresses=["127.0.0.1"], not_after=YESTERDAY)
    async with open_tls_pair(expired, lab.options(file="other")) as (one, other):
        nodes = [one.name, other.name]
        async with (
            open_barnacle(epmd(nodes), one, poll_interval=0.2) as barnacle,
            open_barnacle(epmd(nodes), other, poll_interval=0.2) as another,
        ):

            def quarantined():
                peers = {**barnacle.status().peers, **another.status().peers}
                return [peer.state for peer in peers.values()] == ["quarantined"] * 2

            await until(quarantined)
            lab.options(file="one")
            with trio.fail_after(4):  # The quarantine would last 5 s.
                await barnacle.wait_for_nodes(1)


async def test_new_authority_without_restart(lab, other_lab):
    both = lab.folder / "both.pem"
    both.write_bytes(lab.ca_file.read_bytes())
    async with open_tls_pair(lab.options(ca=both), other_lab.options(ca=both)) as (one, other):
        with pytest.raises(errors.HandshakeRefused):
            await one.connect(other.name)
        before = await one.locate(other.name)
        both.write_bytes(lab.ca_file.read_bytes() + other_lab.ca_file.read_bytes())
        assert await one.locate(other.name) != before
        await one.connect(other.name)


async def test_hanging_disk_does_not_block_dial(lab, monkeypatch):
    tls = lab.options()
    async with open_tls_pair(tls, tls) as (one, other):
        monkeypatch.setattr(tls_module, "RELOAD_TIMEOUT", 0.05)
        hang = trio.Event()
        token = trio.lowlevel.current_trio_token()
        monkeypatch.setattr(
            tls_module, "_load", lambda *_: trio.from_thread.run(hang.wait, trio_token=token)
        )
        await one.connect(other.name)
        hang.set()
