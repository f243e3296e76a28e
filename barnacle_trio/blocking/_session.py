"""Opens the node and the barnacle of a client. This code runs in the client's thread."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

import barnacle_trio
from barnacle_trio._barnacle.api import open_barnacle
from barnacle_trio._names import NodeName
from barnacle_trio._node.erl_flags import erl_flags
from barnacle_trio._node.open import open_node
from barnacle_trio._node.options import NAME_VARIABLE, NodeOptions
from barnacle_trio._node.setup import options_from_environment
from barnacle_trio._strategy import SERVE_MODE, AnyStrategy, ServeMode, Strategy, strategy_label
from barnacle_trio._util.anonymous_names import ANONYMOUS_PREFIX, release_basename, reserve_basename
from barnacle_trio._util.background import open_background
from barnacle_trio._util.environment import read_variable
from barnacle_trio.distribution._connections.cookie import read_cookie_variable
from ._quiet_start import QuietStart
from ._reachability import Reachability

if TYPE_CHECKING:
    from barnacle_trio import Node, TlsOptions
    from barnacle_trio.epmd import PortMapper


@dataclass(frozen=True, kw_only=True)
class ClientSettings:
    """The arguments of `Client`."""

    strategy: AnyStrategy | None
    cookie: str | bytes | None = field(repr=False)
    host: str | None
    tls: TlsOptions | None
    epmd: PortMapper | None
    connect_timeout: float
    max_message: int
    name_prefix: str = ANONYMOUS_PREFIX


class Session(NamedTuple):
    """What the operations of a client work with."""

    node: Node
    reachability: Reachability


@asynccontextmanager
async def open_session(settings: ClientSettings) -> AsyncIterator[Session]:
    """Run a hidden node and its barnacle. Entering the block does not wait for discovery."""
    strategy = barnacle_trio.configured() if settings.strategy is None else settings.strategy
    label = strategy_label(strategy)

    inherited, workers_name = _read_environment()
    options = _client_options(inherited, settings)
    if workers_name is not None:
        strategy = _replace_basename(strategy, options.name.basename, workers_name.basename)

    # The client does not listen, so gossip() and postgres() must not announce it.
    SERVE_MODE.set(ServeMode.QUERY)
    quiet_start = QuietStart()

    async with (
        open_node(
            options,
            cookie=settings.cookie,
            tls=settings.tls,
            epmd=settings.epmd,
            max_message=settings.max_message,
        ) as node,
        open_barnacle(strategy, node, name="client") as barnacle,
        open_background("the client") as nursery,
    ):
        reachability = Reachability(node.name, barnacle, label, settings.connect_timeout)
        nursery.start_soon(reachability.run)
        nursery.start_soon(quiet_start.run, barnacle, settings.connect_timeout)
        yield Session(node, reachability)


def _read_environment() -> tuple[NodeOptions, NodeName | None]:
    """Return the options that the environment gives to nodes, and the name, if it sets one."""
    has_name_flag = any(flag in ("name", "sname") for flag, _arguments in erl_flags(os.environ))
    if has_name_flag or read_variable(NAME_VARIABLE) is not None:
        options = options_from_environment()
        release_basename(options.name.basename)  # `-name undefined` reserves a name.
        return options, options.name

    # The flags must contain a name to be valid.
    flags = {"ERL_AFLAGS": f"-name client@127.0.0.1 {os.environ.get('ERL_AFLAGS', '')}"}
    options = NodeOptions.from_erl_flags({**os.environ, **flags})
    if options.ipv6:
        options = replace(options, name=NodeName("client@::1"))
    return options, None


def _client_options(inherited: NodeOptions, settings: ClientSettings) -> NodeOptions:
    """Return the options of a hidden node that has a dynamic name and only dials."""
    host = settings.host or inherited.name.host
    return replace(
        inherited,
        name=NodeName(f"{reserve_basename(settings.name_prefix)}@{host}"),
        # `open_node` would prefer this cookie to BARNACLE_COOKIE, which the workers do not.
        cookie=inherited.cookie if read_cookie_variable() is None else None,
        hidden=True,
        listens=False,
        listen_host=None,
        auto_connect="always",
    )


def _replace_basename(strategy: AnyStrategy, old: str, new: str) -> Strategy:
    """Correct the names from strategies that expect peers to have the local base name."""
    return barnacle_trio.rename(
        strategy, lambda name: f"{new}@{name.host}" if name.basename == old else name
    )
