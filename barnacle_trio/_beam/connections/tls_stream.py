"""A TLS stream to a peer, and the check of the names in the peer's certificate."""

from __future__ import annotations

import ipaddress
import re
import ssl
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

import trio

from barnacle_trio._base.callables import as_bool
from barnacle_trio._base.errors import (
    BarnacleError,
    ConfigurationError,
    HandshakeRefused,
    PeerUnreachable,
    RemoteProtocolError,
)
from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.net.sockets import is_literal
from barnacle_trio._base.platform.sockets import RESET_DISCARDS_DATA
from .tls_records import TlsRecords

if TYPE_CHECKING:
    from .tls_options import NameCheck, TlsOptions

ALERT_TIMEOUT = 1.0  # seconds for sending the TLS alert that explains a failed handshake
MAX_NAMES_IN_ERROR = 5  # the number of certificate names that an error message lists
# This alert shows a peer without TLS that this node uses TLS (RFC 8446, section 6).
PROTOCOL_VERSION_ALERT = bytes.fromhex("15 0303 0002 02 46")

# The Python version determines which of these is raised when the peer closes the connection.
_EOF_ERRORS = (ssl.SSLEOFError, ssl.SSLZeroReturnError)
# These OpenSSL reason codes mean that the received data is not TLS.
_NOT_TLS_REASONS = frozenset({
    "HTTP_REQUEST", "HTTPS_PROXY_REQUEST", "PACKET_LENGTH_TOO_LONG", "RECORD_LAYER_FAILURE",
    "UNKNOWN_PROTOCOL", "WRONG_VERSION_NUMBER",
})  # fmt: skip
_INCOMPATIBLE_REASONS = frozenset(
    {"NO_PROTOCOLS_AVAILABLE", "NO_SHARED_CIPHER", "UNSUPPORTED_PROTOCOL"}
)
_ALERT_PATTERN = re.compile(r"\balert ([a-z]+(?: [a-z]+)*)")

# The remedies for a refused certificate. The patterns match the results of the name check,
# OpenSSL's verification errors, and the alerts that the certificate's owner receives for them.
_REMEDIES = {
    "^its certificate (is for|lists no)": "Issue one for that host, or if the cluster shares a "
    'certificate, set BARNACLE_TLS_CHECK_NAME, --tls-check-name or check_name= to "any"',
    "issuer certificate|self.signed|unknown ca": "Add any intermediate certificates to the "
    "certificate file of {owner}, and check that the CA file of each node has its authority",
    "expired": "Renew the certificate of {owner}, or its authority if that has expired",
    "certificate purpose|unsupported certificate": "Issue the certificate of {owner} with the "
    "extended key usages serverAuth and clientAuth",
}


class TlsRefused(HandshakeRefused):
    """One node rejects the other's certificate, or the nodes have no TLS version in common."""


