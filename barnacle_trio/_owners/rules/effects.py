"""What the machine asks its driver to do. The driver must keep their order."""

from collections.abc import Set
from typing import NamedTuple

from barnacle_trio._base.names import NodeName
from .claim import Claim, Kind
from .inputs import Operation


class Send(NamedTuple):
    """Send a peer an operation. Unless it is a release, pass the answer to `Machine.answered`."""

    peer: NodeName
    operation: Operation
    claim: Claim
    attempt: int


class SendListed(NamedTuple):
    """Send `Operation.LISTED` to a Python peer."""

    peer: NodeName


class Taken(NamedTuple):
    """Code may now run under a lock."""

    claim: Claim


class Refused(NamedTuple):
    """A claim has ended without its lock. ``lacks_peer`` says that this is a client without one."""

    claim: Claim
    lacks_peer: bool = False


class Lost(NamedTuple):
    """Cancel the code under a lock, and release the lock when that code has ended."""

    claim: Claim
    reason: str


class Unanswered(NamedTuple):
    """Log that an attempt has timed out."""

    peers: Set[NodeName]
    kind: Kind


class Full(NamedTuple):
    """Log that blocks wait, because this node holds `MAX_HELD_LOCKS`."""


class Exited(NamedTuple):
    """A peer has exited, or a client has closed its connection."""

    peer: NodeName


class Changed(NamedTuple):
    """`Machine.standing` has changed, or a lost peer is no longer expected."""


type Effect = Send | SendListed | Taken | Refused | Lost | Unanswered | Full | Exited | Changed
