"""Finds calls by key that wait for each other in a circle, on any nodes and in any `Shards`.

A nested call that keeps waiting for one holder of its key publishes that as *edges*: for each of
its callers, it joins the group ``{Caller, Holder}`` of their tokens; see `holders.py`. So each
worker has the whole graph, and the edges of a node end with its connection.

Every call in a circle finds that circle, but one is enough to end it. They agree without a message:
only the call whose holder has the greatest token in the circle fails.
"""

import math
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._beam.processes.groups import Groups, Scope

# A scope of its own starts with the first such wait, and so spares callers and BEAM nodes.
SCOPE = "barnacle_waits"
GRAPH_LIFETIME = 0.1  # Seconds for which one reading of the groups serves all waiting calls.

type _Edge = tuple[bytes, bytes]


class Circles:
    """The edges that the waiting calls of one function have published."""

    def __init__(self, groups: Groups) -> None:
        self._groups = groups
        self._edges: dict[object, set[_Edge]] = {}  # by call
        self._graph: dict[bytes, list[bytes]] = {}
        self._read_at = -math.inf

    def must_fail(
        self, call: object, callers: Collection[bytes], holder: bytes, now: float
    ) -> bool:
        """Publish that a call waits for ``holder``, and return whether it must end a circle."""
        # The scope may be full, or the program may use its name. The call then only waits.
        with suppress(ConfigurationError):
            scope = self._groups.scope(SCOPE)
            edges = self._edges.setdefault(call, set())
            for edge in {(caller, holder) for caller in callers} - edges:
                scope.join(scope.pid, edge)
                edges.add(edge)
            if now >= self._read_at + GRAPH_LIFETIME:
                self._read_at, self._graph = now, _read_graph(scope)

        reached, pending = {holder}, [holder]
        while pending:
            found = {token for token in self._graph.get(pending.pop(), ()) if token < holder}
            pending += found - reached
            reached |= found
        return not reached.isdisjoint(callers)

    def withdraw(self, call: object) -> None:
        """Remove the edges of a call that no longer waits for the same holder."""
        edges = self._edges.pop(call, None)
        if edges and (scope := self._groups.find_scope(SCOPE)) is not None:
            for edge in edges:
                scope.leave(scope.pid, edge)


def _read_graph(scope: Scope) -> dict[bytes, list[bytes]]:
    graph = defaultdict(list)
    for name in scope.names():
        match name:
            case (bytes(waiting), bytes(awaited)):
                graph[waiting].append(awaited)
    return graph
