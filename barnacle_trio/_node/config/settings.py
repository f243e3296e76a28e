"""Completes the arguments of `open_node` from the flags, the variables and the cookie file."""

from collections.abc import Mapping, Sequence

import trio

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.validation import check_seconds
from barnacle_trio._beam.connections.cookie import (
    Cookies,
    check_cookie_variable,
    describe_cookie_variable,
    read_cookie_file,
    read_cookie_variable,
)
from barnacle_trio._beam.connections.peers import DEFAULT_CONNECT_TIMEOUT
from barnacle_trio._beam.protocol.probes import Timeouts
from barnacle_trio.epmd import Epmd, FixedPort, PortMapper
from .options import NodeOptions
from .precedence import choose_cookie

# The default of `net_ticktime`, in seconds.
DEFAULT_TICKTIME = 60.0


def choose_timeouts(
    options: NodeOptions, net_ticktime: float | None, failure_timeout: float
) -> Timeouts:
    if net_ticktime is None:
        net_ticktime = options.net_ticktime or DEFAULT_TICKTIME
    check_seconds("net_ticktime", net_ticktime, finite=True)
    check_seconds("failure_timeout", failure_timeout)
    return Timeouts(failure_timeout=failure_timeout, net_ticktime=net_ticktime)


def choose_connect_timeout(options: NodeOptions, connect_timeout: float | None) -> float:
    if connect_timeout is None:
        connect_timeout = options.net_setuptime or DEFAULT_CONNECT_TIMEOUT
    check_seconds("connect_timeout", connect_timeout, finite=True)
    return connect_timeout


def choose_listen_endpoint(
    options: NodeOptions, listen: tuple[str, int] | None
) -> tuple[str, int] | None:
    """Return the host and port to listen on, or None to derive them from the node's name."""
    if listen is not None and not options.listens:
        raise ConfigurationError(
            f"{options.name} does not listen for connections (its name is dynamic, or "
            "-dist_listen is false): remove listen="
        )
    if listen is None and options.listen_host is not None:
        return (options.listen_host, 0)
    return listen


def _peer_cookies(
    options: NodeOptions, cookies: Mapping[str, str | bytes] | None
) -> dict[str, str | bytes]:
    """Merge the per-peer cookies of ``options`` with ``cookies``, which takes precedence."""
    merged_cookies: dict[str, str | bytes] = dict(options.cookies.items())
    if cookies is not None:
        if not isinstance(cookies, Mapping):
            # Do not include the value in the message, since it may be a cookie.
            raise ConfigurationError("cookies must be a dict from peer names or globs to cookies")
        merged_cookies.update(cookies)
    return merged_cookies


async def load_cookies(
    argument: str | bytes | None, options: NodeOptions, cookies: Mapping[str, str | bytes] | None
) -> Cookies:
    """Return the node's default cookie together with the per-peer cookies."""
    per_peer = _peer_cookies(options, cookies)
    await trio.lowlevel.checkpoint()
    cookie = choose_cookie(argument, options)
    if cookie is None:
        return Cookies(await trio.to_thread.run_sync(read_cookie_file), per_peer)

    # Compare the values, because a command passes the cookie that it has found as the argument.
    if isinstance(cookie, str) and cookie == read_cookie_variable():
        check_cookie_variable(cookie)
        source = await describe_cookie_variable(cookie, options.cookie)
        return Cookies(cookie, per_peer, source=source)
    return Cookies(cookie, per_peer)


def choose_port_mapper(epmd: PortMapper | None, options: NodeOptions) -> PortMapper:
    if epmd is not None:
        if not hasattr(epmd, "lookup"):
            raise ConfigurationError(
                "epmd must be a port mapper such as Epmd(port=4370) or FixedPort(9100), got "
                f"{safe_repr(epmd)}"
            )
        return epmd
    if options.epmd_port is not None:
        return FixedPort(options.epmd_port)
    return Epmd(embed=options.start_epmd)


def candidate_ports(
    listen: tuple[str, int] | None, mapper: PortMapper, options: NodeOptions
) -> Sequence[int]:
    """Return the ports to try listening on. Port 0 means any free port."""
    if mapper.fixed is not None:
        if listen is not None and listen[1] not in (0, mapper.fixed):
            raise ConfigurationError(
                f"listen={listen!r}, but the port mapper expects every node on port {mapper.fixed}"
            )
        return (mapper.fixed,)
    if listen is not None and listen[1] != 0:
        return (listen[1],)
    if options.listen_ports is not None:
        first, last = options.listen_ports
        return range(first, last + 1)
    return (0,)