class TlsStream(trio.abc.Stream):
    """A TLS stream whose first operation performs the TLS handshake.

    Until the first data has been received, a failure raises a `BarnacleError` that explains the
    cause. Later failures raise the same exceptions as other Trio streams. One task may send while
    another one receives. ``dialled`` is the peer's name, or None if the stream was accepted.
    """

    def __init__(
        self,
        stream: trio.abc.Stream,
        context: ssl.SSLContext,
        options: TlsOptions,
        *,
        dialled: NodeName | None = None,
    ) -> None:
        self.transport_stream = stream
        self._options = options
        self._dialled = dialled
        self._peer_label = "the peer" if dialled is None else str(dialled)
        self._context = _RecordingContext(context)
        self._tls = trio.SSLStream(
            stream,
            cast(ssl.SSLContext, self._context),
            server_side=dialled is None,
            server_hostname=None if dialled is None else _sni_hostname(dialled.host),
            https_compatible=True,  # Erlang may close without a TLS close alert.
        )
        self._handshake_done = False
        self._received_data = False

    async def do_handshake(self) -> None:
        """Perform the TLS handshake, unless it is already complete.

        If we dialled the peer, also check that its certificate is valid for its node name.
        """
        if self._handshake_done:
            await trio.lowlevel.checkpoint()
            return

        try:
            await self._tls.do_handshake()
        except trio.BrokenResourceError as error:
            translated = self._translate_error(error)
            if not isinstance(translated, PeerUnreachable):
                await self._send_alert(translated)  # noqa: ASYNC120 - cancellation takes precedence
            raise translated from error

        if self._dialled is not None:
            problem = self.peer_name_problem(self._dialled)
            if problem is not None:
                raise TlsRefused(f"{self._dialled}: {problem}")
        self._handshake_done = True

    def peer_name_problem(self, name: NodeName) -> str | None:
        """Return why the peer's certificate is not valid for ``name``, or None if it is valid.

        The TLS handshake must be complete.
        """
        options = self._options
        needs_certificate = self._dialled is not None or options.client_certificates
        if not (options.verify and needs_certificate):
            return None
        problem = certificate_name_problem(self.peer_certificate(), name, options.check_name)
        return problem and with_remedy(problem, name)

    def peer_certificate(self) -> Mapping[str, Any]:
        """Return the fields of the peer's certificate, or none if it has not been verified."""
        return self._tls.getpeercert() or {}

    def version(self) -> str | None:
        """Return the TLS version, such as ``TLSv1.3``, or None before the handshake."""
        version: str | None = self._tls.version()
        return version

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        if self._received_data:
            return await self._tls.receive_some(max_bytes)

        await self.do_handshake()
        try:
            data = await self._tls.receive_some(max_bytes)
        except trio.BrokenResourceError as error:
            # In TLS 1.3, the client finishes the handshake before the server checks its
            # certificate. So it only learns here that the certificate was rejected.
            if _received_alert(error) is not None:
                raise self._translate_error(error) from error
            raise
        self._received_data = bool(data)
        return data

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        if not self._received_data:
            await self.do_handshake()

        await self._tls.send_all(data)

    def detach_records(self) -> TlsRecords:
        """Return the object that reads and writes from now on. This stream may then only be closed.

        The TLS handshake must be complete, including the check of the peer's certificate.
        """
        stream = self.transport_stream
        if not self._handshake_done or not isinstance(stream, trio.SocketStream):
            raise RuntimeError("expected a socket whose TLS handshake is complete")

        context = self._context
        return TlsRecords(stream, context.tls, context.incoming, context.outgoing)

    async def wait_send_all_might_not_block(self) -> None:
        await self._tls.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        """Close the stream without a TLS close alert.

        The alert is not needed, because the length prefix of a frame already reveals truncation.
        """
        await self._tls.aclose()

    async def _send_alert(self, error: BarnacleError) -> None:
        """Send the TLS alert that OpenSSL has produced, which `trio.SSLStream` does not send."""
        alert = self._context.outgoing.read()
        if not alert and self._dialled is None and isinstance(error, RemoteProtocolError):
            alert = PROTOCOL_VERSION_ALERT

        with (
            trio.move_on_after(ALERT_TIMEOUT),
            suppress(trio.BrokenResourceError, trio.ClosedResourceError),
        ):
            await self.transport_stream.send_all(alert)
            if alert and RESET_DISCARDS_DATA:
                async for _data in self.transport_stream:
                    pass  # The peer closes the connection when it has read the alert.

    def _translate_error(self, broken: trio.BrokenResourceError) -> BarnacleError:
        """Return an error that explains why the TLS handshake failed."""
        cause = broken.__cause__
        peer = self._peer_label
        if isinstance(cause, ssl.SSLCertVerificationError):
            problem = with_remedy(cause.verify_message, peer)
            return TlsRefused(f"{peer}: its certificate is refused: {problem}")
        if not isinstance(cause, ssl.SSLError) or isinstance(cause, _EOF_ERRORS):
            hint = "" if self._dialled is None else "; it may be a node without TLS"
            return PeerUnreachable(f"{peer} disconnected during the TLS handshake{hint}")

        alert = _received_alert(broken)
        if alert is not None:
            return TlsRefused(f"{peer} refused this node's TLS: {with_remedy(alert, 'this node')}")

        reason = cause.reason or "UNKNOWN"
        detail = reason.replace("_", " ").lower()
        if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
            return TlsRefused(f"{peer} presented no certificate")
        if reason in _INCOMPATIBLE_REASONS:
            return TlsRefused(f"{peer} and this node share no TLS version or cipher: {detail}")
        if reason in _NOT_TLS_REASONS:
            return RemoteProtocolError(f"{peer} does not speak TLS; it may be a node without TLS")
        return RemoteProtocolError(f"{peer} sent invalid TLS data: {detail}")


