"""Transports, which connect, disconnect and list nodes: the protocols, and `custom_transport`."""

from collections.abc import Callable, Coroutine, Hashable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from inspect import isawaitable, iscoroutine
from typing import Any, Final, Literal, Protocol, TypeGuard

import trio

from barnacle_trio._base.callables import function_name, is_async, redacted_repr
from barnacle_trio._base.dataclasses import pickle_by_name
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.names import NodeName

type PeerDownReason = Literal["lost", "silent", "left", "closed_by_us", "replaced"]

# A mock creates a new attribute whenever one is read, so its chain of base transports has no end.
MAX_BASE_TRANSPORTS: Final = 100


@pickle_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class PeerUp:
    """A transport has connected ``node``. ``creation`` differs between incarnations of the node."""

    __match_args__ = ("node",)
    node: NodeName
    creation: int = 0
    hidden: bool = False


@pickle_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class PeerDown:
    """A transport has lost or closed its connection to ``node``.

    If the reason is ``replaced``, a `PeerUp` for the new incarnation follows.
    """

    __match_args__ = ("node", "reason")
    node: NodeName
    reason: PeerDownReason
    creation: int = 0
    hidden: bool = False


PeerChange = PeerUp | PeerDown
"""An event that a transport reports to its subscribers."""

_SUBSCRIBER_ADVICE = (
    "pass `send_nowait` of a channel with a buffer, `put_nowait` of an asyncio queue, or a "
    "function that starts a task"
)


def check_subscriber(callback: object) -> None:
    """Raise `ConfigurationError` for an async subscriber, which would never run."""
    if is_async(callback):
        raise ConfigurationError(
            "subscribe() needs a synchronous function, got the async function "
            f"{function_name(callback)}: {_SUBSCRIBER_ADVICE}"
        )


def call_subscriber(callback: Callable[[PeerChange], object], change: PeerChange) -> None:
    """Call a subscriber. Raise `ConfigurationError` if it returns a coroutine, as a lambda may.

    Other awaitables, such as an asyncio task, run without being awaited.
    """
    result = callback(change)
    if iscoroutine(result):
        result.close()
        raise ConfigurationError(
            f"the subscriber {function_name(callback)} returned a coroutine, which subscribe() "
            f"never awaits: {_SUBSCRIBER_ADVICE}"
        )


class Transport(Protocol):
    """Connects nodes. `barnacle_trio.Node` is one transport; `custom_transport` creates others."""

    @property
    def name(self) -> NodeName:
        """The local node's name."""

    async def connect(self, name: NodeName, /) -> None:
        """Connect to a node, and return once it is connected. Does nothing if it already is.

        Raises:
          HandshakeRefused: a retry will not help; the node is quarantined.
          Exception: any other exception counts as a failed dial, which is retried later.
        """

    async def disconnect(self, name: NodeName, /) -> None:
        """Disconnect a node. Does nothing if it is not connected.

        Raises:
          Exception: the node may still be connected.
        """

    async def list_nodes(self) -> Iterable[str]:
        """Return the connected peers, both visible and hidden, without the local node.

        Raises:
          Exception: the current discovery round counts as failed.
        """


class ExtendedTransport(Transport, Protocol):
    """The optional methods of a transport. A transport may implement any subset of them."""

    @property
    def is_member(self) -> bool:
        """Whether the node is a member of ``global``, which cannot disconnect a single peer."""

    def subscribe(self, callback: Callable[[PeerChange], None], /) -> Callable[[], None]:
        """Call ``callback`` synchronously whenever a peer connects or disconnects.

        Return a function that unsubscribes.
        """

    async def list_visible(self) -> Iterable[str]:
        """Return the connected peers that are not hidden, for ``prune="all"``."""

    async def locate(self, name: NodeName, /) -> Hashable:
        """Return a value that changes when the peer restarts, such as its port, or else None.

        It is compared with ``HandshakeRefused.location``. A change ends the quarantine.
        """

    async def drain(self, grace: float, /) -> None:
        """Leave the cluster gracefully, and close the transport.

        The transport refuses new connections and dials, waits up to ``grace`` seconds for calls
        in progress, and notifies its peers that it is leaving. Several barnacles may call this.

        Raises:
          trio.ClosedResourceError: the transport is already closed.
        """

    async def serve_process(
        self, name: str, handler: Any, *, max_concurrent: int, task_status: trio.TaskStatus[Any]
    ) -> None:
        """Run a process with a registered name. ``handler`` answers its calls."""

    async def rpc(self, node_name: str, module: str, function: str, /, *args: Any) -> Any:
        """Call a function on a peer, and return its value; see `barnacle_trio.Node.rpc`."""


def supports(transport: object, method: str) -> TypeGuard[ExtendedTransport]:
    """Return whether a transport implements one of the optional methods."""
    return hasattr(transport, method)


def unwrap_transport(transport: object) -> object:
    """Return the transport behind any `custom_transport` wrappers, or else the argument itself."""
    seen = {id(transport)}
    while (base := getattr(transport, "base_transport", None)) is not None and id(base) not in seen:
        transport = base
        seen.add(id(base))
        if len(seen) > MAX_BASE_TRANSPORTS:
            raise ConfigurationError(
                "the transport's chain of base_transport attributes does not end. If the transport "
                "is a mock, give it a spec=, or use barnacle_trio.testing.FakeTransport"
            )
    return transport


