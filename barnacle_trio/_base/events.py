"""The events and results that a barnacle reports. All of them are immutable."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from .dataclasses import pickle_by_name
from .errors import DiscoveryError
from .formatting import repr_without_url_secrets
from .names import NodeName

DownReason = Literal["lost", "silent", "left", "closed_by_us", "pruned", "replaced"]
"""Why a node is down.

- ``lost``: the connection broke, or the peer crashed.
- ``silent``: the peer did not answer for too long.
- ``left``: the peer announced that it is leaving the cluster.
- ``closed_by_us``: this program disconnected it.
- ``pruned``: this barnacle disconnected it, because discovery no longer lists it. Or the node
  counted only while discovery was down, and its connection stays open.
- ``replaced``: the peer restarted, and its new incarnation connected.
"""


@pickle_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class RefreshResult:
    """The result of one round of discovering, connecting and pruning nodes.

    - ``nodes``: the nodes of this barnacle that are connected at the end of the round.
    - ``connected``: the nodes that the barnacle connected since the previous round. A periodic
      round does not wait for its connection attempts, so the next round reports their results.
    - ``disconnected``: the nodes that this round pruned.
    - ``failed``: an error for each node that could not be connected or disconnected so far, and for
      each invalid node name that the strategy returned.
    - ``discovery_error``: the reason why discovery was partial, or None if it was complete.
    """

    nodes: frozenset[NodeName] = frozenset()
    connected: frozenset[NodeName] = frozenset()
    disconnected: frozenset[NodeName] = frozenset()
    failed: Mapping[str, Exception] = field(default_factory=dict)
    discovery_error: DiscoveryError | None = None

    __repr__ = repr_without_url_secrets


# If this class had `__match_args__`, pyright would ignore those of its subclasses.
@pickle_by_name
@dataclass(frozen=True, slots=True, kw_only=True, match_args=False)
class Event:
    """The base class of all events.

    ``barnacle`` is the name of the barnacle. ``at`` is the time on Trio's clock, in seconds.
    """

    barnacle: str
    at: float


@pickle_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class NodeUp(Event):
    """A node joined ``Barnacle.nodes``."""

    __match_args__ = ("node",)
    node: NodeName


@pickle_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class NodeDown(Event):
    """A node left ``Barnacle.nodes``."""

    __match_args__ = ("node", "reason")
    node: NodeName
    reason: DownReason


@pickle_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class Refreshed(Event):
    """A discovery round has ended, and the strategy gave a complete or partial list of nodes."""

    __match_args__ = ("result",)
    result: RefreshResult


@pickle_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class RefreshFailed(Event):
    """Discovery failed. No node was pruned, and the last successful result stays in use."""

    __match_args__ = ("error",)
    error: Exception

    __repr__ = repr_without_url_secrets


@pickle_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class Paused(Event):
    """Discovery is paused until ``resume()`` or ``refresh()`` is called. Connections stay open."""


@pickle_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class Resumed(Event):
    """The barnacle has resumed discovery after a pause."""


@pickle_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class Draining(Event):
    """The barnacle is leaving the cluster."""


@pickle_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class ShutDown(Event):
    """The barnacle has ended. This is its last event.

    Forget all of its nodes. If a `barnacle_child` is restarted, the same listener gets a `NodeUp`
    for each connected node, but no `NodeDown` for a node that was lost in between.
    """


@pickle_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class Restarted(Event):
    """The discovery task crashed and was restarted with its state. Connections stayed open."""

    __match_args__ = ("error",)
    error: Exception

    __repr__ = repr_without_url_secrets


@pickle_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class Missed(Event):
    """``count`` events did not fit into this listener's buffer.

    ``nodes`` is the value of ``Barnacle.nodes`` after the lost events. To catch up, replace your
    own set of nodes with it, and then apply the events that follow.
    """

    __match_args__ = ("count", "nodes")
    count: int
    nodes: frozenset[NodeName]


type PeerState = Literal["connected", "connecting", "backing_off", "quarantined", "missing", "gone"]
type BarnacleState = Literal["running", "paused", "draining", "closed"]
