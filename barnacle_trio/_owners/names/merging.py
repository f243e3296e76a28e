"""The state machine by which a member merges its names with other members, without I/O.

When two members connect, each takes the names lock on all members that it knows. They exchange
their names, resolve conflicts, announce the result to the others, and release the lock. Each then
connects to the members that the other one knows; we say that those were *introduced*. This is
version 8 of the protocol of ``global``, so BEAM nodes take part.

Two Python members that were introduced to each other still compare their names, because a name may
have been registered in the meantime. This comparison locks only the two nodes. If the names differ,
a full merge follows.
"""

import itertools
import math
from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass
from random import Random
from typing import Any, Protocol

from barnacle_trio._base.names import NodeName
from barnacle_trio._owners.rules.limits import retry_delay
from barnacle_trio.etf import Pid
from .messages import (
    VERSION,
    Ack,
    Cancel,
    Connect,
    Exchange,
    InSync,
    Lockers,
    LockSet,
    Message,
    NameChange,
    NewNodes,
    Resolved,
    merge_requester,
)
from .name_table import NameTable

# Seconds that a peer has to complete a merge once we hold the lock, before it is disconnected.
# No node in the cluster can register a name while the lock is held.
MERGE_TIMEOUT = 10.0
# The maximum random delay, in seconds, before a merge, so that two members rarely start together.
MERGE_JITTER = 0.01
# Seconds within which a new peer reveals whether it is a member, and usually shares its names.
SETTLE_TIME = 2.0
# Seconds that a member has to disconnect after being asked to.
DISCONNECT_TIMEOUT = 5.0
# Seconds that an introduced member has to connect; after that, it needs a full merge. A BEAM node
# that claims to share names with this node is disconnected if it is not introduced in this time.
INTRODUCTION_TIMEOUT = 30.0
# The limit on members that were introduced, but are not connected yet.
MAX_INTRODUCED = 10_000


class MergeDriver(Protocol):
    """Performs the I/O for `MergeCoordinator`."""

    def now(self) -> float:
        """Return the current time in seconds, on any clock."""

    def send(self, peer: NodeName, message: Message) -> None:
        """Send a message to a member."""

    def dial(self, node: NodeName, introduced_by: NodeName) -> None:
        """Connect to a member in the background."""

    def close(self, peer: NodeName) -> None:
        """Close the connection to a stalled member, which will then be dialled again."""

    def lock(self, peers: Set[NodeName], requester: Lockers) -> None:
        """Try once to take the names lock, then call `MergeCoordinator.on_lock_result`."""

    def unlock(self) -> None:
        """Release the names lock, and cancel a running `lock`, `compare` or `commit`."""

    def compare(self, peer: NodeName, names: Sequence[Any], *, resolve: bool) -> None:
        """Compare a peer's names with ours, then call `MergeCoordinator.on_compared`.

        ``resolve`` is true if this node, rather than the peer, resolves conflicts.
        """

    def commit(self, peer: NodeName, recipients: Set[NodeName], result: NewNodes) -> None:
        """Apply the result of a merge to our name table, and send it to ``recipients``.

        Calls `MergeCoordinator.on_committed` when done.
        """

    def apply(self, peer: NodeName, result: NewNodes) -> None:
        """Apply the result of a merge between two other members, as announced by ``peer``."""


@dataclass(slots=True, eq=False)
class _Merge:
    """The state of the merge with one peer, from connecting until the merge succeeds."""

    peer: NodeName
    tag: int
    started_at: float
    peer_tag: int = 0
    lockers: Lockers | None = None  # None until the peer's `Connect` arrives.
    is_full: bool = True  # Whether all known members are locked, rather than only the peer.

    # The progress of the current attempt.
    peer_holds_lock: bool = False
    we_hold_lock: bool = False
    peer_exchange: Exchange | None = None
    comparing: bool = False
    local_changes: Sequence[NameChange] | None = None
    peer_resolved: Resolved | None = None
    committing: bool = False

    def reset_attempt(self) -> None:
        self.peer_holds_lock = False
        self.we_hold_lock = False
        self.peer_exchange = None
        self.comparing = False
        self.local_changes = None
        self.peer_resolved = None
        self.committing = False


