"""Decides where each setting of a node, a client or a command comes from.

There is one rule: the argument, then the ``BARNACLE_*`` variable, then the flags of ``erl``.
`NodeOptions` that the program passes are arguments, and stand in for all the flags.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import trio

from barnacle_trio._base.environment import read_variable
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.net.sockets import is_literal, normalize_loopback
from barnacle_trio._base.validation import is_local
from barnacle_trio._beam.connections.cookie import read_cookie_variable
from barnacle_trio._node.options import DYNAMIC_NAME, DynamicName
from .erl_flags import erl_flags
from .name_variable import NAME_VARIABLE, name_from_environment
from .options import NodeOptions
from .tls_variables import CA_VARIABLE, CERT_VARIABLE, read_tls_variables

if TYPE_CHECKING:
    from barnacle_trio._beam.connections.tls_options import TlsOptions

# For reading the flags before a client or a command has chosen its name.
_PLACEHOLDER_NAME = NodeName("client@127.0.0.1")


@dataclass(frozen=True, kw_only=True)
class _FlagOptions(NodeOptions):
    """Options that come from the flags, so that the variables take precedence over them."""

    has_ssl_dist_opt: bool = False


def environment_has_name() -> bool:
    """Return whether ``BARNACLE_NAME`` or the flags give the node a name."""
    if read_variable(NAME_VARIABLE) is not None:
        return True
    return any(flag in ("name", "sname") for flag, _arguments in erl_flags(os.environ))


def choose_options(name: str | NodeOptions | DynamicName | None) -> NodeOptions:
    """Return the options of a node, given the first argument of `open_node`."""
    if isinstance(name, NodeOptions):
        return name
    if name is None:
        return _read_flags(name_from_environment())
    if name is DYNAMIC_NAME:
        inherited = dialling_options()  # This can fail, so reserve the name afterwards.
        return replace(inherited, name=NodeOptions.dynamic().name)
    return _without_identity(_read_flags(NodeName(name)))


def dialling_options(name: NodeName = _PLACEHOLDER_NAME) -> NodeOptions:
    """Return the options from the flags for a hidden node that does not listen."""
    return as_dialling_node(_read_flags(name), name)


def as_dialling_node(options: NodeOptions, name: NodeName) -> NodeOptions:
    """Turn the options of a node into those of a hidden node beside it that does not listen."""
    return replace(_without_identity(options), name=name, hidden=True, listens=False)


def _read_flags(name: NodeName | None) -> NodeOptions:
    flags = erl_flags(os.environ)
    has_ssl_dist_opt = any(flag == "ssl_dist_opt" for flag, _arguments in flags)
    return replace(_FlagOptions._from_flags(flags, name), has_ssl_dist_opt=has_ssl_dist_opt)


def _without_identity(options: NodeOptions) -> NodeOptions:
    """Reset the options that describe a single node.

    A program with a name of its own may have inherited the flags from a BEAM node. It must not take
    that node's port, for example.
    """
    host = normalize_loopback(options.name.host)
    name_gives_address = is_literal(host) or is_local(host)
    return replace(
        options,
        hidden=False,
        listens=True,
        listen_host=None if name_gives_address else options.listen_host,
        listen_ports=None,
        auto_connect="always",
    )


def choose_cookie(argument: str | bytes | None, options: NodeOptions) -> str | bytes | None:
    """Return the default cookie, or None if it must come from ``~/.erlang.cookie``."""
    if argument is not None:
        return argument
    if options.cookie is not None and not isinstance(options, _FlagOptions):
        return options.cookie
    return read_cookie_variable() or options.cookie


async def choose_tls(argument: TlsOptions | None, options: NodeOptions) -> TlsOptions | None:
    """Return the TLS options, or None if nothing asks for TLS.

    Raises:
      ConfigurationError: something asks for TLS, but the settings are incomplete or invalid.
    """
    await trio.lowlevel.checkpoint()
    if argument is not None:
        return argument

    optfile = options.ssl_dist_optfile if options.tls else None
    file_is_argument = optfile is not None and not isinstance(options, _FlagOptions)
    if not file_is_argument and (from_variables := read_tls_variables()):
        return from_variables

    if optfile is not None:
        # Imported here because most nodes do not use TLS.
        from barnacle_trio._beam.connections.tls_optfile import read_optfile

        return await trio.to_thread.run_sync(read_optfile, optfile)

    _check_tls_is_not_requested(options)
    return None


def _check_tls_is_not_requested(options: NodeOptions) -> None:
    remedy = (
        f"set {CERT_VARIABLE} and {CA_VARIABLE}, pass tls=TlsOptions(...), or use -proto_dist "
        "inet_tls together with -ssl_dist_optfile"
    )
    if isinstance(options, _FlagOptions) and options.has_ssl_dist_opt:
        raise ConfigurationError(f"-ssl_dist_opt is not supported: {remedy}")
    if options.tls:
        raise ConfigurationError(f"-proto_dist {options.proto_dist} needs certificates: {remedy}")
    if options.ssl_dist_optfile is not None:
        raise ConfigurationError(
            "-ssl_dist_optfile does not turn TLS on: add -proto_dist inet_tls, or remove the flag"
        )
