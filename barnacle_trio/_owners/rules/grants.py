"""The locks that this node has granted, and keeps for a while if their owner is lost (rule 2)."""

import math
from collections.abc import Callable, Iterable
from typing import NamedTuple

from barnacle_trio._base.names import NodeName
from barnacle_trio._owners.keys import NAMES_LOCK, Key, term_key
from barnacle_trio.etf import Pid
from . import limits


class _Lock(NamedTuple):
    requester: Key
    owners: list[Pid]


class Grants:
    """A lock is granted to one requester, and is free when the last of its owners has released it.

    ``on_free`` is called with each lock that becomes free.
    """

    def __init__(self, on_free: Callable[[Key], None]) -> None:
        self._on_free = on_free
        self._locks: dict[Key, _Lock] = {}
        self._by_node: dict[str, dict[Pid, set[Key]]] = {}
        self._counts: dict[str, int] = {}  # by node
        # For each peer that was lost, the grants that it has not confirmed since, and their ends.
        self.kept: dict[NodeName, dict[tuple[Key, Pid], float]] = {}
        self.next_deadline = math.inf
        # For a lock that is granted here, the process of a new peer that holds it too, and is next.
        self._successors: dict[Key, Pid] = {}
        self.has_granted = False

    def __len__(self) -> int:
        return len(self._locks)

    def is_free(self, key: Key) -> bool:
        return key not in self._locks

    def is_available(self, key: Key, requester: Key) -> bool:
        lock = self._locks.get(key)
        return lock is None or lock.requester == requester

    def holder(self, key: Key) -> NodeName | None:
        """Return the node of a process to which a lock is granted, or None if it is free."""
        lock = self._locks.get(key)
        return None if lock is None else NodeName(lock.owners[0].node.name)

    def keys_of(self, owner: Pid) -> set[Key]:
        return self._by_node.get(owner.node.name, {}).get(owner, set())

    def acquire(self, key: Key, requester: Key, owner: Pid) -> bool:
        """Grant a lock, unless another requester has it, or the owner's node has too many."""
        if not self.is_available(key, requester):
            return False

        node = owner.node.name
        if key not in self.keys_of(owner):
            count = self._counts.get(node, 0)
            if count >= limits.MAX_GRANTS_PER_NODE:
                return False
            self._counts[node] = count + 1
            self._by_node.setdefault(node, {}).setdefault(owner, set()).add(key)
            self._locks.setdefault(key, _Lock(requester, [])).owners.append(owner)
            self.has_granted = True
        if self.kept:
            self.kept.get(NodeName(node), {}).pop((key, owner), None)
        return True

    def grant_next(self, key: Key, owner: Pid) -> None:
        """Grant a lock to a peer that already holds it, as soon as it is free here.

        A waiter would otherwise take it before that peer asks again, and asks no hidden peer.
        """
        if not self.is_free(key):
            self._successors[key] = owner

    def release(self, key: Key, requester: Key, owner: Pid) -> bool:
        """Remove an owner from a lock. Return False if it was not one."""
        if self._successors and self._successors.get(key) == owner:
            del self._successors[key]
        return self.is_available(key, requester) and self._remove(key, owner)

    def release_all(self, owner: Pid) -> None:
        self._free((key, owner) for key in self.keys_of(owner))

    def _free(self, grants: Iterable[tuple[Key, Pid]]) -> None:
        for key, owner in list(grants):
            self._remove(key, owner)

    def _remove(self, key: Key, owner: Pid) -> bool:
        keys, node = self.keys_of(owner), owner.node.name
        if key not in keys:
            return False

        keys.remove(key)
        self._counts[node] -= 1
        if not self._counts[node]:
            del self._counts[node], self._by_node[node]
        elif not keys:
            del self._by_node[node][owner]

        owners = self._locks[key].owners
        owners.remove(owner)
        if not owners:
            del self._locks[key]
            if (successor := self._successors.pop(key, None)) is not None:
                self.acquire(key, term_key(successor), successor)
            self._on_free(key)
        return True

    # -- Lost peers --------------------------------------------------------------------------------

    def keep(self, peer: NodeName, until: float) -> None:
        """Keep a lost peer's grants until it has had time to notice, and to stop its code."""
        self._successors = {
            key: owner for key, owner in self._successors.items() if owner.node.name != peer
        }
        # The names lock follows OTP's rules, by which every side of a partition continues.
        self._free(grant for grant in self._grants_to(peer) if grant[0] == NAMES_LOCK)
        self._set_kept(peer, dict.fromkeys(self._grants_to(peer), until))

    def free_kept(self, peer: NodeName, *, except_creation: int | None = None) -> None:
        """Free the grants that a peer has not confirmed, apart from those of one incarnation."""
        self._free_kept_if(peer, lambda owner, _until: owner.creation != except_creation)

    def advance(self, now: float) -> None:
        if now >= self.next_deadline:
            for peer in list(self.kept):
                self._free_kept_if(peer, lambda _owner, until: now >= until)

    def _free_kept_if(self, peer: NodeName, is_over: Callable[[Pid, float], bool]) -> None:
        if peer in self.kept:
            kept = self.kept[peer]
            ended = [grant for grant, until in kept.items() if is_over(grant[1], until)]
            for grant in ended:
                del kept[grant]
            self._set_kept(peer, kept)
            self._free(ended)

    def _set_kept(self, peer: NodeName, grants: dict[tuple[Key, Pid], float]) -> None:
        self.kept[peer] = grants
        self.kept = {name: kept for name, kept in self.kept.items() if kept}
        ends = (min(kept.values()) for kept in self.kept.values())
        self.next_deadline = min(ends, default=math.inf)

    def _grants_to(self, peer: NodeName) -> list[tuple[Key, Pid]]:
        return [(key, owner) for owner, keys in self._by_node.get(peer, {}).items() for key in keys]
