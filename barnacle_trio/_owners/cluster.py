"""Wires together the locks, global names and singletons of one node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.values import SettableValue
from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.processes.exposed import Functions
from barnacle_trio._beam.processes.node_services import NodeServices
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.control import reply_to
from barnacle_trio._core.transport import PeerDown
from barnacle_trio.etf import Atom, Pid
from .context import NodeContext
from .exclusive_work import ExclusiveWork
from .keys import GLOBAL_NAME_SERVER
from .locks.blocks import Locks
from .locks.server import LockServer
from .names import messages
from .names.name_table import ConflictResolver
from .names.names import GlobalNames, GuestNames
from .peers_of_peers import PeersOfPeers
from .singletons.election import Singletons

if TYPE_CHECKING:
    from .names.member import GlobalMember


def check_member(*, member: bool, hidden: bool) -> None:
    """Raise `ConfigurationError` if a hidden node is configured as a member."""
    if member and hidden:
        raise ConfigurationError(
            "a hidden node cannot be a member of the global name registry, because other nodes "
            "ignore hidden nodes. Remove member=True; the node can still use global names through "
            "connected members"
        )


class ClusterServices:
    """The node's cluster-wide locks, names and singletons, and its ``global_name_server``."""

    def __init__(self, context: NodeContext, node_services: NodeServices) -> None:
        self._pid = node_services.pid
        self._reply = node_services.reply
        self.driver = context.driver
        self._sent_in_sync: set[NodeName] = set()

        resolver = ConflictResolver(context.processes, context.call)
        # The functions that peers may call on this node.
        self.functions: Functions = {("global", "resolve_it"): resolver.resolve}

        self._lock_server = LockServer(self.driver, context.peers)
        self._peers_of_peers = PeersOfPeers(context)
        self.work = ExclusiveWork(context.processes.phase)
        self.locks = Locks(self.driver, self.work, context.joining, context.nursery)
        context.processes.serve(GLOBAL_NAME_SERVER, self._receive, handles_calls=True)

        self.names: GlobalNames
        # Can veto a dial by raising an exception. Only a member has such a check.
        self.check_dial: Callable[[NodeName], Awaitable[None]] | None = None
        self._member: GlobalMember | None = None
        self._peer_listener: GuestNames | GlobalMember
        members: SettableValue[frozenset[NodeName]]

        if context.member:
            from .names.member import GlobalMember
            from .names.member_names import MemberNames

            member = GlobalMember(context, resolver)
            names = MemberNames(member, context.joining)
            self._member = member
            self._peer_listener = member
            self.names = names
            self.functions = {**self.functions, **names.functions}
            self.check_dial = member.partitions.check_dial
            members = member.members
            context.nursery.start_soon(member.run, name="merge global names")
            context.nursery.start_soon(names.audit_beam_nodes, name="check global names")
        else:
            guest_names = GuestNames(context)
            self._peer_listener = guest_names
            self.names = guest_names
            members = SettableValue(frozenset())

        # The connected nodes that share their names with this node. Always empty on a guest.
        self.members = members.view
        self.singletons = Singletons(self.names, context, self.work, self.locks)

    def may_own(self) -> bool:
        """Return whether a new node may have to ask this one who owns a lock or a global name.

        That stays true after the last lock block, because a running call can enter the next one.
        """
        return self.work.was_used or self.driver.machine.grants.has_granted or self.names.may_own()

    def check(self, frozen_for: float = 0.0) -> None:
        """Apply the time limits. ``frozen_for`` is how long this process has just been silent."""
        if frozen_for:
            self.driver.record_freeze(frozen_for)
        self.driver.check()
        self._ask_for_peers()

    def _ask_for_peers(self) -> None:
        # A program without locks sends no messages for them.
        if self.work.was_used or self.driver.is_needed:
            self._peers_of_peers.check()

    def peer_up(self, connection: Connection) -> None:
        self.locks.peer_up(connection)
        self._ask_for_peers()
        self._peer_listener.peer_up(connection)

    def peer_gone(self, change: PeerDown) -> None:
        self._sent_in_sync.discard(change.node)
        self._peer_listener.peer_gone(change)

    def _receive(self, peer: NodeName, message: Any) -> None:
        """Handle a message for ``global_name_server``. Every call gets a reply."""
        if self._member is not None and self._member.handle_message(peer, message):
            return

        match message:
            case (Atom("$gen_call"), (Pid() as caller, tag), request):
                reply = self._handle_call(peer, caller, request)
                self._reply(peer, reply_to(self._pid, caller, tag, reply))
            case (Atom("$gen_cast"), (Atom("init_connect"), *_)):
                if self._member is not None:
                    self._member.partitions.declined_merges.add(peer)
                self._send_in_sync(peer)
            case (Atom("$gen_cast"), (Atom("in_sync"), Atom(), _)):
                if peer not in self._sent_in_sync:
                    self._send_in_sync(peer)

    def _handle_call(self, peer: NodeName, caller: Pid, request: Any) -> Any:
        match request:
            case (Atom("set_lock" | "del_lock"), *_):
                return self._lock_server.handle_call(peer, caller, request)
            case (Atom("locks"), items):
                return self._lock_server.handle_batch(peer, caller, items)

        if self._member is None:
            return Atom("ok")
        return self._member.handle_call(peer, caller, request)

    def _send_in_sync(self, peer: NodeName) -> None:
        """Send a peer ``in_sync``, which ``global:sync`` waits for, without merging name tables.

        The peer then does not count this node as a member, so OTP's protection against overlapping
        partitions ignores this node.
        """
        self._sent_in_sync.add(peer)
        message = messages.to_term(messages.InSync(), self._pid.node)
        self._reply(peer, control.RegSend(self._pid, GLOBAL_NAME_SERVER, message))
