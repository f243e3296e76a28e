"""The interface for global names, and its implementation for guests."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, Protocol

import trio

from barnacle_trio._base.errors import (
    ConfigurationError,
    ConnectError,
    PeerUnreachable,
    ProcessDown,
    RemoteError,
)
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.processes.links import NOCONNECTION, NOPROC
from barnacle_trio._beam.processes.mailbox import Process
from barnacle_trio._beam.processes.rpc import ERPC
from barnacle_trio._beam.processes.signals import GlobalName
from barnacle_trio._beam.protocol.frames import Flag
from barnacle_trio._core.loop.joining import BRIEF_TIMEOUT, Joining
from barnacle_trio._core.transport import PeerDown
from barnacle_trio._owners.context import NodeContext
from barnacle_trio._owners.keys import GLOBAL, GLOBAL_NAME_SERVER, Key, term_key
from barnacle_trio.etf import Atom, Pid, Reference, decode, encode
from .messages import read_nodes

logger = logging.getLogger("barnacle_trio.messages")


YES = Atom("yes")
TWO_NAMES = Atom("two_names")
GET_KNOWN = Atom("get_known")

ALREADY_NAMED_MESSAGE = (
    "the process already has another global name, and can have only one: open a separate mailbox "
    "for each name"
)
# Error reasons from a node that has disconnected or is draining.
NODE_GONE_REASONS = (NOCONNECTION, (ERPC, NOCONNECTION))

# Seconds that each member has to reply when a name is looked up on all members.
WHEREIS_TIMEOUT = 1.0
# Seconds between checks whether another node has won a name that this node wants to register.
NAME_POLL_INTERVAL = 0.1
# Seconds that a new peer has to reveal whether it is a member.
MEMBERSHIP_TIMEOUT = 0.5
# Seconds that a new member has to merge with the other members.
PEER_MERGE_TIMEOUT = 3.0
# Seconds to sleep before each check of whether that merge is done.
MERGE_POLL_DELAYS = (0.0, 0.01, 0.03, 0.1, 0.3, 1.0, 1.6)


class AlreadyNamedError(ConfigurationError):
    """A process that has a global name was to get a second one."""


class GlobalNames(Protocol):
    """Registers and looks up global names. Guests and members implement this differently."""

    # Seconds that the members may need to notice that a node has disconnected.
    loss_detection_delay: float
    # What `node_count` counts, for messages.
    counted_nodes: str
    # These are called when `unavailable_reason` or `node_count` may have changed.
    change_callbacks: set[Callable[[], None]]
    _nursery: trio.Nursery
    _joining: Joining
    _expected: dict[Key, trio.Event]

    async def register(self, name: Any, process: Pid | Process) -> bool:
        """Implement `Node.register_name`."""

    async def unregister(self, name: Any) -> None:
        """Implement `Node.unregister_name`."""

    async def whereis(self, name: Any) -> Pid | None:
        """Return the process that has a name now."""

    async def whereis_everywhere(self, name: Any) -> set[Pid | None]:
        """Look up a name on every member, and return the results that arrive in time.

        None is among them only if no member was late.
        """

    def known_holder(self, key: Key, *, last_seen: Pid | None) -> Pid | None:
        """Return the process that has a name, as far as this node knows without asking a peer.

        ``last_seen`` is the result of the caller's last lookup, which is all that a guest knows.
        """

    def may_own(self) -> bool:
        """Return whether this node may know of a name that a new member must learn from it."""

    def unavailable_reason(self) -> str | None:
        """Return why global names cannot be used at the moment, or None if they can."""

    def node_count(self) -> int:
        """Return how many nodes, including this one, count towards a singleton's ``at_least``."""

    @contextmanager
    def expect(self, name: Any) -> Iterator[None]:
        """Announce a registration to `look_up`, until this or another block for the name exits."""
        key = term_key(name)
        attempted = self._expected.setdefault(key, trio.Event())
        try:
            yield
        finally:
            self._expected.pop(key, attempted).set()

    async def look_up(self, name: Any) -> Pid | None:
        """Like `whereis`, but do not overtake a registration that the join has delayed."""
        attempted = self._expected.get(term_key(name)) if self._joining.may_overtake() else None
        pid = await self.whereis(name)
        if pid is not None or attempted is None:
            return pid

        await self._joining.wait()
        # The attempt may never come: a singleton can stand by, or call this from its ``started``.
        with trio.move_on_after(BRIEF_TIMEOUT):
            while await self.whereis(name) is None and not attempted.is_set():
                with trio.move_on_after(NAME_POLL_INTERVAL):
                    await attempted.wait()
        return await self.whereis(name)

    async def locate(self, name: GlobalName) -> Pid:
        """Return the process that has a global name, or raise `ProcessDown` if there is none."""
        async with self._joining.in_order(term_key(name.name)):
            pid = await self.look_up(name.name)
        if pid is None:
            raise ProcessDown(NOPROC, f"the process with the global name {safe_repr(name.name)}")
        return pid

    def find(self, name: GlobalName, callback: Callable[[Pid | Atom], None]) -> None:
        """Look up a name in the background, and pass the pid or an error reason to ``callback``."""
        if self._nursery.cancel_scope.cancel_called:
            callback(NOCONNECTION)
        else:
            self._nursery.start_soon(self._find, name, callback, name="find a global name")

    async def _find(self, name: GlobalName, callback: Callable[[Pid | Atom], None]) -> None:
        result: Pid | Atom = NOCONNECTION
        try:
            await self._joining.wait()
            result = await self.look_up(name.name) or NOPROC
        except Exception as error:  # A bad reply from a peer must not crash this node.
            logger.debug("could not look up the global name %s: %r", safe_repr(name.name), error)
            await trio.lowlevel.checkpoint()
        callback(result)


