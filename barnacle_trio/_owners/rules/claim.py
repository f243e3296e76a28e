"""`Claim`, the wish of this node for one lock."""

import math
from collections.abc import Set
from dataclasses import dataclass, field
from enum import Enum, auto

from barnacle_trio._base.names import NodeName
from barnacle_trio._owners.keys import Key
from barnacle_trio.etf import Pid


class Kind(Enum):
    """Each kind of claim has a queue of its own, because a frozen peer can fill one."""

    BLOCK = auto()  # Limited by `MAX_HELD_LOCKS`.
    SINGLE = auto()  # A block or a singleton that makes only one attempt.
    SHARD = auto()
    STRATEGY = auto()  # It cannot wait for discovery, since it is part of that.
    NAMES = auto()  # OTP's lock on global names, which ignores the quorum.


class Stage(Enum):
    QUEUED = auto()  # It is ready for an attempt.
    ASKING = auto()
    BLOCKED = auto()  # It waits for a release of the lock, or for its timer.
    PAUSED = auto()  # It waits for its timer alone.
    HELD = auto()
    LOST = auto()  # The grants stay until the code under the lock has ended, and releases it.
    ENDED = auto()


@dataclass(slots=True, eq=False)
class Claim:
    """The state of one lock on this node, from the wish for it until its release.

    Its creator sets these attributes, and only `Claims` changes the others.

    Attributes:
      owner: the process that holds the lock on behalf of ``requester``, as in ``global:set_lock``.
      waits: if false, the claim ends after one attempt.
      voters: the peers to ask, instead of all that vote. No peer that connects later is asked.
      is_used: whether any code has run under the lock. Set it before that code starts.
    """

    key: Key
    owner: Pid
    requester: Key
    kind: Kind
    waits: bool = True
    voters: Set[NodeName] | None = None
    is_used: bool = False

    stage: Stage = Stage.QUEUED
    attempt: int = 0  # Answers carry this number, so that those to an earlier attempt are ignored.
    awaited: set[NodeName] = field(default_factory=set)
    agreed: dict[NodeName, bool] = field(default_factory=dict)  # False if the node has abstained.
    # The peers that have connected after the lock was taken, and refuse it, and since when.
    refusing: dict[NodeName, float] = field(default_factory=dict)
    unresponsive: Set[NodeName] = frozenset()  # in the last attempt
    failures: int = 0
    rapid_retries: int = 0
    blocked_at: float = -math.inf
    retry_at: float = math.inf

    @property
    def is_taken(self) -> bool:
        return self.stage is Stage.HELD or self.stage is Stage.LOST
