"""The locking algorithm of OTP's ``global``, without I/O.

Each node grants locks only for itself, so a cluster-wide lock needs the consent of all nodes. The
node with the greatest name is asked first, and the others only if it agrees. This lets one of
several contenders win; otherwise each might lock some of the nodes, and none all of them.
"""

from collections.abc import Iterable, Set
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any

from barnacle_trio._base.names import NodeName
from barnacle_trio._base.rates import backoff
from barnacle_trio.etf import Atom, Pid
from barnacle_trio.etf._encode import canonical

# The limit on locks that one node's processes can hold here. A lock counts once per owner.
MAX_LOCKS_PER_NODE = 21_000
# Longer keys are replaced by their digest, so that peers cannot exhaust memory.
MAX_KEY_BYTES = 64

# Bounds, in seconds, of the delay before a failed attempt is retried.
INITIAL_RETRY_DELAY = 0.008
MAX_RETRY_DELAY = 1.0

# The name of the OTP module, and also the resource of the names lock.
GLOBAL = Atom("global")
# The registered name of that module's process on each node.
GLOBAL_NAME_SERVER = Atom("global_name_server")

# Identifies a resource, requester or name. Keys are equal if Erlang considers the terms identical.
type Key = bytes


def term_key(term: Any) -> Key:
    """Return bytes that identify a term, for use as a dict key.

    Raises `EncodeError` if the term is invalid, too large or too deeply nested.
    """
    return encoded_key(canonical(term))


def encoded_key(encoded: bytes) -> Key:
    """Like `term_key`, but for a term that is already in its canonical encoding."""
    if len(encoded) <= MAX_KEY_BYTES:
        return encoded
    return b"sha256" + sha256(encoded).digest()


def retry_delay(failures: int, jitter: float) -> float:
    """Return the seconds to wait before a retry. ``jitter`` is a random number from 0 to 1."""
    return jitter * backoff(failures + 1, INITIAL_RETRY_DELAY, MAX_RETRY_DELAY)


@dataclass(slots=True, eq=False)
class _Lock:
    requester: Key
    owners: set[Pid] = field(default_factory=set)


class LockTable:
    """The locks that this node has granted. A lock is free when its last owner releases it."""

    def __init__(self) -> None:
        self._locks: dict[Key, _Lock] = {}
        self._resources_by_owner: dict[Pid, set[Key]] = {}
        self._count_by_node: dict[Atom, int] = {}

    def is_free(self, resource: Key) -> bool:
        return resource not in self._locks

    def owner_node(self, resource: Key) -> Atom | None:
        """Return the node of a process to which a lock is granted, or None if it is free."""
        lock = self._locks.get(resource)
        return None if lock is None else next(iter(lock.owners)).node

    def owns(self, resource: Key, owner: Pid) -> bool:
        return resource in self._resources_by_owner.get(owner, ())

    def acquire(self, resource: Key, requester: Key, owner: Pid) -> bool:
        """Try to grant a lock, and return whether it was granted.

        It is refused if another requester holds it, or if the owner's node holds too many locks.
        """
        lock = self._locks.get(resource)
        if lock is not None:
            if lock.requester != requester:
                return False
            if owner in lock.owners:
                return True

        count = self._count_by_node.get(owner.node, 0)
        if count >= MAX_LOCKS_PER_NODE:
            return False

        if lock is None:
            lock = _Lock(requester)
            self._locks[resource] = lock
        lock.owners.add(owner)
        self._resources_by_owner.setdefault(owner, set()).add(resource)
        self._count_by_node[owner.node] = count + 1
        return True

    def release(self, resource: Key, requester: Key, owner: Pid) -> bool:
        """Remove an owner from a lock, and return whether this freed the lock."""
        lock = self._locks.get(resource)
        if lock is None or lock.requester != requester or owner not in lock.owners:
            return False
        return self._remove_owner(resource, owner)

    def release_all(self, owner: Pid) -> list[Key]:
        """Release all locks of a process, and return the resources that this freed."""
        resources = tuple(self._resources_by_owner.get(owner, ()))
        return [resource for resource in resources if self._remove_owner(resource, owner)]

    def _remove_owner(self, resource: Key, owner: Pid) -> bool:
        resources = self._resources_by_owner[owner]
        resources.discard(resource)
        if not resources:
            del self._resources_by_owner[owner]

        self._count_by_node[owner.node] -= 1
        if not self._count_by_node[owner.node]:
            del self._count_by_node[owner.node]

        lock = self._locks[resource]
        lock.owners.discard(owner)
        if lock.owners:
            return False
        del self._locks[resource]
        return True


class LockAttempt:
    """The state of one attempt to acquire a lock on all nodes.

    `start`, `on_reply`, `peer_up` and `peer_gone` return the nodes to ask for the lock next. The
    attempt stays active while the lock is held: a node that connects later is asked too, so that it
    refuses other contenders.

    Nodes that were ``unresponsive`` in the previous attempt are asked first, so that no other node
    stays locked while the attempt waits for them.
    """

    def __init__(
        self,
        local_name: NodeName,
        peers: Iterable[NodeName],
        unresponsive: Set[NodeName] = frozenset(),
    ) -> None:
        self._local_name = local_name
        self._unresponsive = unresponsive
        self._nodes_to_ask = {local_name, *peers}
        self.awaiting_reply: set[NodeName] = set()
        self._granted: set[NodeName] = set()
        # Whether all nodes granted the lock. None while the outcome is open.
        self.held: bool | None = None

    @property
    def is_granted_by_peer(self) -> bool:
        """Whether some connected peer refuses the lock to other contenders."""
        return any(node != self._local_name for node in self._granted)

    def start(self) -> Set[NodeName]:
        """Start the attempt, and return the nodes to ask for the lock first."""
        first = self._nodes_to_ask & self._unresponsive
        if not first:
            first = {max(self._nodes_to_ask)}
        self._nodes_to_ask -= first
        return self._ask(first)

    def on_reply(self, node: NodeName, granted: bool) -> Set[NodeName]:
        if node not in self.awaiting_reply:
            return frozenset()

        self.awaiting_reply.discard(node)
        if granted:
            self._granted.add(node)
        elif self.held is None:
            self.held = False
        return self._advance()

    def peer_up(self, node: NodeName) -> Set[NodeName]:
        self._nodes_to_ask.add(node)
        return self._advance()

    def peer_gone(self, node: NodeName) -> Set[NodeName]:
        """Stop requiring a disconnected node's consent. That node releases the lock by itself."""
        for nodes in (self._nodes_to_ask, self.awaiting_reply, self._granted):
            nodes.discard(node)
        return self._advance()

    def abort(self) -> Set[NodeName]:
        """End the attempt, and return the nodes that must release the lock.

        This includes nodes that have not replied yet, since they may have granted it.
        """
        self.held = False
        nodes = self.awaiting_reply | self._granted
        self.awaiting_reply = set()
        self._granted = set()
        return nodes

    def _advance(self) -> Set[NodeName]:
        if self.held is False:
            return frozenset()
        if self.held is None and self.awaiting_reply:
            return frozenset()
        if not self._nodes_to_ask:
            self.held = True
            return frozenset()

        remaining = self._nodes_to_ask
        self._nodes_to_ask = set()
        return self._ask(remaining)

    def _ask(self, nodes: set[NodeName]) -> Set[NodeName]:
        self.awaiting_reply |= nodes
        return frozenset(nodes)