def pid_of(process: object) -> Pid:
    """Return the pid of a process. Raises `trio.ClosedResourceError` for a closed mailbox."""
    if isinstance(process, Process):
        if process.ended:
            raise trio.ClosedResourceError("the mailbox was closed")
        return process.pid
    if not isinstance(process, Pid):
        raise ConfigurationError(f"process must be a mailbox or a Pid, got {safe_repr(process)}")
    return process


class _LocalName(NamedTuple):
    """A global name that a guest has registered for one of its own processes."""

    name: Any
    pid: Pid
    monitor: Reference


class GuestNames(GlobalNames):
    """Global names for a guest, which forwards each operation to a connected member.

    A member forgets a name when it loses its connection to the named process, and does not recover
    the name from other members. The guest therefore registers its names again after reconnecting.
    """

    loss_detection_delay = 1.0
    counted_nodes = "visible nodes"

    def __init__(self, context: NodeContext) -> None:
        self._processes = context.processes
        self._peers = context.peers
        self._messaging = context.messaging
        self._call = context.call
        self._nursery = context.nursery
        self._joining = context.joining
        self._expected = {}
        self._local_name = NodeName(context.processes.identifiers.node.name)
        self._pid = context.processes.identifiers.make_pid()

        # Maps each connected member to the number of other members that it has merged with.
        self._members: dict[NodeName, int] = {}
        # The members that did not reply in time to their last lookup in `whereis_everywhere`.
        self._silent_members: set[NodeName] = set()
        # New connections. The event is set once `_probe_membership` is done.
        self._pending_probes: dict[Connection, trio.Event] = {}
        # The members on which our names have been registered again since they connected.
        self._restored_members: set[NodeName] = set()
        self.local_names: dict[Key, _LocalName] = {}
        self.change_callbacks = set()

    def known_holder(self, key: Key, *, last_seen: Pid | None) -> Pid | None:
        return last_seen

    def may_own(self) -> bool:
        return bool(self.local_names)

    def unavailable_reason(self) -> str | None:
        if self._members:
            return None
        return (
            "no visible BEAM node is connected, and no Python node with member=True. Only those "
            "nodes store global names: connect to one with Node.connect or a barnacle, or open "
            "your Python nodes with member=True"
        )

    def node_count(self) -> int:
        """Return the number of visible nodes, including this one."""
        return 1 + sum(1 for conn in self._peers if conn.peer.flags & Flag.PUBLISHED)

    def _ranked_members(self) -> list[NodeName]:
        """Return the connected members, starting with the best informed.

        A member that has merged its name table with fewer peers may still lack some names. A silent
        member comes last: it may be cut off, and would later grant a name on its own.
        """
        return sorted(
            self._members, key=lambda node: (node in self._silent_members, -self._members[node])
        )

    async def register(self, name: Any, process: Pid | Process) -> bool:
        pid = pid_of(process)
        is_registered = await self._register(name, pid)
        if is_registered:
            self._remember(name, pid)
        return is_registered

    async def _register(self, name: Any, pid: Pid) -> bool:
        await self._wait_for_new_peers()

        # Ask all members: one that lost its connection to the holder has forgotten the name.
        holders = await self.whereis_everywhere(name) - {None}
        if holders - {pid}:
            return False

        for _ in range(2):
            reply = await self._call_any_member("register_name", name, pid)
            if reply == YES:
                return True
            if reply == TWO_NAMES:
                break

            # The process may have the name already, from an earlier call, or because a member
            # registered it and then disconnected before replying.
            holder = await self.whereis(name)
            if holder is not None:
                return holder == pid

            members = self._ranked_members()
            connection = self._peers.get(members[0]) if members else None
            if connection is not None and not connection.capabilities.is_beam:
                # The Python member refused the name, yet knows no holder. So another member knows a
                # holder on a node that the member we asked is not connected to.
                return False
        raise AlreadyNamedError(ALREADY_NAMED_MESSAGE)

    async def unregister(self, name: Any) -> None:
        self._forget(term_key(name))
        await self._call_any_member("unregister_name", name)

    async def whereis(self, name: Any) -> Pid | None:
        result = await self._call_any_member("whereis_name", name)
        if not isinstance(result, Pid) and self._pending_probes:
            await self._wait_for_new_peers()
            result = await self._call_any_member("whereis_name", name)
        return result if isinstance(result, Pid) else None

    async def whereis_everywhere(self, name: Any) -> set[Pid | None]:
        """Look up a name on every member, since a newly connected member may not know it yet."""
        results: set[Pid | None] = set()
        late: list[NodeName] = []

        async def look_up(node: NodeName) -> None:
            try:
                with trio.move_on_after(WHEREIS_TIMEOUT):
                    results.add(await self._whereis_on(node, name))
                    self._silent_members.discard(node)
                    return
                late.append(node)
                self._silent_members |= {node} & self._members.keys()
            except (ConnectError, ProcessDown, RemoteError) as error:
                logger.debug("[%s] could not look up a global name: %s", node, safe_repr(error))

        async with trio.open_nursery() as nursery:
            for node in self._ranked_members():
                nursery.start_soon(look_up, node)
        # If the members have lost each other, only one of those that are late may have the name.
        return results - {None} if late else results

    async def _whereis_on(self, node: NodeName, name: Any) -> Pid | None:
        result = await self._call(node, GLOBAL, "whereis_name", (name,))
        return result if isinstance(result, Pid) else None

    async def _call_any_member(self, function: str, *args: Any) -> Any:
        """Call a function of ``global`` on a member, and try the next if that member is gone."""
        if not self._members:
            await self._wait_for_new_peers()

        for node in self._ranked_members():
            try:
                return await self._call(node, GLOBAL, function, args)
            except ConnectError:
                continue
            except (ProcessDown, RemoteError) as error:
                if error.reason not in NODE_GONE_REASONS:
                    raise

        raise PeerUnreachable(
            self.unavailable_reason() or "all nodes that store global names have disconnected"
        )

    async def _wait_for_new_peers(self) -> None:
        """Give newly connected peers time to merge their name tables with the other members."""
        await trio.lowlevel.checkpoint()
        for connection, probed in tuple(self._pending_probes.items()):
            is_member = connection.capabilities.is_beam or connection.peer.name in self._members
            timeout = PEER_MERGE_TIMEOUT if is_member else MEMBERSHIP_TIMEOUT
            with trio.move_on_at(connection.up_since + timeout):
                await probed.wait()

    # -- restoring our names after a reconnect ----------------------------------------------------

    def _remember(self, name: Any, pid: Pid) -> None:
        key = term_key(name)
        self._forget(key)
        if not self._processes.exists(pid):
            return

        def on_down(_reason: Any) -> None:
            self.local_names.pop(key, None)

        ref = self._processes.identifiers.make_reference()
        self.local_names[key] = _LocalName(decode(encode(name)), pid, ref)
        self._processes.monitors.add(ref, self._local_name, pid, self._pid, on_down)

    def _forget(self, key: Key) -> None:
        if key in self.local_names:
            self._processes.monitors.demonitor(self.local_names.pop(key).monitor)

    def peer_up(self, connection: Connection) -> None:
        # A hidden BEAM node does not share the names of the cluster.
        if connection.peer.flags & Flag.PUBLISHED:
            self._pending_probes[connection] = trio.Event()
            name = f"global names and {connection.peer.name}"
            self._nursery.start_soon(self._sync_with_peer, connection, name=name)
        self._notify_change()

    def peer_gone(self, change: PeerDown) -> None:
        self._members.pop(change.node, None)
        self._silent_members.discard(change.node)
        self._restored_members.discard(change.node)
        self._notify_change()

    def _notify_change(self) -> None:
        for callback in tuple(self.change_callbacks):
            callback()

    @trio.lowlevel.enable_ki_protection  # Ctrl-C must not end the node before its goodbye.
    async def _sync_with_peer(self, connection: Connection) -> None:
        """Find out whether a new peer is a member, and if so, register our names on it again."""
        node = connection.peer.name
        try:
            if await self._probe_membership(node, connection):
                await self._restore_names(node)
        except Exception as error:  # A bad reply from a peer must not crash this node.
            logger.debug("[%s] could not restore our global names: %s", node, safe_repr(error))

    async def _probe_membership(self, node: NodeName, connection: Connection) -> bool:
        """Return whether a peer is a member, polling until it has merged with the other members."""
        server = (GLOBAL_NAME_SERVER.name, node)
        try:
            await trio.lowlevel.checkpoint()
            for delay in MERGE_POLL_DELAYS:
                await trio.sleep(delay)
                if node not in self._peers:
                    return False

                # A reply also proves that the peer has processed any earlier disconnect.
                known_nodes = await self._messaging.call(server, GET_KNOWN)
                if not isinstance(known_nodes, list) or node not in self._peers:
                    return False

                others = self._members.keys() - {node}
                self._members[node] = len(others.intersection(read_nodes(known_nodes)))
                self._notify_change()
                if self._members[node] == len(others):
                    break
            return True
        finally:
            self._pending_probes.pop(connection).set()

    async def _restore_names(self, node: NodeName) -> None:
        """Register this guest's global names again on a member that does not know them."""
        await trio.lowlevel.checkpoint()
        for key, (name, pid, _) in tuple(self.local_names.items()):
            if await self._whereis_on(node, name) is not None:
                continue  # The name is still ours, or another process has taken it.

            up_to_date_members = self._restored_members - {node}
            others = [member for member in self._ranked_members() if member in up_to_date_members]
            if others and await self._whereis_on(others[0], name) != pid:
                self._forget(key)  # Another node has unregistered or reassigned the name.
            else:
                await self._call(node, GLOBAL, "register_name", (name, pid))
        self._restored_members.add(node)
