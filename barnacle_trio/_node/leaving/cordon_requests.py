"""Both sides of a request to cordon or uncordon another node; see docs/internals/protocol.md."""

from collections.abc import Awaitable, Callable
from typing import Any

import trio

from barnacle_trio._base.errors import BarnacleError, ProcessDown
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.validation import check_seconds
from barnacle_trio._beam.protocol.probes import SERVICE_NAME
from barnacle_trio.etf import Atom
from .cordon import CLEANUP_TIMEOUT, Cordon, Cordonable

MAX_GRACE = 24 * 60 * 60  # seconds
# Further requests take effect too, but get their reply before the work has ended.
MAX_WAITING_REQUESTS = 100
# Seconds that a node has to reply, beyond the time that the cordon may take.
REPLY_TIMEOUT = 5.0

OK = Atom("ok")
ERROR = Atom("error")
CORDON = Atom("cordon")
UNCORDON = Atom("uncordon")

NOT_ALLOWED = Atom("not_allowed")
RESTARTED = Atom("restarted")
DRAINING = Atom("draining")
UNKNOWN_REQUEST = Atom("unknown_request")

_REFUSALS = {
    NOT_ALLOWED: (
        "does not let other nodes cordon or uncordon it: open it with "
        "open_node(allow_cordon=True), or call node.cordon() and node.uncordon() in its program"
    ),
    RESTARTED: "has restarted in the meantime, so nothing was changed: check its status",
    DRAINING: "is draining, so it is out of service for good",
}

type Call = Callable[[tuple[Atom, str], Any], Awaitable[Any]]


class CordonRefused(BarnacleError):
    """A node has refused a request to cordon or uncordon it, or has not answered."""


async def request_cordon(
    call: Call, name: str, *, grace: float = 10.0, creation: int | None = None
) -> bool:
    """Run `Node.cordon` on the node ``name``, and return its result.

    ``call`` is `Node.call`, whose errors propagate. With a ``creation``, only that incarnation of
    the node accepts the request.
    """
    check_seconds("grace", grace, allow_zero=True, finite=True)
    options = {Atom("grace"): round(min(grace, MAX_GRACE) * 1000), Atom("creation"): creation}
    return await _request(call, name, (CORDON, options), grace + CLEANUP_TIMEOUT) is True


async def request_uncordon(call: Call, name: str, *, creation: int | None = None) -> None:
    """Like `request_cordon`, for `Node.uncordon`."""
    await _request(call, name, (UNCORDON, {Atom("creation"): creation}), 0.0)


async def _request(call: Call, name: str, request: Any, duration: float) -> Any:
    timeout = duration + REPLY_TIMEOUT
    try:
        with trio.move_on_after(timeout) as scope:
            reply = await call((SERVICE_NAME, name), request)
    except ProcessDown as error:
        if error.reason == Atom("noproc"):
            raise CordonRefused(
                f"{name} does not run barnacle-trio: only Python nodes can be cordoned"
            ) from error
        raise CordonRefused(f"lost the connection to {name} before it responded") from error
    if scope.cancelled_caught:
        raise CordonRefused(
            f"{name} has not responded within {timeout:g} s, but may still carry out the request: "
            "check its status"
        )

    match reply:
        case (Atom("ok"), result):
            return result
        case (Atom("error"), Atom() as reason) if reason in _REFUSALS:
            raise CordonRefused(f"{name} {_REFUSALS[reason]}")
    raise CordonRefused(f"{name} sent an unknown reply: upgrade barnacle-trio here")


class CordonService:
    """Carries out the requests of other nodes, if the program allows them."""

    def __init__(self, node: Cordonable, cordon: Cordon, *, is_allowed: bool) -> None:
        self._node = node
        self._cordon = cordon
        self._is_allowed = is_allowed
        self._waiting_requests = 0

    def handle(self, peer: NodeName, request: Any, reply: Callable[[Any], None]) -> None:
        """Handle a request from ``peer``, and call ``reply`` now or later."""
        match request:
            case (_, dict(options)) if refusal := self._refusal(options.get(Atom("creation"))):
                reply((ERROR, refusal))
            case (Atom("cordon"), dict(options)) if type(options.get(Atom("grace"))) is int:
                milliseconds = max(0, min(options[Atom("grace")], MAX_GRACE * 1000))
                self._start_cordon(peer, milliseconds / 1000, reply)
            case (Atom("uncordon"), dict()):
                self._cordon.end(peer)
                reply((OK, True))
            case _:
                reply((ERROR, UNKNOWN_REQUEST))

    def _refusal(self, creation: Any) -> Atom | None:
        if not self._is_allowed:
            return NOT_ALLOWED
        if creation not in (None, self._node.processes.identifiers.creation):
            return RESTARTED
        phase = self._node.phase
        return DRAINING if phase.handing_over.is_set() or phase.is_closed else None

    def _start_cordon(self, peer: NodeName, grace: float, reply: Callable[[Any], None]) -> None:
        self._cordon.start(grace, peer)
        if self._waiting_requests < MAX_WAITING_REQUESTS:
            self._waiting_requests += 1
            self._node.nursery.start_soon(self._reply_when_done, grace, reply)
        else:
            reply((OK, False))

    async def _reply_when_done(self, grace: float, reply: Callable[[Any], None]) -> None:
        try:
            reply((OK, await self._cordon.wait(grace)))
        finally:
            self._waiting_requests -= 1
