"""The handshake between two nodes. Each side is written as sequential code, not a state machine.

This implements version 6, which every OTP release since 23 supports ("Distribution Protocol",
section "Distribution Handshake"). If their port is fixed, OTP 23 and 24 start with the name message
of version 5 and continue with version 6. That is accepted too.

The handshake is half-duplex: a peer that sends more data without waiting for our reply is refused.
All I/O goes through a `HandshakeChannel`. Nothing here parses distribution frames. The bytes that
follow the handshake are returned in `HandshakeResult`, and only after the peer's digest has been
verified.
"""

import re
import struct
from collections.abc import Awaitable, Callable
from typing import Literal, NamedTuple

from barnacle_trio._base.errors import (
    ConnectError,
    CookieRejected,
    HandshakeRefused,
    NameTakenError,
    PeerUnreachable,
    RemoteProtocolError,
    WrongNode,
)
from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.names import NodeName, make_creation, random_basename
from barnacle_trio._beam.protocol.frames import Flag, agreed_flags, missing_flags
from .challenges import ChallengeRegistry, digest, digest_matches

MAX_MESSAGE = 1024  # bytes; the longest valid handshake message has 274

_NAME = struct.Struct(">cQIH")  # tag, flags, creation, length of the name
_OLD_NAME = struct.Struct(">cHI")  # tag, version, lower half of the flags; the name follows
_COMPLEMENT = struct.Struct(">cII")  # tag, upper half of the flags, creation
_CHALLENGE = struct.Struct(">cQIIH")  # tag, flags, challenge, creation, length of the name
_REPLY = struct.Struct(">cI16s")  # tag, challenge, digest
_ACK = struct.Struct(">c16s")  # tag, digest
_OLD_VERSION = 5
_HOST_ONLY = re.compile(rb"[!-?A-~]*")  # A request for a dynamic name contains no '@'.
BEAM_BASENAME = re.compile(r"[A-Za-z0-9_-]+")  # A BEAM node answers any other with `nok`.

# The first two bytes of other protocols, which appear to us as the length of a huge message.
_OTHER_PROTOCOLS = {
    **dict.fromkeys((b"GE", b"PO", b"PU", b"HE", b"OP", b"HT"), "HTTP"),
    **dict.fromkeys((b"\x16\x03", b"\x15\x03"), "TLS"),
    b"PR": "HTTP/2",
    b"SS": "SSH",
}

type Status = Literal["ok", "ok_simultaneous", "alive"]
"""The statuses that let a connecting node continue the handshake.

``ok_simultaneous`` means that we abandon our own attempt to dial that node. ``alive`` means that we
still have a connection to it, and asks whether the new connection should replace the old one.
"""


class Identity(NamedTuple):
    """The identity that a node claims. ``flags`` is exactly as sent, including unknown bits."""

    name: NodeName
    flags: int
    creation: int


class PeerClaim(NamedTuple):
    """What a connecting node says about itself in its first message, before authentication."""

    peer: Identity
    has_dynamic_name: bool  # whether this node assigned the peer its name
    needs_complement: bool  # whether the rest of the flags follows later, as in OTP 23 and 24


class HandshakeResult(NamedTuple):
    """The result of a successful handshake. ``leftover`` is any data that followed it."""

    peer: Identity
    leftover: bytes
    agreed: Flag


class HandshakeNok(ConnectError):
    """The peer may be dialling us. The caller should wait briefly for that, and then retry."""


class ReflectedChallenge(HandshakeRefused):
    """The peer asked us to answer one of our own challenges, which indicates an attack."""


