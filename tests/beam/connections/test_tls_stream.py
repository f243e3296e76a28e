"""`TlsStream` over memory streams, and the matching of names in certificates."""

import ssl

import pytest
import trio
from trio.testing import check_two_way_stream, memory_stream_pair, memory_stream_pump

from barnacle_trio import BarnacleError, NodeName, PeerUnreachable
from barnacle_trio._beam.connections.tls import TlsContextCache
from barnacle_trio._beam.connections.tls_stream import (
    TlsStream,
    certificate_name_problem,
    handshake_header,
)
from tests.support.tls_lab import Lab

NAME = NodeName("node@127.0.0.1")


@pytest.fixture(scope="module")
def options(tmp_path_factory):
    return Lab(tmp_path_factory.mktemp("tls")).options()


async def contexts_of(options, version):
    cache = TlsContextCache(options, NAME)
    await cache.open()
    contexts = await cache.contexts()
    contexts.dial.maximum_version = version
    return contexts


VERSIONS = [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3]


def pair(options, contexts):
    left, right = memory_stream_pair()
    return (
        TlsStream(left, contexts.dial, options, dialled=NAME),
        TlsStream(right, contexts.accept, options),
    )


@pytest.mark.parametrize("version", VERSIONS, ids=lambda version: version.name)
async def test_stream_contract(options, version):
    contexts = await contexts_of(options, version)

    async def make():
        ready = pair(options, contexts)
        async with trio.open_nursery() as nursery:  # Errors are translated until the first byte.
            for stream in ready:
                nursery.start_soon(stream.send_all, b"!")
                nursery.start_soon(stream.receive_some, 1)
        return ready

    await check_two_way_stream(make, None)


async def test_handshake_header_size(options):
    contexts = await contexts_of(options, ssl.TLSVersion.TLSv1_3)
    tls_stream, _ = pair(options, contexts)
    assert handshake_header(tls_stream) == 4
    assert handshake_header(tls_stream.transport_stream) == 2


@pytest.mark.parametrize("version", VERSIONS, ids=lambda version: version.name)
@pytest.mark.parametrize("outgoing", [True, False], ids=["outgoing", "incoming"])
async def test_eof_during_handshake(options, version, outgoing):
    contexts = await contexts_of(options, version)

    async def attempt(cut_after):
        left, right = memory_stream_pair()
        sender, receiver = (left, right) if outgoing else (right, left)
        sender = sender.send_stream
        receiver = receiver.receive_stream
        sent = 0

        async def pump():
            nonlocal sent
            await trio.lowlevel.checkpoint()
            if sent < cut_after:
                data = sender.get_data_nowait()
                receiver.put_data(data[: cut_after - sent])
                sent += len(data)
            if sent >= cut_after:
                receiver.put_eof()

        sender.send_all_hook = pump
        dialling = TlsStream(left, contexts.dial, options, dialled=NAME)
        accepted = TlsStream(right, contexts.accept, options)
        failure = None

        async def serve():
            try:
                await accepted.do_handshake()
                await accepted.send_all(b"!")
            except BarnacleError, trio.BrokenResourceError:
                await trio.aclose_forcefully(accepted)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve)
            try:
                if not await dialling.receive_some(1):
                    failure = EOFError()
            except (BarnacleError, trio.BrokenResourceError) as error:
                failure = error
            await trio.aclose_forcefully(dialling)
        return failure, sent

    failure, needed = await attempt(1_000_000)
    assert failure is None
    for size in [*range(12), *range(12, needed - 40, 97), needed - 40]:
        failure, _ = await attempt(size)
        assert isinstance(failure, PeerUnreachable | EOFError | trio.BrokenResourceError), size
        if not outgoing and size < 12:
            assert isinstance(failure, PeerUnreachable)


@pytest.mark.parametrize("version", VERSIONS, ids=lambda version: version.name)
async def test_cancellation_during_handshake(options, version):
    """Cancel at every checkpoint. Closing the stream must then close its transport too."""
    contexts = await contexts_of(options, version)
    checkpoints = 0
    while True:
        ready = []

        async def do_handshake(stream, ready):
            await stream.do_handshake()
            ready.append(stream)

        streams = pair(options, contexts)
        async with trio.open_nursery() as nursery:
            for stream in streams:
                nursery.start_soon(do_handshake, stream, ready)
            for _ in range(checkpoints):
                await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()
        for stream in streams:
            await trio.aclose_forcefully(stream)
            with pytest.raises(trio.ClosedResourceError):
                await stream.transport_stream.send_all(b"x")
        if len(ready) == 2:
            break
        checkpoints += 1
    assert checkpoints > 3


