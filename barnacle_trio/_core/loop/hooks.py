"""What a barnacle gets from a `Node`, and what it uses in its place with other transports."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from barnacle_trio._base.errors import PeerUnreachable
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.phase import Phase
from barnacle_trio._core.transport import unwrap_transport
from barnacle_trio._status.tracker import Overview
from .joining import Joining
from .listings import Listings
from .withdrawals import Withdrawals

# Returns the error for a call of ``connect`` that was cancelled after the given number of seconds,
# or None if nothing is known about its dial.
type ExplainTimeout = Callable[[float], PeerUnreachable | None]
# The block of such a context manager contains one call of ``connect``.
type WatchDial = Callable[[], AbstractContextManager[ExplainTimeout]]


@contextmanager
def _watch_nothing() -> Iterator[ExplainTimeout]:
    yield lambda _seconds: None


@dataclass(frozen=True, slots=True)
class NodeHooks:
    """The attribute ``_hooks_`` of a `Node`. The defaults hold for all other transports."""

    overview: Overview  # All barnacles on a transport share it.
    phase: Phase | None = None
    is_draining: Callable[[NodeName], bool] = lambda _peer: False
    joining: Joining = field(default_factory=Joining)
    listings: Listings = field(default_factory=Listings)
    withdrawals: Withdrawals = field(default_factory=Withdrawals)
    listens: bool = True  # Whether other nodes can dial this one.
    watch_dial: WatchDial = _watch_nothing


# The overviews of transports that are not nodes, keyed by `id` because a transport may be
# unhashable. Every owner of an overview also keeps the transport alive, so an id is not reused.
_overviews: WeakValueDictionary[int, Overview] = WeakValueDictionary()


def hooks_of(transport: object, local: NodeName) -> NodeHooks:
    base = unwrap_transport(transport)
    hooks = getattr(base, "_hooks_", None)
    if isinstance(hooks, NodeHooks):
        return hooks
    return NodeHooks(_overviews.setdefault(id(base), Overview(local)))


def dial_watcher_of(transport: object, local: NodeName) -> WatchDial:
    """Return the hook ``watch_dial``, but only for a node that no other transport wraps.

    A wrapper may have spent the time in its own code, so the node's step need not be what hung.
    """
    is_node = hasattr(type(transport), "_hooks_")
    return hooks_of(transport, local).watch_dial if is_node else _watch_nothing