class HandshakeChannel:
    """Reads and writes length-prefixed handshake messages.

    ``header_size`` is the size of the length prefix in bytes: 2 over TCP, and 4 over TLS.
    """

    def __init__(
        self,
        receive: Callable[[], Awaitable[bytes]],
        send: Callable[[bytes], Awaitable[None]],
        header_size: int = 2,
    ) -> None:
        self._receive = receive
        self._send = send
        self._header_size = header_size
        self._on_eof: ConnectError | None = None
        self.peer_label = "the peer"  # how error messages refer to the other side
        self.buffer = bytearray()  # data that has been received but not parsed yet
        # The identity that the other side claims. It is unverified until the handshake succeeds.
        self.peer: Identity | None = None

    async def write(self, *messages: bytes) -> None:
        """Send the messages in a single write."""
        size = self._header_size
        await self._send(b"".join(len(message).to_bytes(size) + message for message in messages))

    async def read(self, on_eof: ConnectError | None = None) -> bytes:
        """Receive the next handshake message.

        Raises ``on_eof`` if the peer closes the connection before sending any part of the message.
        """
        self._on_eof = on_eof
        while (message := self._pop_message()) is None:
            data = await self._receive()
            if not data:
                raise self.eof_error()
            self.buffer += data
        return message

    async def request(self, *messages: bytes, on_eof: ConnectError | None = None) -> bytes:
        """Send the messages, then `read` the reply."""
        self._on_eof = on_eof
        await self.write(*messages)
        return await self.read(on_eof)

    def eof_error(self) -> ConnectError:
        """Return the error to raise if the peer has closed the connection at the current step."""
        if self._on_eof is None or self.buffer:
            return PeerUnreachable(f"{self.peer_label} closed the connection during the handshake")
        return self._on_eof

    def check_no_extra_data(self) -> None:
        """Raise `RemoteProtocolError` if the peer has sent more without waiting for our reply."""
        if self.buffer:
            raise RemoteProtocolError("the peer sent handshake data out of turn")

    def _pop_message(self) -> bytes | None:
        """Remove the first message from the buffer and return it, or None if it is incomplete."""
        buffer = self.buffer
        start = self._header_size
        if len(buffer) < start:
            return None

        size = int.from_bytes(buffer[:start])
        if size == 0:
            raise RemoteProtocolError("received an empty handshake message")
        if size > MAX_MESSAGE:
            protocol = _OTHER_PROTOCOLS.get(bytes(buffer[:2]))
            hint = f"; the peer seems to speak {protocol}" if protocol else ""
            if protocol == "TLS":
                hint += ", which this node does not use (tls=). BARNACLE_TLS_CERT also turns it on"
            raise RemoteProtocolError(
                f"a handshake message of {size} bytes was announced, "
                f"but the limit is {MAX_MESSAGE}{hint}"
            )

        end = start + size
        if len(buffer) < end:
            return None
        message = bytes(buffer[start:end])
        del buffer[:end]
        return message


async def initiate_handshake(
    channel: HandshakeChannel,
    local: Identity,
    name: NodeName,
    cookie: bytes,
    challenges: ChallengeRegistry,
    *,
    may_replace: Callable[[], bool],
    before_digest: Callable[[], None] = lambda: None,
) -> HandshakeResult:
    """Perform the handshake as the node that dialled.

    ``may_replace`` is called if the peer already has a connection to a node with our name, and
    returns whether to replace that connection. ``before_digest`` is called just before we send our
    digest of the cookie.

    Raises:
      HandshakeNok: the status was ``nok``, or the peer closed right after receiving our name.
      HandshakeRefused: the status was ``not_allowed``, or the peer lacks mandatory flags.
      NameTakenError: ``may_replace`` returned False.
      ReflectedChallenge: the peer sent us one of our own challenges.
      CookieRejected: the peer's digest is wrong, or it closed after receiving ours.
      WrongNode: a node with a different name answered.
      PeerUnreachable: the peer closed at any other point.
      RemoteProtocolError: the peer violated the protocol.
    """
    # Send our name, and handle the status.
    channel.peer_label = name
    own_name = local.name.encode("ascii")
    status = await channel.request(
        _NAME.pack(b"N", local.flags, local.creation, len(own_name)) + own_name,
        on_eof=HandshakeNok(f"{name} closed the connection without answering"),
    )
    if status == b"salive":
        channel.check_no_extra_data()
        if not may_replace():
            await channel.write(b"sfalse")
            raise NameTakenError(
                f"another node is also named {local.name}: "
                f"it took over the connection to {name} twice"
            )
        message = await channel.request(b"strue")
    else:
        _check_status(status, name, local.name)
        message = await channel.read()

    # Parse the peer's identity and challenge.
    if message.startswith(b"n"):
        raise RemoteProtocolError("the peer uses the unsupported handshake from before OTP 23")
    if len(message) < _CHALLENGE.size or not message.startswith(b"N"):
        raise _unexpected("a challenge", message)
    _, flags, peer_challenge, creation, name_size = _CHALLENGE.unpack_from(message)
    actual_name = _parse_name(message[_CHALLENGE.size :], name_size)
    if actual_name != name:
        raise WrongNode(name, actual_name)
    channel.peer = Identity(actual_name, flags, creation)
    _check_flags(channel.peer)

    # Send our digest and challenge, and verify the peer's digest.
    our_digest = _answer_challenge(cookie, peer_challenge, challenges)
    our_challenge = challenges.issue()
    try:
        before_digest()
        message = await channel.request(
            _REPLY.pack(b"r", our_challenge, our_digest),
            on_eof=CookieRejected(
                f"{name} closed the connection, most likely because the cookies differ"
            ),
        )
        if len(message) != _ACK.size or not message.startswith(b"a"):
            raise _unexpected("an acknowledgement", message)
        if not digest_matches(cookie, our_challenge, message[1:]):
            raise CookieRejected(f"{name} uses a different cookie")
    finally:
        challenges.retire(our_challenge)

    return HandshakeResult(channel.peer, bytes(channel.buffer), agreed_flags(local.flags, flags))


