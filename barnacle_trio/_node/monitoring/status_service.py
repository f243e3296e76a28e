"""Serves this node's status to other nodes, and surveys peers about missing nodes.

A *survey* asks connected Python nodes which of our missing peers they are connected to. It shows
whether a peer is down, or is unreachable only from this node.
"""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import trio

from barnacle_trio._base.errors import BarnacleError
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.peers import ConnectionManager
from barnacle_trio._beam.processes.exposed import Functions
from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._beam.protocol.control import GEN_CALL, reply_to
from barnacle_trio._beam.protocol.probes import SERVICE_NAME
from barnacle_trio._status.conditions import MISSING
from barnacle_trio._status.model import PeerVisibility
from barnacle_trio.etf import Atom, EncodeError, Pid
from .function_survey import FunctionSurvey
from .status import StatusCollector

logger = logging.getLogger("barnacle_trio.node")

ERROR = Atom("error")
OK = Atom("ok")

# Seconds for which an encoded status is reused for all callers.
STATUS_CACHE_TIME = 1.0
# Bytes reserved for the message that wraps the status.
REPLY_OVERHEAD_BYTES = 1024

# The minimum seconds between two surveys.
SURVEY_INTERVAL = 10.0
# Seconds that peers have to reply to a survey.
SURVEY_TIMEOUT = 2.0
# Seconds for which a status request waits for the survey.
SURVEY_WAIT = 0.5
MAX_SURVEYED_PEERS = 20
MAX_SURVEY_NAMES = 1000
# The limit on the total length of the node names in a survey. Every node accepts a message of this
# size, whatever its `max_message`.
MAX_SURVEY_BYTES = 16 * 1024


