"""Handles the calls by which other nodes control a barnacle."""

from typing import Protocol

import trio

from barnacle_trio._base.errors import BarnacleError, message_for_peers
from barnacle_trio._base.events import RefreshResult
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.values import AsyncValue
from barnacle_trio._status.model import Status
from barnacle_trio.etf import Atom

REPLY_TIMEOUT = 4.0  # seconds; ``GenServer.call`` waits 5 by default
# Calls are handled concurrently, so that a status call does not wait for a refresh.
MAX_CONCURRENT_CALLS = 100


class Controllable(Protocol):
    """The part of `Barnacle` that other nodes can use."""

    @property
    def nodes(self) -> AsyncValue[frozenset[NodeName]]: ...
    async def refresh(self) -> RefreshResult: ...
    async def pause(self) -> None: ...
    async def resume(self) -> None: ...
    def status(self) -> Status: ...


async def handle_control_call(barnacle: Controllable, request: object) -> object:
    """Handle a ``refresh``, ``pause``, ``resume``, ``nodes`` or ``status`` request.

    The reply is ``ok``, ``{ok, Value}`` or ``{error, Reason}``, where the reason is an atom or a
    string. If the work takes longer than `REPLY_TIMEOUT`, the reason is ``pending``.
    """
    try:
        with trio.move_on_after(REPLY_TIMEOUT):  # noqa: ASYNC912 - the slow branches checkpoint
            match request:
                case Atom("refresh"):
                    return Atom("ok"), _encode_result(await barnacle.refresh())
                case Atom("pause"):
                    await barnacle.pause()
                    return Atom("ok")
                case Atom("resume"):
                    await barnacle.resume()
                    return Atom("ok")
                case Atom("nodes"):
                    return Atom("ok"), _to_atoms(barnacle.nodes.value)
                case Atom("status"):
                    return Atom("ok"), _encode_status(barnacle.status())
            return Atom("error"), Atom("unknown_request")
    except trio.ClosedResourceError:
        return Atom("error"), Atom("closed")
    except BarnacleError as error:
        return Atom("error"), message_for_peers(error)
    return Atom("error"), Atom("pending")


def _to_atoms(names: frozenset[str]) -> list[Atom]:
    return [Atom(name) for name in sorted(names)]


def _encode_result(result: RefreshResult) -> dict[object, object]:
    return {
        Atom("nodes"): _to_atoms(frozenset(result.nodes)),
        Atom("connected"): _to_atoms(frozenset(result.connected)),
        Atom("disconnected"): _to_atoms(frozenset(result.disconnected)),
        Atom("failed"): {name: message_for_peers(error) for name, error in result.failed.items()},
        Atom("discovery_error"): _encode_error(result.discovery_error),
    }


def _encode_status(status: Status) -> dict[object, object]:
    return {
        Atom("state"): Atom(status.state),
        Atom("nodes"): _to_atoms(frozenset(status.nodes)),
        Atom("peers"): {Atom(name): Atom(peer.state) for name, peer in status.peers.items()},
        Atom("last_error"): _encode_error(status.last_error),
        Atom("refreshes"): status.refreshes,
        Atom("restarts"): status.restarts,
        Atom("missed"): status.missed,
    }


def _encode_error(error: Exception | None) -> str | None:
    return None if error is None else message_for_peers(error)
