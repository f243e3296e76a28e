"""Opens a tunnel through an HTTP or SOCKS 5 proxy.

See RFC 9110, section 9.3.6 (CONNECT), RFC 1928 (SOCKS 5) and RFC 1929 (its authentication).
"""

from typing import Final

import trio

from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.validation import parse_address
from .proxy import Login, Proxy, encode_basic_auth

MAX_CONNECT_RESPONSE_BYTES = 64 * 1024

_SOCKS_VERSION = 5
_SOCKS_AUTH_VERSION = 1
_SOCKS_SUCCESS = 0
_SOCKS_RESERVED = 0
_SOCKS_MAX_FIELD_BYTES = 255
_SOCKS_PORT_BYTES = 2

_METHOD_NO_AUTH = 0
_METHOD_PASSWORD = 2

_COMMAND_CONNECT = 1

_ADDRESS_IPV4 = 1
_ADDRESS_DOMAIN = 3
_ADDRESS_IPV6 = 4
_ADDRESS_SIZES: Final = {_ADDRESS_IPV4: 4, _ADDRESS_IPV6: 16}

_SOCKS_ERRORS: Final = {
    1: "general failure",
    2: "not allowed",
    3: "network unreachable",
    4: "host unreachable",
    5: "connection refused",
    6: "time to live expired",
}


class TunnelError(Exception):
    """The proxy did not open a tunnel. The message never contains a password."""


async def open_tunnel(stream: trio.abc.Stream, proxy: Proxy, host: str, port: int) -> None:
    """Make the proxy at the other end of ``stream`` connect it to ``host`` and ``port``."""
    if proxy.scheme.startswith("socks"):
        await _socks_authenticate(stream, proxy.login)
        await _socks_connect(stream, host, port)
    else:
        await _http_connect(stream, proxy.login, host, port)


async def _http_connect(stream: trio.abc.Stream, login: Login | None, host: str, port: int) -> None:
    target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    lines = [f"CONNECT {target} HTTP/1.1", f"Host: {target}", "User-Agent: barnacle-trio"]
    if login is not None:
        lines.append(f"Proxy-Authorization: Basic {encode_basic_auth(*login)}")
    await stream.send_all("\r\n".join([*lines, "", ""]).encode())

    head = b""
    while b"\r\n\r\n" not in head:
        head += await _receive_some(stream, 4096)
        if len(head) > MAX_CONNECT_RESPONSE_BYTES:
            raise TunnelError("the proxy's response is too long")

    status_line = head.partition(b"\r\n")[0].decode("latin-1")
    version, _, status = status_line.partition(" ")
    if not version.startswith("HTTP/1."):
        raise TunnelError("the proxy does not speak HTTP")
    if not status.startswith("2"):
        raise TunnelError(f"the proxy returned {shorten(status)}")


async def _socks_authenticate(stream: trio.abc.Stream, login: Login | None) -> None:
    methods = [_METHOD_NO_AUTH] if login is None else [_METHOD_NO_AUTH, _METHOD_PASSWORD]
    await stream.send_all(bytes([_SOCKS_VERSION, len(methods), *methods]))

    version, method = await _receive_exactly(stream, 2)
    if version != _SOCKS_VERSION:
        raise TunnelError("the proxy does not speak SOCKS 5")

    if method == _METHOD_PASSWORD and login is not None:
        credentials = b"".join(_length_prefixed(field.encode()) for field in login)
        await stream.send_all(bytes([_SOCKS_AUTH_VERSION]) + credentials)

        _, status = await _receive_exactly(stream, 2)
        if status != _SOCKS_SUCCESS:
            raise TunnelError("the proxy rejected the user name and password")
    elif method != _METHOD_NO_AUTH:
        raise TunnelError("the proxy requires a user name and password")


async def _socks_connect(stream: trio.abc.Stream, host: str, port: int) -> None:
    address = parse_address(host)
    if address is None:
        # Let the proxy resolve the name.
        destination = bytes([_ADDRESS_DOMAIN]) + _length_prefixed(host.encode())
    else:
        address_type = _ADDRESS_IPV4 if address.version == 4 else _ADDRESS_IPV6
        destination = bytes([address_type]) + address.packed

    header = bytes([_SOCKS_VERSION, _COMMAND_CONNECT, _SOCKS_RESERVED])
    await stream.send_all(header + destination + port.to_bytes(_SOCKS_PORT_BYTES, "big"))

    _, reply, _, bound_type = await _receive_exactly(stream, 4)
    if reply != _SOCKS_SUCCESS:
        reason = _SOCKS_ERRORS.get(reply, f"error {reply}")
        raise TunnelError(f"the proxy cannot connect to the server: {reason}")

    # Skip the proxy's bound address and port, which precede the tunnelled data.
    size = _ADDRESS_SIZES.get(bound_type)
    if size is None:
        [size] = await _receive_exactly(stream, 1)
    await _receive_exactly(stream, size + _SOCKS_PORT_BYTES)


def _length_prefixed(field: bytes) -> bytes:
    if len(field) > _SOCKS_MAX_FIELD_BYTES:
        raise TunnelError(f"SOCKS 5 limits names and passwords to {_SOCKS_MAX_FIELD_BYTES} bytes")
    return bytes([len(field)]) + field


async def _receive_exactly(stream: trio.abc.Stream, size: int) -> bytes:
    data = await _receive_some(stream, size)
    while len(data) < size:
        data += await _receive_some(stream, size - len(data))
    return data


async def _receive_some(stream: trio.abc.Stream, max_bytes: int) -> bytes:
    data = await stream.receive_some(max_bytes)
    if not data:
        raise TunnelError("the proxy closed the connection")
    return bytes(data)
