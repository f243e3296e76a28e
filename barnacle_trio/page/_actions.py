"""Runs the actions behind the page's buttons."""

import logging
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

import trio

from barnacle_trio import Node
from barnacle_trio._base.errors import BarnacleError, message_for_peers
from barnacle_trio._base.formatting import one_line
from barnacle_trio._base.names import NodeName
from barnacle_trio._core.loop.barnacle import Barnacle
from barnacle_trio._node.leaving.cordon_requests import Call, request_cordon, request_uncordon
from barnacle_trio._node.node import runtime_of

logger = logging.getLogger("barnacle_trio.page")

GRACE = 10.0  # seconds for running calls, in a drain and in a cordon
# An action is refused if the browser's snapshot is older than this many seconds. The request may
# have waited in a socket while the process was frozen, and its user no longer expects an effect.
MAX_SNAPSHOT_AGE = 8.0
# Seconds to wait for the reply to a cordon. A node refuses one immediately, but otherwise replies
# only when its work has ended, and the buttons must not be disabled for that long.
CORDON_REPLY_TIMEOUT = 1.0


class ActionRefused(Exception):
    """A page user's action was refused. The message says why; ``status`` is the HTTP status."""

    def __init__(self, reason: str, status: int = 400) -> None:
        super().__init__(reason)
        self.status = status


def check_is_current(command: dict[str, Any]) -> None:
    """Raise `ActionRefused` unless the command has the ``clock`` of a recent snapshot."""
    now = trio.current_time()
    clock = command.get("clock")
    if not (isinstance(clock, int | float) and now - MAX_SNAPSHOT_AGE <= clock <= now):
        raise ActionRefused("The page was out of date, so nothing was done: try again.", 409)


class Controls(Protocol):
    def offered(self, status: dict[str, Any]) -> list[str]:
        """Return the actions that are possible now. ``status`` is from `NodeStatus.as_json`."""

    async def run(self, command: dict[str, Any], by: str, nursery: trio.Nursery, /) -> str:
        """Run an action for the user ``by``, or start it in ``nursery`` if it takes long.

        Return a one-line message for the log, or raise `ActionRefused`. The page
        shows only that of a refresh, because it derives other effects from the node's state.
        """


class PeerControls:
    """Cordons and uncordons the node ``name`` in another process.

    ``call`` is `Node.call`, and ``read`` returns the status of that node.
    """

    def __init__(
        self, call: Call, read: Callable[[], Awaitable[dict[str, Any]]], name: NodeName
    ) -> None:
        self._call = call
        self._read = read
        self._name = name

    def offered(self, status: dict[str, Any]) -> list[str]:
        node = status["node"]
        if not node.get("allow_cordon", True):  # Version 3.0.0 lacks this key.
            return []
        return ["uncordon" if node["cordoned"] else "cordon"]

    async def run(self, command: dict[str, Any], _by: str, _nursery: trio.Nursery, /) -> str:
        try:
            match command:
                case {"action": "cordon", "creation": int(creation)}:
                    await self._cordon(creation)
                    return "Cordoned."
                case {"action": "uncordon", "creation": int(creation)}:
                    await request_uncordon(self._call, self._name, creation=creation)
                    return "The node is back in service."
        except BarnacleError as error:
            raise ActionRefused(f"{one_line(error, 400)}.", 409) from error
        raise ActionRefused("Unknown action.")

    async def _cordon(self, creation: int) -> None:
        with trio.move_on_after(CORDON_REPLY_TIMEOUT) as scope:
            await request_cordon(self._call, self._name, grace=GRACE, creation=creation)
        if scope.cancelled_caught and not (await self._read())["node"]["cordoned"]:
            raise ActionRefused("The node has not confirmed the cordon: try again.", 409)


class NodeControls:
    """Controls a node that runs in this process."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._runtime = runtime_of(node)

    def offered(self, status: dict[str, Any]) -> list[str]:
        phase = self._runtime.phase
        if phase.is_draining or phase.is_closed:
            return []

        actions = ["uncordon" if phase.is_cordoned else "cordon", "drain"]
        if states := {barnacle["state"] for barnacle in status["barnacles"]}:
            actions += ["look", "resume" if "paused" in states else "pause"]
        return actions

    async def run(self, command: dict[str, Any], by: str, nursery: trio.Nursery) -> str:
        node = self._node
        if (command.get("node"), command.get("creation")) != (node.name, node.creation):
            raise ActionRefused("The node has restarted, so nothing was done.", 409)
        if self._runtime.phase.is_draining or self._runtime.phase.is_closed:
            raise trio.ClosedResourceError

        match command:
            case {"action": "look"}:
                return await self._refresh()
            case {"action": "pause", "minutes": 5 | 15 as minutes}:
                for barnacle in self._barnacles():
                    await barnacle.pause(resume_after=60 * minutes, by=by)
                return f"Paused for {minutes} minutes."
            case {"action": "resume"}:
                for barnacle in self._barnacles():
                    await barnacle.resume()
                return "Discovery has resumed."
            case {"action": "cordon"}:
                self._runtime.cordon.start(GRACE)
                nursery.start_soon(self._runtime.cordon.wait, GRACE)  # It logs unfinished work.
                return "Cordoned."
            case {"action": "uncordon"}:
                await node.uncordon()
                return "The node is back in service."
            case {"action": "drain", "name": node.name.basename}:
                nursery.start_soon(self._drain)
                return "The node is leaving the cluster."
            case {"action": "drain"}:
                raise ActionRefused("The name you typed does not match the node's name.")
        raise ActionRefused("Unknown action.")

    def _barnacles(self) -> list[Barnacle]:
        sources = self._runtime.overview.barnacles
        barnacles = [source for source in sources if isinstance(source, Barnacle)]
        if not barnacles:
            raise ActionRefused("No barnacle runs on this node.", 409)
        return barnacles

    async def _refresh(self) -> str:
        connected: set[str] = set()
        failed: dict[str, Exception] = {}
        barnacles = self._barnacles()
        is_paused = any(barnacle.status().state == "paused" for barnacle in barnacles)
        prefix = "The pause has ended. " if is_paused else ""
        for barnacle in barnacles:
            try:
                result = await barnacle.refresh()
            except BarnacleError as error:
                reason = one_line(message_for_peers(error))
                raise ActionRefused(f"{prefix}Discovery failed: {reason}") from error
            connected |= result.connected
            failed |= result.failed

        summary = f"{len(connected)} connected" if connected else "no new nodes"
        if not failed:
            return f"{prefix}Refreshed: {summary}."

        name = min(failed)
        reason = one_line(message_for_peers(failed[name]))
        more = f", and {len(failed) - 1} more" if len(failed) > 1 else ""
        return f"{prefix}Refreshed: {summary}. Not connected: {one_line(name)} ({reason}){more}."

    async def _drain(self) -> None:
        block = self._runtime.signal_block
        if block is not None:  # The page may run inside it, and be cancelled with it.
            block.request_drain()
            return

        try:
            await self._runtime.drain_with_barnacles(GRACE)
        except trio.ClosedResourceError:
            return  # The program has already closed the node.
        except Exception:
            # Nobody awaits this task, and it must not crash the program.
            logger.exception("the drain of %s that the page requested failed", self._node.name)