async def test_rejected_peer_gets_alert(options, tmp_path):
    """`trio.SSLStream` would not send the alert by itself."""
    contexts = await contexts_of(options, VERSIONS[1])
    left, right = memory_stream_pair()
    accepted = TlsStream(right, contexts.accept, options)
    await left.send_all(bytes.fromhex("1603010005") + b"hello")
    with pytest.raises(BarnacleError):
        await accepted.do_handshake()
    memory_stream_pump(right.send_stream, left.receive_stream)
    assert (await left.receive_some())[0] == 0x15


def cert(*names):
    """Build a certificate dict in the format of `ssl`. The prefix ``ip:`` marks an address."""
    entries = tuple(
        ("IP Address", name[3:]) if name.startswith("ip:") else ("DNS", name) for name in names
    )
    return {"subject": (), "subjectAltName": entries} if entries else {"subject": ()}


MATCHING = [
    (["a.test"], "a.test"), (["A.Test"], "a.tEST"), (["a.test."], "a.test"),
    (["a.test"], "a.test."), (["b.test", "a.test"], "a.test"), (["shorthost"], "shorthost"),
    (["*.test"], "a.test"), (["*.svc.cluster.test"], "pod-1.svc.cluster.test"),
    (["ip:127.0.0.1"], "127.0.0.1"), (["127.0.0.1"], "127.0.0.1"),
    (["ip:0:0:0:0:0:0:0:1"], "::1"), (["::1"], "::1"),
    (["ip:FDAA:0:0:0:0:0:0:3"], "fdaa::3"), (["ip:fe80:0:0:0:0:0:0:1"], "fe80::1%eth0"),
]  # fmt: skip
NOT_MATCHING = [
    ([], "a.test"), (["a.test"], "b.test"), (["a.test"], "a.test.evil.test"),
    (["a.test"], "x.a.test"), (["test"], "a.test"), (["*.test"], "test"),
    (["*.test"], "a.b.test"), (["*"], "a"), (["*."], "a"), (["a*.test"], "ab.test"),
    (["*.*.test"], "a.b.test"),
    (["*.0.0.1"], "127.0.0.1"), (["ip:127.0.0.1"], "127.0.0.2"), (["ip:127.0.0.1"], "localhost"),
    (["localhost"], "127.0.0.1"), (["ip:0:0:0:0:0:FFFF:7F00:1"], "127.0.0.1"),
    (["ip:nonsense"], "127.0.0.1"), (["app@a.test"], "a.test"),
]  # fmt: skip


@pytest.mark.parametrize(
    ("names", "host", "matches"),
    [*((*case, True) for case in MATCHING), *((*case, False) for case in NOT_MATCHING)],
)
def test_certificate_names(names, host, matches):
    assert (
        certificate_name_problem(cert(*names), NodeName(f"app@{host}"), "host") is None
    ) == matches


def test_only_dns_and_ip_names_count():
    certificate = cert() | {"subject": ((("commonName", "a.test"),),)}
    assert certificate_name_problem(certificate, NodeName("app@a.test"), "host") == (
        "its certificate lists no host names, so it is not valid for 'a.test'"
    )
    certificate = {"subjectAltName": (("email", "a.test"), ("URI", "a.test"))}
    assert certificate_name_problem(certificate, NodeName("app@a.test"), "host") is not None


def test_names_in_error_are_sanitised():
    names = ["evil\n\x1b[31m", "x" * 500, *(f"n{number}" for number in range(1000))]
    failure = certificate_name_problem(cert(*names), NodeName("app@a.test"), "host")
    assert failure is not None
    assert failure.isprintable()
    assert len(failure) < 300
    assert "and 997 more" in failure


def test_any_and_custom_name_checks():
    name = NodeName("app@a.test")
    assert certificate_name_problem(cert(), name, "any") is None
    assert (
        certificate_name_problem(
            cert("x"), name, lambda node_name, certificate: node_name is name and bool(certificate)
        )
        is None
    )
    assert certificate_name_problem(cert("x"), name, lambda *_: False) is not None