class MergeCoordinator:
    """Tracks the known members, and merges name tables with one new member at a time.

    ``locker`` is this node's locker process. ``rng`` picks the time and the peer of each merge.
    """

    def __init__(
        self, local_name: NodeName, locker: Pid, names: NameTable, driver: MergeDriver, rng: Random
    ) -> None:
        self._local_name = local_name
        self._locker = locker
        self._names = names
        self._driver = driver
        self._rng = rng
        self._tags = itertools.count(1)

        # The connected members that have the same names as this node.
        self.known: set[NodeName] = set()
        # Maps each connected peer to whether it is a BEAM node.
        self._connected: dict[NodeName, bool] = {}
        # Maps members that are not connected yet to the time of their introduction.
        self._introduction_times: dict[NodeName, float] = {}
        # When to drop peers that were asked to disconnect, or that still need an introduction.
        self._close_deadlines: dict[NodeName, float] = {}

        self._merges: dict[NodeName, _Merge] = {}
        self._current_merge: _Merge | None = None
        self._locked_peers: set[NodeName] = set()  # The peers that the current merge locks.
        self._failures = 0
        # When the current merge times out, or, if there is none, when the next one starts.
        self._merge_deadline = math.inf

    @property
    def next_deadline(self) -> float:
        """The time at which `on_timer` must be called."""
        return min((self._merge_deadline, *self._close_deadlines.values()))

    def is_member(self, peer: NodeName) -> bool:
        """Return whether a connected peer has identified itself as a member."""
        merge = self._merges.get(peer)
        return peer in self.known or (merge is not None and merge.lockers is not None)

    def members(self) -> set[NodeName]:
        return {peer for peer in self._connected if self.is_member(peer)}

    def may_lack_names(self) -> bool:
        """Return whether a new peer or an unmerged member may have names that this node lacks."""
        now = self._driver.now()
        merges = self._merges.values()

        arrivals = (*(merge.started_at for merge in merges), *self._introduction_times.values())
        if any(now - arrived_at < SETTLE_TIME for arrived_at in arrivals):
            return True
        return any(merge.lockers and merge.peer not in self.known for merge in merges)

    def absent(self, max_age: float = math.inf) -> set[NodeName]:
        """Return the members that a peer has told us about, but that are not connected yet.

        Only those that were introduced in the last ``max_age`` seconds are included.
        """
        now = self._driver.now()
        return {node for node, since in self._introduction_times.items() if now - since < max_age}

    # -- events -----------------------------------------------------------------------------------

    def peer_up(self, peer: NodeName, *, is_beam: bool) -> None:
        """Handle a new connection to a peer that may be a member, unless that has been done."""
        if peer in self._connected:
            return
        self._connected[peer] = is_beam

        introduced_at = self._introduction_times.pop(peer, -math.inf)
        if self._driver.now() - introduced_at < INTRODUCTION_TIMEOUT:
            self.known.add(peer)
            if is_beam:
                self._driver.send(peer, InSync())
                return

        merge = _Merge(peer, next(self._tags), self._driver.now(), is_full=peer not in self.known)
        self._merges[peer] = merge
        self._driver.send(peer, Connect(merge.tag, self._locker))

    def peer_gone(self, peer: NodeName) -> None:
        """Handle a connection that was lost or could not be established."""
        self._connected.pop(peer, None)
        self.forget(peer)

    def forget(self, peer: NodeName) -> None:
        """Stop sharing names with a peer, even if it is still connected."""
        self.known.discard(peer)
        self._introduction_times.pop(peer, None)
        self._close_deadlines.pop(peer, None)
        self._drop_merge(peer)

    def expect_disconnect(self, peer: NodeName) -> None:
        """Stop sharing names with a peer that was asked to disconnect.

        If the peer is still connected after `DISCONNECT_TIMEOUT`, this node closes the connection.
        """
        self.forget(peer)
        if peer in self._connected:
            self._close_deadlines[peer] = self._driver.now() + DISCONNECT_TIMEOUT

    def on_timer(self) -> None:
        """Handle expired deadlines: disconnect stalled peers, or start the next merge."""
        now = self._driver.now()
        overdue = [peer for peer, deadline in self._close_deadlines.items() if deadline <= now]
        for peer in overdue:
            del self._close_deadlines[peer]
            self._driver.close(peer)  # Reconnecting restarts the protocol.

        if now < self._merge_deadline:
            return
        self._merge_deadline = math.inf
        if self._current_merge is not None:
            self._driver.close(self._current_merge.peer)
            return

        ready = [merge for merge in self._merges.values() if merge.lockers is not None]
        if ready:
            self._start_attempt(self._rng.choice(ready))

    def on_lock_result(self, held: bool) -> None:
        """Handle the outcome of `MergeDriver.lock`."""
        merge = self._current_merge
        if merge is None:
            return

        # A member that joined while we were locking has not been locked.
        has_required_locks = self.known <= self._locked_peers or not merge.is_full
        if held and has_required_locks:
            merge.we_hold_lock = True
            self._merge_deadline = self._driver.now() + MERGE_TIMEOUT
            self._driver.send(merge.peer, LockSet(self._locker, True, merge.peer_tag))
            self._exchange_if_ready(merge)
            return

        if merge.peer_holds_lock:
            self._refuse(merge)
        self._failures += 1
        self._end_attempt()

    def on_compared(
        self,
        local_changes: Sequence[NameChange],
        peer_changes: Sequence[NameChange],
        *,
        equal: bool,
    ) -> None:
        """Handle the outcome of `MergeDriver.compare`."""
        merge = self._current_merge
        if merge is None:
            return

        if not merge.is_full and not equal:
            # Other members may lack the same names, so start over and lock all of them.
            merge.is_full = True
            self._refuse(merge)
            self._end_attempt()
            return

        merge.local_changes = local_changes
        merge.peer_exchange = None  # It can be large, and is no longer needed.
        known = tuple(sorted(self.known - {merge.peer}))
        resolved = Resolved(peer_changes, known, self._names.external(), merge.peer_tag)
        self._driver.send(merge.peer, resolved)
        self._commit_if_ready(merge)

    def on_committed(self) -> None:
        """Handle the completion of `MergeDriver.commit`."""
        merge = self._current_merge
        if merge is None or merge.peer_resolved is None:
            return

        still_connected = self._merges.get(merge.peer) is merge
        if still_connected:
            self.known.add(merge.peer)
            del self._merges[merge.peer]

        self._failures = 0
        self._introduce(merge.peer_resolved.nodes, merge.peer)
        self._end_attempt()

    def on_message(self, peer: NodeName, message: Message) -> None:
        """Handle a message from a peer's ``global_name_server``."""
        merge = self._merges.get(peer)
        is_beam = self._connected.get(peer)

        match message:
            case NewNodes(nodes=nodes):
                self._introduce(nodes, peer)
                self._driver.apply(peer, message)
            case LockSet(held=True, tag=tag) if merge is None or tag != merge.tag:
                # The message is from an old attempt. Without a reply, the peer would keep the lock.
                self._driver.send(peer, LockSet(self._locker, False, None))
            case Connect() if merge is None and is_beam:
                # We had not been introduced to the peer yet. Our `InSync` ends its attempt.
                pass
            case Connect(version=version) if merge is not None and version < VERSION:
                self._drop_merge(peer)
                self._driver.send(peer, InSync())
            case Connect(tag=tag, locker=locker) if merge is not None and merge.lockers is None:
                if locker.node.name != peer:
                    self._driver.close(peer)
                    return
                merge.peer_tag = tag
                merge.lockers = merge_requester(self._locker, locker)
                self._driver.send(peer, Ack(merge.tag, tag))
                self._schedule_attempt()
            case Connect():
                # The two nodes are out of step. Reconnecting restarts the protocol.
                self._driver.close(peer)
            case Cancel(tag=tag) if merge is not None and tag == merge.tag:
                self._driver.close(peer)
            case InSync() if merge is not None:
                # The peer is a guest, or a BEAM node that another member has told about us. In the
                # second case, that member should soon tell us about the peer too.
                self._drop_merge(peer)
                if is_beam:
                    self._close_deadlines[peer] = self._driver.now() + INTRODUCTION_TIMEOUT
            case LockSet(held=held) if merge is not None:
                self._on_peer_lock(merge, held)
            case Exchange(tag=tag) if merge is not None and tag == merge.tag:
                merge.peer_exchange = message
                self._compare_if_ready(merge)
            case Resolved(tag=tag) if merge is not None and tag == merge.tag:
                merge.peer_resolved = message
                self._commit_if_ready(merge)

    def _introduce(self, nodes: Iterable[NodeName], introduced_by: NodeName) -> None:
        """Add the members that a peer knows, and dial the ones that are not connected."""
        for node in nodes:
            if node == self._local_name or node in self.known or node in self._introduction_times:
                continue

            if node not in self._connected:
                if len(self._introduction_times) < MAX_INTRODUCED:
                    self._introduction_times[node] = self._driver.now()
                    self._driver.dial(node, introduced_by)
                continue

            self.known.add(node)
            self._close_deadlines.pop(node, None)
            is_beam = self._connected[node]
            if is_beam:
                self._drop_merge(node)
                self._driver.send(node, InSync())
            elif node in self._merges and self._merges[node] is not self._current_merge:
                self._merges[node].is_full = False

    # -- the steps of one attempt -----------------------------------------------------------------

    def _schedule_attempt(self) -> None:
        if self._current_merge is not None:
            return
        delay = retry_delay(self._failures, self._rng.random()) if self._failures else 0.0
        self._merge_deadline = self._driver.now() + delay + MERGE_JITTER * self._rng.random()

    def _start_attempt(self, merge: _Merge) -> None:
        if merge.lockers is None:
            return  # The peer's `Connect` has not arrived yet.

        self._current_merge = merge
        self._merge_deadline = math.inf  # Locking has its own timeout.
        if merge.peer not in self.known:
            merge.is_full = True

        self._locked_peers = {merge.peer}
        if merge.is_full:
            self._locked_peers |= self.known
        self._driver.lock(self._locked_peers, merge.lockers)

    def _drop_merge(self, peer: NodeName) -> None:
        merge = self._merges.pop(peer, None)
        # A commit continues without the peer, because the other members need the result.
        if merge is not None and merge is self._current_merge and not merge.committing:
            self._end_attempt()

    def _end_attempt(self) -> None:
        if self._current_merge is not None:
            self._current_merge.reset_attempt()
            self._current_merge = None
            self._driver.unlock()
        self._schedule_attempt()

    def _refuse(self, merge: _Merge) -> None:
        """Tell the peer that we do not hold the names lock, which makes it release the lock too."""
        merge.peer_holds_lock = False
        self._driver.send(merge.peer, LockSet(self._locker, False, merge.peer_tag))

    def _on_peer_lock(self, merge: _Merge, held: bool) -> None:
        merge.peer_holds_lock = held
        if not held:
            if merge is self._current_merge and merge.we_hold_lock and not merge.committing:
                self._failures += 1
                self._end_attempt()
        elif self._current_merge is None:
            self._start_attempt(merge)
        elif merge is self._current_merge:
            self._exchange_if_ready(merge)
        else:
            # We are merging with another peer. Making this one wait could deadlock.
            self._refuse(merge)

    def _exchange_if_ready(self, merge: _Merge) -> None:
        """Send our names once both nodes hold the lock."""
        if merge.we_hold_lock and merge.peer_holds_lock:
            self._driver.send(merge.peer, Exchange(self._names.encoded(), merge.peer_tag))
            self._compare_if_ready(merge)

    def _compare_if_ready(self, merge: _Merge) -> None:
        """Start the comparison once both nodes hold the lock and the peer's names have arrived."""
        both_hold_lock = merge.we_hold_lock and merge.peer_holds_lock
        if both_hold_lock and merge.peer_exchange is not None and not merge.comparing:
            merge.comparing = True
            resolve = self._local_name < merge.peer
            self._driver.compare(merge.peer, merge.peer_exchange.names, resolve=resolve)

    def _commit_if_ready(self, merge: _Merge) -> None:
        """Commit the merge once both nodes have finished comparing their name tables."""
        resolved = merge.peer_resolved
        if merge.local_changes is None or resolved is None or merge.lockers is None:
            return

        changes = (*merge.local_changes, *resolved.changes)
        nodes = (merge.peer, *resolved.nodes)
        result = NewNodes(changes, resolved.external, nodes, merge.lockers)
        recipients = self.known - {merge.peer} if merge.is_full else set()

        merge.committing = True
        self._driver.commit(merge.peer, recipients, result)
