"""What the children of `supervise` and the nodes of a program know about each other.

A child must not be restarted for ever on a node that has drained, or the program would never exit.
But `supervise` is not given a node. So each node has a `NodeLifetime`, and each child has a
`ChildContext`, which the node finds through a context variable.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from math import inf
from weakref import WeakSet

import trio

from barnacle_trio._base.errors import leaf_exceptions
from barnacle_trio._base.phase import Phase
from .restarts import MAX_RESTART_DELAY

DRAINED_TIMEOUT = 10.0  # seconds that children have to end after a drain has interrupted a sibling

# What a mailbox, a barnacle, a subscription or a channel of events raises after a drain.
_CLOSED_ERRORS = (trio.ClosedResourceError, trio.EndOfChannel)

# The supervised children that contain the current task, outermost first.
_enclosing_children: ContextVar[tuple[ChildContext, ...]] = ContextVar("children", default=())
_open_nodes: trio.lowlevel.RunVar[tuple[NodeLifetime, ...]] = trio.lowlevel.RunVar(
    "open nodes", default=()
)


class NodeLifetime:
    """Tells supervisors when a node leaves. Create it in the task that opens the node."""

    def __init__(self, phase: Phase) -> None:
        self.phase = phase
        self.openers = _enclosing_children.get()
        self.is_stopped_by_signal = False  # Its block of `Node.drain_on_signal` got a signal.
        self._has_block_finished = False

    @property
    def is_leaving(self) -> bool:
        """Whether the node ends on purpose. After a crash, the program may open another one."""
        return self.phase.is_draining or self._has_block_finished

    @contextmanager
    def as_open(self) -> Iterator[None]:
        """Count the node among the program's open nodes during the block, even after its drain."""
        _open_nodes.set((*_open_nodes.get(), self))
        try:
            yield
            self._has_block_finished = True
        finally:
            _open_nodes.set(tuple(node for node in _open_nodes.get() if node is not self))

    def record_use(self) -> None:
        """Record that the current task cannot do its work without this node."""
        for child in _enclosing_children.get():
            child.used_nodes.add(self)


class ChildContext:
    """Decides whether a child of `supervise` has lost its node, so that no restart can work."""

    def __init__(self) -> None:
        self._ancestors = _enclosing_children.get()
        self._nodes_at_start = _open_nodes.get()
        self._is_supervised = False
        self.is_stopped_by_signal = False  # It contains the block of `Node.drain_on_signal`.
        # These describe the latest run.
        self.used_nodes: WeakSet[NodeLifetime] = WeakSet()
        self.working_since = 0.0
        self._ended_as_after_drain = False

    @contextmanager
    def as_current(self) -> Iterator[None]:
        """Mark the tasks that start in the block as parts of this child."""
        token = _enclosing_children.set((*self._ancestors, self))
        self._is_supervised = True
        try:
            yield
        finally:
            self._is_supervised = False
            _enclosing_children.reset(token)

    def record_start(self, now: float) -> None:
        self.used_nodes.clear()
        self.working_since = now

    def record_end(self, error: Exception | None) -> None:
        self._ended_as_after_drain = error is None or is_closed_error(error)

    def has_lost_its_node(self) -> bool:
        if self.is_stopped_by_signal:
            return True

        open_nodes = _open_nodes.get()
        if all(node.is_leaving for node in open_nodes):
            lost = [node for node in self.used_nodes if node.is_leaving]
            # A child can also use a node through another object, such as a mailbox. With no node
            # left, the way in which it has ended is evidence enough.
            if self._ended_as_after_drain:
                known_nodes = (*self._nodes_at_start, *open_nodes)
                lost += (node for node in known_nodes if node.phase.is_draining)
        else:
            # The program goes on. It may replace a node that it has closed without a drain.
            lost = [node for node in self.used_nodes if node.phase.is_draining]
        return not all(map(self._may_get_replacement, lost))

    def _may_get_replacement(self, node: NodeLifetime) -> bool:
        """Return whether this child, or one that runs beside it, may open the node again."""
        # An ancestor is different: it can be restarted only after this child has ended.
        openers = (child for child in node.openers if child not in self._ancestors)
        return any(child._is_supervised and not child.is_stopped_by_signal for child in openers)


def enclosing_children() -> tuple[ChildContext, ...]:
    """Return the supervised children that contain the current task."""
    return _enclosing_children.get()


def is_closed_error(error: Exception) -> bool:
    """Return whether an exception says only that something was closed."""
    return all(isinstance(leaf, _CLOSED_ERRORS) for leaf in leaf_exceptions(error))


def record_standby(until: float) -> None:
    """Record that the current task has only waited for its singleton job until the given time."""
    for child in _enclosing_children.get():
        child.working_since = until


class DrainWatch:
    """Notices when children keep a drained program running, although it can no longer work.

    A drained node has no status, so nobody would see that a child is gone or keeps crashing.
    """

    def __init__(self) -> None:
        self._interrupted = trio.Event()
        self._has_lost_child = False
        self._has_signalled_child = False
        self._last_end_at = -inf

    @property
    def is_stopped_by_signal(self) -> bool:
        """Whether the program drains because it was asked to exit."""
        has_signalled_node = any(node.is_stopped_by_signal for node in _open_nodes.get())
        return self._has_signalled_child or has_signalled_node

    def record_signalled_end(self) -> None:
        """Record the end of a child whose block of `Node.drain_on_signal` got a signal."""
        self._has_signalled_child = True
        self._interrupted.set()

    def record_end(self, *, has_lost_its_node: bool) -> None:
        """Record the end of a child that is normally restarted."""
        self._has_lost_child |= has_lost_its_node
        self._last_end_at = trio.current_time()
        if has_lost_its_node or _draining_nodes():
            self._interrupted.set()

    async def wait_for_timeout(self) -> None:
        """Return `DRAINED_TIMEOUT` seconds after the drain, if a child is lost or keeps ending."""
        while True:
            await self._interrupted.wait()
            self._interrupted = trio.Event()
            await _wait_for_drains()

            await trio.sleep(DRAINED_TIMEOUT)
            if self._has_signalled_child:  # The program must exit, even if another node stays open.
                await _wait_for_drains()
                return
            are_all_closed = all(node.phase.is_closed for node in _open_nodes.get())
            keeps_ending = trio.current_time() - self._last_end_at <= MAX_RESTART_DELAY
            if are_all_closed and (self._has_lost_child or (keeps_ending and _draining_nodes())):
                return


async def _wait_for_drains() -> None:
    await trio.lowlevel.checkpoint()
    for node in _draining_nodes():
        await node.phase.wait_closed()


def _draining_nodes() -> list[NodeLifetime]:
    """Return the open nodes that are draining or have drained."""
    return [node for node in _open_nodes.get() if node.phase.is_draining]