def _check_status(status: bytes, name: NodeName, own_name: NodeName) -> None:
    match status:
        case b"sok" | b"sok_simultaneous":
            return
        case b"snok" if not BEAM_BASENAME.fullmatch(own_name.basename):
            raise HandshakeNok(
                f"{name} declined the handshake: if it is a BEAM node, rename {own_name}, because "
                "BEAM nodes accept only letters, digits, '_' and '-' before the '@'. "
                "Otherwise, its address may lead to a node with this node's name"
            )
        case b"snok":
            raise HandshakeNok(
                f"{name} declined the handshake: either its address leads back to this node or "
                "to another node with this node's name, or it is already dialling this node"
            )
        case b"snot_allowed":
            raise HandshakeRefused(f"{name} does not allow this node to connect")

    if status.startswith(b"s"):
        raise RemoteProtocolError(f"unknown status {_excerpt(status[1:])}")
    raise _unexpected("a status", status)


async def read_claim(
    channel: HandshakeChannel, allocate_name: Callable[[], str] = random_basename
) -> PeerClaim:
    """Read the name message of a connecting peer, which starts the handshake.

    The caller must then either call `accept_handshake`, or send the status ``nok`` or
    ``not_allowed``. If the peer asks for a dynamic name, ``allocate_name`` provides the part before
    the ``@``.

    Raises:
      HandshakeRefused: the peer lacks mandatory flags. It has been sent ``not_allowed``.
      PeerUnreachable: the peer closed the connection.
      RemoteProtocolError: the peer violated the protocol.
    """
    message = await channel.read(
        PeerUnreachable("the peer closed the connection before sending its name")
    )
    if message.startswith(b"n"):
        claim = _parse_old_claim(message)
    else:
        claim = _parse_claim(message, allocate_name)
    channel.peer = claim.peer
    channel.peer_label = claim.peer.name

    try:
        _check_flags(claim.peer)
    except HandshakeRefused:
        await channel.write(b"snot_allowed")  # noqa: ASYNC120 - cancellation takes precedence
        raise

    channel.check_no_extra_data()
    return claim


