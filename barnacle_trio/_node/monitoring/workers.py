"""Finds the cordoned nodes, and the functions that no connected worker serves for its callers.

This reads the ``pg`` groups, so it needs no request, and the status and the metrics can use it.
"""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from typing import NamedTuple

import trio

from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.peers import ConnectionManager
from barnacle_trio._beam.processes.groups import Groups, Scope
from barnacle_trio._beam.protocol import pg
from barnacle_trio._calls.jobs.protocol import SCOPE
from barnacle_trio._calls.remote.protocol import NAME_PREFIX
from barnacle_trio._calls.table.report import MAX_FUNCTIONS, MAX_LOST_FUNCTIONS, Lost
from barnacle_trio._core.transport import PeerDown
from barnacle_trio.etf import Atom

RETENTION = 3600.0  # seconds for which a function counts as lost, unless it is served again
# A program that crashes withdraws its functions while it unwinds. Its connections end at most this
# many seconds later.
MAX_UNWIND_SECONDS = 15.0
MAX_OUT_OF_SERVICE_FUNCTIONS = 100
MAX_GROUPS_PER_NODE = 4 * MAX_FUNCTIONS  # A function has several groups.
MAX_GROUP_BYTES = 1024  # A longer name is not one of ours, and is not decoded.

# A cordon moves a node's workers to other groups, but a node may have only shards or singletons.
CORDONED_NODES_GROUP = (Atom("barnacle_jobs"), Atom("cordoned"))


class _Withdrawal(NamedTuple):
    worker: NodeName
    at: float


class KnownWorkers:
    """What this node and its peers serve. It sees nothing until the node uses the jobs' scope."""

    def __init__(self, manager: ConnectionManager, groups: Groups) -> None:
        self._local = manager.identity.name
        self._peers = manager.peers
        self._phase = manager.phase
        self._groups = groups
        # By function: the last peer that has left one of its groups, whatever the reason.
        self._withdrawals = BoundedDict[str, _Withdrawal](MAX_FUNCTIONS)
        self._lost = BoundedDict[str, _Withdrawal](MAX_LOST_FUNCTIONS)
        groups.watch_departures(SCOPE, self._record_withdrawal)
        self._phase.watch_service(self._announce_cordon)

    def follow(self) -> Scope | None:
        """Follow the groups of workers from now on, so that the loss of a function is noticed."""
        try:
            return self._groups.scope(SCOPE)
        except ConfigurationError:  # The program uses the name of the scope for something else.
            return None

    def functions_on(self, nodes: Iterable[NodeName]) -> set[str]:
        """Return the functions that any of the nodes serves, even if it is out of service."""
        groups = set[pg.Key]().union(*map(self._groups_on, nodes))
        return {name for group in groups if (name := _function_of(group))}

    def _groups_on(self, node: NodeName) -> list[pg.Key]:
        scope = self._groups.find_scope(SCOPE)
        return [] if scope is None else scope.keys_on(node)[:MAX_GROUPS_PER_NODE]

    def _nodes(self) -> set[NodeName]:
        return {self._local, *(connection.peer.name for connection in self._peers)}

    # -- Workers that are out of service -----------------------------------------------------------

    def _announce_cordon(self) -> None:
        if not self._phase.is_cordoned:
            if (scope := self._groups.find_scope(SCOPE)) is not None:
                scope.leave(scope.pid, CORDONED_NODES_GROUP)
        elif (scope := self.follow()) is not None and not scope.local_members(CORDONED_NODES_GROUP):
            with suppress(ConfigurationError):  # The node may have no memberships left.
                scope.join(scope.pid, CORDONED_NODES_GROUP)

    def cordoned_nodes(self) -> set[NodeName]:
        groups = {node: self._groups_on(node) for node in self._nodes()}
        # Most nodes have the same groups, so each group is examined only once.
        cordoned = set(filter(_is_of_cordon, set[pg.Key]().union(*groups.values())))
        return {node for node in groups if cordoned and not cordoned.isdisjoint(groups[node])}

    def nodes_out_of_service(self) -> set[NodeName]:
        """Return the nodes that are cordoned or draining."""
        nodes = self.cordoned_nodes()
        nodes.update(conn.peer.name for conn in self._peers if conn.peer_is_draining)
        if self._phase.is_out_of_service:
            nodes.add(self._local)
        return nodes

    def _functions_in_service(self) -> set[str]:
        return self.functions_on(self._nodes() - self.nodes_out_of_service())

    def functions_out_of_service(self) -> dict[str, list[NodeName]]:
        """Return the functions whose workers are all cordoned or draining, with those workers."""
        nodes = self.nodes_out_of_service()
        if not nodes:
            return {}

        served = self.functions_on(self._nodes() - nodes)
        workers = defaultdict(list)
        for node in sorted(nodes):
            for function in self.functions_on([node]) - served:
                workers[function].append(node)
        return dict(islice(sorted(workers.items()), MAX_OUT_OF_SERVICE_FUNCTIONS))

    # -- Functions whose last worker was lost, which would otherwise just vanish -------------------

    def _record_withdrawal(self, peer: NodeName, group: pg.Key) -> None:
        if function := _function_of(group):
            self._withdrawals[function] = _Withdrawal(peer, trio.current_time())

    def record_peer_down(self, change: PeerDown, *, has_crashed: bool) -> None:
        """Record the end of a connection, after the peer was removed from its groups.

        A peer that ``has_crashed`` is reported as ``left`` if no barnacle wants it.
        """
        if not has_crashed and change.reason not in ("lost", "silent", "replaced"):
            return

        earliest = trio.current_time() - MAX_UNWIND_SECONDS
        withdrawn = {
            function
            for function, withdrawal in self._withdrawals.items()
            if withdrawal.worker == change.node and withdrawal.at >= earliest
        }
        if withdrawn:
            for function in sorted(withdrawn - self._functions_in_service()):
                self._lost[function] = self._withdrawals[function]

    def update(self, now: float) -> None:
        """Forget the functions that are served again, or were lost long ago."""
        served = self._functions_in_service() if self._lost else set()
        for function, withdrawal in tuple(self._lost.items()):
            if now - withdrawal.at > RETENTION or function in served:
                del self._lost[function]

    def lost(self) -> list[Lost]:
        now = trio.current_time()
        self.update(now)
        return [Lost(name, worker, now - at) for name, (worker, at) in self._lost.items()]


def _is_of_cordon(group: pg.Key) -> bool:
    """Return whether only cordoned nodes have members in a group."""
    if len(group) > MAX_GROUP_BYTES or b"cordoned" not in group:
        return False
    match _name_of(group):
        case (Atom("barnacle_jobs"), Atom("cordoned"), *_) | (Atom("cordoned_stream"), _):
            return True
    return False


def _function_of(group: pg.Key) -> str | None:
    """Return the name of the function whose workers are in a group, if there is one."""
    if len(group) > MAX_GROUP_BYTES or NAME_PREFIX.encode() not in group:
        return None
    match _name_of(group):
        case Atom(name):
            pass
        case (Atom("barnacle_jobs"), Atom("cordoned"), Atom(name)):
            pass
        case (Atom("stream" | "cordoned_stream" | "draining_stream"), Atom(name)):
            pass
        case _:
            return None
    return name.removeprefix(NAME_PREFIX) if name.startswith(NAME_PREFIX) else None


_name_of = lru_cache(MAX_GROUPS_PER_NODE)(pg.name_of)