def for_trio(transport: Transport) -> Transport:
    """Replace a node's asyncio proxy with the node, also if it is the base of a custom transport.

    A barnacle runs on Trio, so it cannot await the proxy's methods. `custom_transport` itself must
    keep the proxy, because asyncio code may call the methods of its result directly.
    """
    # The method is looked up on the class, because a mock has every attribute.
    convert = getattr(type(transport), "_for_trio_", None)
    return transport if convert is None else convert(transport)


type PeerAction = Callable[[NodeName], Coroutine[Any, Any, None]]
type ListNodes = Callable[[], Coroutine[Any, Any, Iterable[str]]]


class CustomTransport:
    """A transport that is assembled from functions. Created by `custom_transport`."""

    name: NodeName
    connect: PeerAction
    disconnect: PeerAction
    list_nodes: ListNodes

    def __init__(
        self, base: Transport | None, parts: Mapping[str, Any], from_base: Mapping[str, Any]
    ) -> None:
        self.base_transport = base
        self._from_base = from_base
        for part, value in parts.items():
            setattr(self, part, value)

    def _for_trio_(self) -> Transport:
        """Return this transport, or a view whose inherited methods run on Trio. See `for_trio`."""
        if self.base_transport is None:
            return self
        base = for_trio(self.base_transport)
        return self if base is self.base_transport else _TrioView(self, base, self._from_base)

    def __repr__(self) -> str:
        return f"<CustomTransport {self.name} over {redacted_repr(self.base_transport)}>"


class _TrioView:
    """A custom transport whose inherited parts come from ``base``, the Trio form of its base.

    This is not a copy, because a program may replace a method of its transport at any time.
    """

    def __init__(self, transport: Transport, base: Transport, from_base: Mapping[str, Any]) -> None:
        self.base_transport = base
        self._transport = transport
        self._from_base = from_base

    def __getattr__(self, part: str) -> Any:
        value = getattr(self._transport, part)
        is_inherited = part in self._from_base and value is self._from_base[part]
        return getattr(self.base_transport, part) if is_inherited else value

    def __repr__(self) -> str:
        return repr(self._transport)


def custom_transport(
    base: Transport | None = None,
    *,
    connect: PeerAction | None = None,
    disconnect: PeerAction | None = None,
    list_nodes: ListNodes | None = None,
    name: str | None = None,
) -> Transport:
    """Create a transport from your own functions. Omitted arguments are taken from ``base``.

    A barnacle cancels any call of these functions that takes longer than its ``dial_timeout``. It
    never dials the transport's own name. Connections that your functions open without ``base``
    belong to you: neither the end of the barnacle nor `Barnacle.drain` closes them.

    Args:
      base: a transport, e.g. a `Node`. Its optional methods are kept, except that passing
        ``list_nodes`` drops ``subscribe`` and ``list_visible``, and passing ``connect`` drops
        ``locate``.
      connect: ``async (name) -> None``. It must return once the connection is up and
        ``list_nodes`` includes the name, so another task has to hold the connection. If it is
        cancelled, it must close what it has opened. See `Transport.connect` for what it may raise.
      disconnect: ``async (name) -> None``. It is called to prune a peer, and not after a loss. It
        must end the connection, so that ``list_nodes`` no longer includes the name. If it raises or
        has no effect, the next round calls it again.
      list_nodes: ``async () -> names``. It must return the node names of the connected peers;
        other strings are ignored, with a warning. It is called again at most a second after it has
        returned, so a loss is noticed up to about a second late.
      name: the local node's name, in the form ``basename@host``.

    Raises:
      ConfigurationError: an argument is invalid, or is missing although there is no ``base``.
    """
    functions = {"connect": connect, "disconnect": disconnect, "list_nodes": list_nodes}
    given: dict[str, Any] = {"name": name, **functions}
    for part, function in functions.items():
        if function is not None and not callable(function):
            raise ConfigurationError(
                f"{part} must be an async function, got {redacted_repr(function)}"
            )
        if function is not None and not is_async(function):
            given[part] = partial(_call_and_await, part, function)

    if base is None:
        missing = [part for part, value in given.items() if value is None]
        if missing:
            raise ConfigurationError(
                f"a custom transport without a base also needs {', '.join(missing)}"
            )
    else:
        missing = [part for part in given if not hasattr(base, part)]
        if missing:
            raise ConfigurationError(
                f"the base of a custom transport lacks {', '.join(missing)}; pass a transport, "
                "such as the node from `async with open_node(...) as node`"
            )

    parts = {part: getattr(base, part) if value is None else value for part, value in given.items()}
    try:
        parts["name"] = NodeName(parts["name"])
    except (TypeError, ValueError) as error:
        raise ConfigurationError(f"invalid name for a custom transport: {error}") from error

    # Inherit only the optional methods that stay consistent with the replaced ones.
    inherited = ["drain", "serve_process"]
    if list_nodes is None:
        inherited += ["subscribe", "list_visible"]
    if connect is None:
        inherited.append("locate")
    parts |= {part: getattr(base, part) for part in inherited if hasattr(base, part)}

    from_base = {part: value for part, value in parts.items() if given.get(part) is None}
    return CustomTransport(base, parts, from_base)


async def _call_and_await(part: str, function: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Call a plain function of a custom transport. Only its result shows whether it is valid."""
    result = function(*args, **kwargs)
    if not isawaitable(result):
        raise ConfigurationError(
            f"custom_transport({part}=...) needs an async function, but {function_name(function)} "
            f"returned {type(result).__name__}: define it with `async def`"
        )
    return await result
