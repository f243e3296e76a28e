"""The values that describe a node, its peers and their messages to the machine."""

from enum import Enum, auto
from typing import NamedTuple

from barnacle_trio._base.names import NodeName


class Local(NamedTuple):
    """The settings of the machine's own node.

    Peers disconnect a node that is silent for ``failure_timeout`` seconds, and keep their grants to
    it for as long again. A client does not listen, and has only the peers that it has dialled.
    """

    name: NodeName
    failure_timeout: float
    is_hidden: bool = False
    listens: bool = True
    allow_minority: bool = False

    @property
    def can_stop(self) -> bool:
        return self.listens and not self.allow_minority


class Situation(NamedTuple):
    """What no event reports, so that the driver reads it at each step."""

    is_joining: bool = False  # A barnacle is making its first dials.
    has_joined: bool = False
    is_draining: bool = False
    is_findable: bool = True  # False if other hosts cannot reach this host's port mapper.
    # The peers whose host has accepted a dial that has had no answer yet.
    hanging: frozenset[NodeName] = frozenset()


class Runs(Enum):
    PYTHON = auto()
    BEAM = auto()
    OTHER = auto()  # Such as a C node, which has no locks.


class Peer(NamedTuple):
    """A connected peer. ``creation`` tells the incarnations of its name apart."""

    name: NodeName
    creation: int
    runs: Runs = Runs.PYTHON
    is_hidden: bool = False
    is_client: bool = False

    @property
    def counts(self) -> bool:
        """Whether the peer is part of the quorum."""
        return self.runs is not Runs.OTHER and not self.is_hidden

    @property
    def can_return(self) -> bool:
        """Whether the peer may still own something after its connection has closed."""
        return self.counts or (self.runs is Runs.PYTHON and not self.is_client)

    def votes_for(self, local: Local) -> bool:
        """Return whether a node needs this peer's grants. A visible node asks no hidden one."""
        return self.runs is not Runs.OTHER and (local.is_hidden or not self.is_hidden)


class Ending(Enum):
    """How a connection has ended."""

    EXITED = auto()  # The peer has said goodbye, or a new incarnation of it has connected.
    CLOSED = auto()  # By the peer or the network.
    SILENT = auto()
    DISCONNECTED = auto()  # By the local program or its barnacle.
    LEAVING = auto()  # The local node is leaving the cluster.


class DialOutcome(Enum):
    """What a failed dial shows about a peer."""

    EXITED = auto()  # Its host is up, but it is not.
    REJECTED = auto()  # It runs, and has refused the handshake, as with another cookie.
    STRANGER = auto()  # It is not a node that this one may connect to.
    UNREACHABLE = auto()


class Operation(Enum):
    REQUEST = auto()
    RELEASE = auto()
    # On a new connection, a node first sends `HOLD` for each lock under which code has run, and
    # then `LISTED`, which has no key. The peer can then free the other grants that it has kept.
    HOLD = auto()
    LISTED = auto()


class Answer(Enum):
    GRANTED = auto()
    REFUSED = auto()
    CONFLICT = auto()  # Only for `HOLD`: code has run under that lock there too.
    ABSTAINED = auto()  # The node has no lock server, as a Go node does not.