class StatusService:
    """The process that answers other nodes' requests for this node's status.

    The reply to ``{status, 1}`` is ``{ok, Json}``. The reply to ``{sees, Names}`` is
    ``{ok, Connected}``, which lists those of the named nodes that this node is connected to. The
    requests about functions and cordons are in docs/internals/protocol.md.
    """

    def __init__(
        self,
        manager: ConnectionManager,
        view: StatusCollector,
        processes: Processes,
        call: Callable[[tuple[Atom, str], Any], Awaitable[Any]],
        function_survey: FunctionSurvey,
        on_cordon_request: Callable[[NodeName, Any, Callable[[Any], None]], None],
    ) -> None:
        self._function_survey = function_survey
        self._on_cordon_request = on_cordon_request
        self._view = view
        self._peers = manager.peers
        self._kernel = manager.kernel
        self._processes = processes
        self._call = call
        self._nursery = manager.nursery
        self._enabled = manager.settings.answer_status
        self._max_status_bytes = manager.settings.limits.max_bytes - REPLY_OVERHEAD_BYTES

        self._cached_status = b""
        self._cache_expires = -1.0
        self._survey_lock = trio.Lock()
        self._next_survey_at = 0.0
        manager.phase.watch_service(self._discard_status)

        # The functions that peers may call on this node.
        self.functions: Functions = {}
        if self._enabled:
            self.functions = {("erlang", "nodes"): self._list_visible_nodes}

    def _discard_status(self) -> None:
        """Whoever has cordoned or uncordoned the node must see that in the next status."""
        self._cache_expires = -1.0

    def handle(self, peer: NodeName, payload: Any) -> None:
        """Handle a message to the status process. Anything but a call is ignored."""
        match payload:
            case (Atom() as kind, (Pid() as caller, tag), request) if kind == GEN_CALL:
                self._handle_call(peer, caller, tag, request)

    def _handle_call(self, peer: NodeName, caller: Pid, tag: Any, request: Any) -> None:
        reply: Any = (ERROR, Atom("unknown_request"))
        match request:
            case (Atom(name="status" | "sees" | "functions" | "function_report"), _) if (
                not self._enabled
            ):
                reply = (ERROR, Atom("switched_off"))
            case (Atom(name="cordon" | "uncordon"), _):
                self._on_cordon_request(peer, request, partial(self._reply, peer, caller, tag))
                return
            case (Atom(name="functions"), 1):
                self._nursery.start_soon(self._send_functions, peer, caller, tag)
                return
            case (Atom(name="function_report"), (list(known), int(max_rows), int(max_bytes))):
                report = self._function_survey.encoded_report(known, max_rows, max_bytes)
                reply = (ERROR, Atom("too_large")) if report is None else (OK, report)
            case (Atom(name="status"), 1):
                # The status includes the result of a survey, which takes a moment.
                self._nursery.start_soon(self._send_status, peer, caller, tag)
                return
            case (Atom(name="sees"), [*names]) if len(names) <= MAX_SURVEY_NAMES:
                known_names = {
                    name.encode() for name in self._peers.visible.value | self._peers.hidden.value
                }
                reply = (
                    OK,
                    [name for name in names if type(name) is bytes and name in known_names],
                )
        self._reply(peer, caller, tag, reply)

    def _reply(self, peer: NodeName, caller: Pid, tag: Any, reply: Any) -> None:
        try:
            self._processes.emit(peer, reply_to(self._kernel.pid, caller, tag, reply))
        except EncodeError as error:  # A caller's own tag can make its reply too large.
            logger.debug("[%s] cannot send a reply: %s", peer, error)

    async def _list_visible_nodes(self) -> list[Atom]:
        """Implement ``erlang:nodes()``, which the `peers_of` strategy calls."""
        await trio.lowlevel.checkpoint()
        return [Atom(name) for name in sorted(self._peers.visible.value)]

    async def _send_status(self, peer: NodeName, caller: Pid, tag: Any) -> None:
        surveyed = trio.Event()
        self._nursery.start_soon(self._survey_and_set, surveyed)
        with trio.move_on_after(SURVEY_WAIT):  # Late replies appear in the next status.
            if (scope := self._view.workers.follow()) is not None:
                await scope.wait_for_discovery()
            await surveyed.wait()

        now = trio.current_time()
        if now >= self._cache_expires:
            self._cached_status = self._view.encoded(self._max_status_bytes)
            self._cache_expires = now + STATUS_CACHE_TIME
        self._reply(peer, caller, tag, (OK, self._cached_status))

    async def _send_functions(self, peer: NodeName, caller: Pid, tag: Any) -> None:
        table = await self._function_survey.encoded_table()
        self._reply(peer, caller, tag, (OK, table))

    async def _survey_and_set(self, done: trio.Event) -> None:
        await self.ask_others()
        done.set()

    async def ask_others(self) -> None:
        """Ask connected Python nodes which of our missing peers they are connected to.

        Does nothing if they were last asked less than `SURVEY_INTERVAL` seconds ago.
        """
        await trio.lowlevel.checkpoint()
        async with self._survey_lock:
            now = trio.current_time()
            if now < self._next_survey_at:
                return

            overview = self._view.overview
            tracks = overview.tracks.values()
            missing = [track.name for track in tracks if track.condition in MISSING]
            missing = missing[:MAX_SURVEY_NAMES]
            while sum(map(len, missing)) > MAX_SURVEY_BYTES:
                missing = missing[: len(missing) // 2]
            overview.others = {}
            if not missing:
                return
            self._next_survey_at = now + SURVEY_INTERVAL

            python_peers = [
                conn.peer.name
                for conn in self._view.connections()
                if conn.capabilities.runs_library
            ]
            replies: list[set[bytes]] = []
            with trio.move_on_after(SURVEY_TIMEOUT):
                async with trio.open_nursery() as nursery:
                    for name in python_peers[:MAX_SURVEYED_PEERS]:
                        nursery.start_soon(self._query_peer, name, missing, replies)

            overview.others = {
                name: PeerVisibility(len(replies), sum(name.encode() in reply for reply in replies))
                for name in missing
            }

    async def _query_peer(
        self, peer: NodeName, missing: list[NodeName], replies: list[set[bytes]]
    ) -> None:
        await trio.lowlevel.checkpoint()
        request = (Atom("sees"), [name.encode() for name in missing])
        try:
            reply = await self._call((SERVICE_NAME, peer), request)
        except BarnacleError, trio.ClosedResourceError:
            return  # The peer has no status process, or has disconnected.

        match reply:
            case (Atom(name="ok"), [*names]):
                replies.append({name for name in names if type(name) is bytes})
