"""Why a node is stopped, and what ends that."""

from enum import Enum, auto
from typing import NamedTuple

from barnacle_trio._base.formatting import one_line
from barnacle_trio._base.names import NodeName
from barnacle_trio._core.loop.listings import Listing
from . import limits

MAX_NAMED_PEERS = 5


class Cause(Enum):
    MINORITY = auto()
    RIVALS = auto()
    DISCOVERY = auto()
    ALONE = auto()
    UNFINDABLE = auto()  # It is alone, and other hosts cannot reach its port mapper.
    EXIT = auto()  # It is no longer stopped, and grants locks, but takes none yet.


class Stop(NamedTuple):
    """A stop of a node. ``connected`` and ``counted`` include the node itself."""

    cause: Cause
    missing: tuple[NodeName, ...]
    connected: int
    counted: int
    since: float
    listing: Listing

    @property
    def reason(self) -> str:
        match self.cause:
            case Cause.MINORITY:
                reached = f"only {self.connected} of {self.counted} nodes can be reached"
                return f"{reached} (missing: {self._names})"
            case Cause.RIVALS:
                return f"nodes that do not connect may still own something (missing: {self._names})"
            case Cause.DISCOVERY:
                return "discovery has not answered yet, and no peer has connected"
            case Cause.ALONE:
                return "this node has just started, and has not met a node on another host"
            case Cause.UNFINDABLE:
                return "nodes on other hosts cannot find this one"
            case Cause.EXIT:
                return f"a peer has exited during a stop, and others are missing ({self._names})"

    @property
    def remedy(self) -> str:
        match self.cause:
            case Cause.MINORITY:
                return f"that ends when they return, or {self._other_end_of_minority}"
            case Cause.RIVALS:
                return "that ends when they connect or exit; they may hang, or have another cookie"
            case Cause.DISCOVERY if self.listing.is_paused:
                return "the barnacle is paused, so resume it"
            case Cause.DISCOVERY:
                return "check the strategy and its source"
            case Cause.ALONE:
                return f"that ends when one connects, or else after {limits.ALONE_TIMEOUT:g} s"
            case Cause.UNFINDABLE:
                return "make this host's port mapper listen on this node's address"
            case Cause.EXIT:
                return "that ends when they return, or after twice failure_timeout"

    @property
    def _other_end_of_minority(self) -> str:
        if self.listing.is_fixed:
            return "when you remove them from the list or set allow_minority"
        if self.listing.is_registry:
            return f"when discovery has omitted them for {self.listing.prune_after:g} s"
        return "when this node restarts"

    @property
    def _names(self) -> str:
        names = ", ".join(one_line(name, 100) for name in self.missing[:MAX_NAMED_PEERS])
        others = len(self.missing) - MAX_NAMED_PEERS
        return f"{names} and {others} more" if others > 0 else names
