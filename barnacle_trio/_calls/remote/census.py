"""What a node knows about who serves a function, also among the peers that it has lost.

The ``pg`` groups forget a peer with its connection. `Node.run_all` must not, and it must also learn
of the workers that this node has never met. So nodes tell each other what they know.
"""

import logging
from collections.abc import Collection, Container
from contextlib import suppress
from typing import Any, Final, NamedTuple

from barnacle_trio._base.anonymous_names import is_client_name
from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.errors import ConnectError, ProcessDown
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.connections.peers import MAX_REMEMBERED_PEERS
from barnacle_trio._beam.protocol import pg
from barnacle_trio._beam.protocol.control import GEN_CALL, reply_to
from barnacle_trio._calls.host import NodeParts
from barnacle_trio._calls.jobs.protocol import SCOPE, cordoned_group
from barnacle_trio._core.transport import PeerChange, PeerDown
from barnacle_trio.etf import Atom, Pid

logger = logging.getLogger("barnacle_trio.messages")

SERVICE: Final = Atom("barnacle_workers")
MAX_NAMES: Final = 1000  # In one list of a request or a reply. The excess is ignored.
# A lost peer that was in more groups than this counts as a possible worker of every function.
MAX_REMEMBERED_GROUPS: Final = 2000


class Report(NamedTuple):
    """What a peer knows about the workers of one function."""

    workers: frozenset[NodeName] = frozenset()  # It is connected to them.
    others: frozenset[NodeName] = frozenset()  # Of the nodes in question, these are not workers.


def workers_in(host: NodeParts, *groups: Any) -> set[NodeName]:
    """Return the nodes, including this one, that serve in any group and are not draining."""
    scope = host.groups.scope(SCOPE)
    # A draining worker stays in its function's groups, because it still takes its own node's calls.
    serving = {NodeName(pid.node.name) for group in groups for pid in scope.counts(group)}
    if host.processes.phase.handing_over.is_set():
        serving.discard(host.name)
    return {name for name in serving if not host.peers.is_draining(name)}


def with_cordoned(group: Atom) -> tuple[Any, ...]:
    """Return a function's group, and the group to which a cordon moves its workers."""
    return group, cordoned_group(group.name)


class Census:
    """Remembers what each lost peer has served, and exchanges `Report`s with other nodes.

    It must subscribe to the changes of peers before the groups do, which then forget the peer.
    """

    def __init__(self, host: NodeParts) -> None:
        self.log = RateLimitedLogger(logger)  # All calls of the node share it.
        self._host = host
        self._connections: dict[NodeName, Connection] = {}
        # The groups of each lost peer, or None if they are unknown.
        self._lost = BoundedDict[NodeName, frozenset[pg.Key] | None](MAX_REMEMBERED_PEERS)
        self._retired = BoundedDict[NodeName, None](MAX_REMEMBERED_PEERS)  # They serve nothing.
        host.peers.subscribe(self._on_peer_change)
        host.cluster.driver.exit_callbacks.add(self._on_exit)
        host.processes.serve(SERVICE, self._on_request, handles_calls=True)

    def lost_workers(self, group: Atom) -> set[NodeName]:
        """Return the lost peers that may still be serving in ``group``, even if cordoned."""
        self._forget_gone_peers()
        if not self._lost:
            return set()
        wanted = {key for key, _name in map(pg.key_and_copy, with_cordoned(group))}
        return {name for name, keys in self._lost.items() if keys is None or keys & wanted}

    def has_met(self, name: NodeName) -> bool:
        """Return whether a peer is lost or has exited. Call `lost_workers` first."""
        return name in self._lost or name in self._retired

    def silent_peers(self) -> set[NodeName]:
        """Return the connected nodes that have not said yet what they serve, except clients."""
        scope = self._host.groups.scope(SCOPE)
        return set(filter(scope.is_waiting_for, self._host.peers.non_clients.value))

    async def ask(self, peer: NodeName, group: Atom, in_question: Collection[NodeName]) -> Report:
        """Return a peer's report, without the workers that this node is connected to.

        It is empty if the peer is lost, or is a BEAM node.
        """
        request = (group, sorted(in_question)[:MAX_NAMES])
        with suppress(ProcessDown, ConnectError):
            match await self._host.messaging.call((SERVICE, peer), request):
                case (list(workers), list(others)):
                    # In a healthy cluster, this leaves nothing to validate or to compare.
                    news = _read_names(workers, skip=self._host.peers)
                    return Report(news, _read_names(others))
        return Report()

    def _on_request(self, peer: NodeName, message: Any) -> None:
        match message:
            case (tag, (Pid() as caller, reference), request) if tag is GEN_CALL:
                if caller.node.name == peer:
                    report = self._report(request)
                    reply = (sorted(report.workers)[:MAX_NAMES], sorted(report.others))
                    self._host.processes.emit(peer, reply_to(caller, caller, reference, reply))

    def _report(self, request: Any) -> Report:
        match request:
            case (Atom() as group, list(names)) if self._host.settings.answer_status:
                peers = self._host.peers
                workers = workers_in(self._host, *with_cordoned(group))
                possible = workers | self.lost_workers(group) | self.silent_peers()
                known = (name for name in _read_names(names) if name in peers or self.has_met(name))
                # A hidden worker has chosen whom it serves, and may not listen.
                return Report(peers.visible.value & workers, frozenset(known) - possible)
        return Report()

    def _on_peer_change(self, change: PeerChange) -> None:
        name = change.node
        if is_client_name(name):  # Nobody could dial it, and it returns under another name.
            return

        self._lost.pop(name, None)
        self._retired.pop(name, None)
        if not isinstance(change, PeerDown):
            if connection := self._host.peers.get(name):
                self._connections[name] = connection
            return

        connection = self._connections.pop(name, None)
        if connection is None or change.reason == "closed_by_us":
            return
        if connection.peer_said_goodbye or connection.peer_is_draining:
            self._retired[name] = None
            return

        # Most hidden peers are tools, which may never be seen again.
        groups = self._groups_of(name)
        if groups is not None or not connection.hidden:
            self._forget_gone_peers()
            self._lost[name] = groups

    def _groups_of(self, name: NodeName) -> frozenset[pg.Key] | None:
        if Atom(SCOPE) not in self._host.processes.services:  # This node has never asked.
            return None
        scope = self._host.groups.scope(SCOPE)
        keys = scope.keys_on(name)
        is_known = not scope.is_waiting_for(name) and len(keys) <= MAX_REMEMBERED_GROUPS
        return frozenset(keys) if is_known else None

    def _on_exit(self, name: NodeName) -> None:
        if name in self._lost:  # A node that was only listed may be about to start.
            del self._lost[name]
            self._retired[name] = None

    def _forget_gone_peers(self) -> None:
        """Forget the peers that discovery has dropped. If it lists one again, that one is new."""
        for name in [*filter(self._host.cluster.driver.has_gone, self._lost)]:
            del self._lost[name]


def _read_names(terms: list[Any], skip: Container[str] = ()) -> frozenset[NodeName]:
    names = set()
    for term in terms[:MAX_NAMES]:
        if type(term) is bytes:
            with suppress(ValueError):
                if (text := term.decode()) not in skip:
                    names.add(NodeName(text))
    return frozenset(names)