def with_remedy(problem: str, owner: str) -> str:
    """Append the usual remedy, if there is one, to a problem with the certificate of ``owner``."""
    for pattern, remedy in _REMEDIES.items():
        if re.search(pattern, problem):
            return f"{problem}. {remedy.format(owner=owner)}"
    return problem


def handshake_header(stream: trio.abc.Stream) -> int:
    """Return the size in bytes of the length prefix of handshake messages on this stream.

    OTP 25 and 28 use 4 bytes over TLS, although their documentation says 2.
    """
    return 4 if isinstance(stream, TlsStream) else 2


class _RecordingContext:
    """Stands in for an `ssl.SSLContext`, and keeps the objects that `trio.SSLStream` works with."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self._context = context

    def wrap_bio(
        self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, **kwargs: Any
    ) -> ssl.SSLObject:
        self.incoming = incoming
        self.outgoing = outgoing
        self.tls = self._context.wrap_bio(incoming, outgoing, **kwargs)
        return self.tls


def _received_alert(broken: trio.BrokenResourceError) -> str | None:
    """Return the description of the TLS alert that the peer sent, or None if it sent none."""
    # Parse the message, because Python does not know the reason codes of every OpenSSL version.
    match = _ALERT_PATTERN.search(str(broken.__cause__).lower())
    return None if match is None else match[1]


def _sni_hostname(host: str) -> str | None:
    """Return the host name to send in SNI, or None for an IP address or an invalid name."""
    if is_literal(host) or host.startswith("."):
        return None

    try:
        host.encode("idna")
    except UnicodeError:
        return None
    return host


def certificate_name_problem(
    certificate: Mapping[str, Any], name: NodeName, check: NameCheck
) -> str | None:
    """Return why a verified certificate is not valid for a node name, or None if it is valid."""
    if check == "any":
        return None
    if check != "host":
        result = check(name, certificate)
        try:
            return None if as_bool(result) else "its certificate does not pass check_name"
        except ConfigurationError as error:
            return f"check_name cannot accept its certificate: {error}"
    if matches_host(certificate, name.host):
        return None

    host = shorten(name.host)
    names = [value for _, value in subject_alt_names(certificate)]
    if not names:
        return f"its certificate lists no host names, so it is not valid for {host}"

    listed = ", ".join(shorten(value, 60) for value in names[:MAX_NAMES_IN_ERROR])
    if len(names) > MAX_NAMES_IN_ERROR:
        listed += f" and {len(names) - MAX_NAMES_IN_ERROR} more"
    return f"its certificate is for {listed}, not for {host}"


def subject_alt_names(certificate: Mapping[str, Any]) -> list[tuple[str, str]]:
    entries: tuple[tuple[str, str], ...] = certificate.get("subjectAltName", ())
    return [(kind, value) for kind, value in entries if kind in ("DNS", "IP Address")]


def matches_host(certificate: Mapping[str, Any], host: str) -> bool:
    names = subject_alt_names(certificate)
    address = _parse_ip_address(host)
    if address is not None:
        # DNS entries count too, because that is where Erlang looks for an address.
        return any(_parse_ip_address(value) == address for _, value in names)

    return any(
        kind == "DNS" and _matches_dns_name(value.lower(), host.lower()) for kind, value in names
    )


def _matches_dns_name(pattern: str, host: str) -> bool:
    """Return whether ``host`` matches. A leading ``*.`` in the pattern matches one label."""
    pattern = pattern.removesuffix(".")
    host = host.removesuffix(".")
    if not pattern.startswith("*."):
        return pattern == host and "*" not in pattern

    label, _, parent = host.partition(".")
    return bool(label and parent) and pattern[2:] == parent and "*" not in parent


def _parse_ip_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(text.strip().partition("%")[0])
    except ValueError:
        return None