async def accept_handshake(
    channel: HandshakeChannel,
    local: Identity,
    claim: PeerClaim,
    status: Status,
    cookie: bytes,
    challenges: ChallengeRegistry,
    *,
    confirm: Callable[[Identity], Awaitable[bool]],
) -> HandshakeResult | None:
    """Complete the handshake after `read_claim`, starting by sending ``status``.

    ``confirm`` is called once the peer is authenticated, and returns whether to complete the
    handshake. The result is None if ``confirm`` returns False, or if the peer keeps its old
    connection.

    Raises:
      ReflectedChallenge: the peer sent us one of our own challenges.
      CookieRejected: the peer does not know the cookie.
      PeerUnreachable: the peer closed the connection.
      RemoteProtocolError: the peer violated the protocol.
    """
    peer = claim.peer
    name = peer.name
    if name == local.name:
        raise RuntimeError("a peer with this node's name must be refused (status nok)")

    # Except for `alive`, which needs a reply, the status is sent together with our challenge.
    outgoing = [b"s" + status.encode("ascii")]
    if status == "alive":
        message = await channel.request(*outgoing)
        if message == b"sfalse":
            return None
        if message != b"strue":
            raise _unexpected("true or false", message)
        outgoing = []
    elif claim.has_dynamic_name:
        assigned = struct.pack(f">H{len(name)}sI", len(name), name.encode("ascii"), peer.creation)
        outgoing = [b"snamed:" + assigned]

    own_name = local.name.encode("ascii")
    flags = local.flags | Flag.NAME_ME if claim.has_dynamic_name else local.flags
    our_challenge = challenges.issue()
    try:
        header = _CHALLENGE.pack(b"N", flags, our_challenge, local.creation, len(own_name))
        outgoing.append(header + own_name)
        on_eof = PeerUnreachable(f"{name} closed the connection after this node's challenge")
        message = await channel.request(*outgoing, on_eof=on_eof)

        if claim.needs_complement:
            if len(message) != _COMPLEMENT.size or not message.startswith(b"c"):
                raise _unexpected("the rest of the flags", message)
            _, upper_flags, creation = _COMPLEMENT.unpack(message)
            peer = Identity(name, peer.flags | upper_flags << 32, creation)
            message = await channel.read(on_eof)

        if len(message) != _REPLY.size or not message.startswith(b"r"):
            raise _unexpected("a challenge reply", message)
        _, peer_challenge, peer_digest = _REPLY.unpack(message)
        if not digest_matches(cookie, our_challenge, peer_digest):
            raise CookieRejected(f"{name} uses a different cookie")

        # Send our digest last, and only to an authenticated peer. Otherwise the peer could relay it
        # to another connection of this node.
        acknowledgement = _ACK.pack(b"a", _answer_challenge(cookie, peer_challenge, challenges))
        if not await confirm(peer):
            return None
        await channel.write(acknowledgement)
    finally:
        challenges.retire(our_challenge)

    return HandshakeResult(peer, bytes(channel.buffer), agreed_flags(local.flags, peer.flags))


def _parse_claim(message: bytes, allocate_name: Callable[[], str]) -> PeerClaim:
    if len(message) < _NAME.size or not message.startswith(b"N"):
        raise _unexpected("a name", message)
    _, flags, creation, name_size = _NAME.unpack_from(message)
    raw_name = message[_NAME.size :]

    wants_name = bool(flags & Flag.NAME_ME and _HOST_ONLY.fullmatch(raw_name[:name_size]))
    if wants_name:
        raw_name = f"{allocate_name()}@".encode() + raw_name[:name_size]
        name_size = len(raw_name)
        creation = make_creation()

    peer = Identity(_parse_name(raw_name, name_size), flags, creation)
    return PeerClaim(peer, has_dynamic_name=wants_name, needs_complement=False)


def _parse_old_claim(message: bytes) -> PeerClaim:
    """Parse a version 5 name message from a peer that can continue with version 6."""
    if len(message) >= _OLD_NAME.size:
        _, version, flags = _OLD_NAME.unpack_from(message)
        if version == _OLD_VERSION and flags & Flag.HANDSHAKE_23:
            raw_name = message[_OLD_NAME.size :]
            peer = Identity(_parse_name(raw_name, len(raw_name)), flags, creation=0)
            return PeerClaim(peer, has_dynamic_name=False, needs_complement=True)
    raise RemoteProtocolError("the peer uses the unsupported handshake from before OTP 23")


def _parse_name(data: bytes, size: int) -> NodeName:
    # Ignore data after the name, as OTP does. Later versions of the protocol may use it.
    if size > len(data):
        raise RemoteProtocolError(f"expected a name of {size} bytes, got {len(data)}")

    try:
        return NodeName(data[:size].decode("ascii"))
    except UnicodeDecodeError:
        reason = f"{_excerpt(data[:size])} is not a node name: it is not ASCII"
    except ValueError as error:
        reason = str(error)
    raise RemoteProtocolError(reason)


def _check_flags(peer: Identity) -> None:
    missing = missing_flags(peer.flags)
    if missing:
        raise HandshakeRefused(f"{peer.name} is too old: it lacks {', '.join(missing)}")


def _answer_challenge(cookie: bytes, challenge: int, challenges: ChallengeRegistry) -> bytes:
    """Return the digest for a peer's challenge. Raise `ReflectedChallenge` if we issued it."""
    if challenges.is_ours(challenge):
        raise ReflectedChallenge("the peer sent a challenge that this node itself issued")
    challenges.record_answered(challenge)
    return digest(cookie, challenge)


def _unexpected(expected: str, message: bytes) -> RemoteProtocolError:
    return RemoteProtocolError(f"expected {expected}, got {_excerpt(message)}")


def _excerpt(message: bytes) -> str:
    return shorten(message.decode("latin-1"), 40)
