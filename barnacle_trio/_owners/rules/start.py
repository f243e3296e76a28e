"""Keeps a node that has just started from taking locks, until it knows its cluster (rule 7)."""

import math
from collections.abc import Set

from barnacle_trio._base.names import NodeName
from barnacle_trio._base.validation import is_local
from barnacle_trio._core.loop.listings import Listing
from . import limits
from .inputs import Local, Situation


class Start:
    """Call `update` after any event.

    Attributes:
      awaits_discovery: no peer has connected, and discovery has never answered.
      is_alone: no peer on another host has connected, and discovery does not confirm that there is
        none. Its answer can be older than this node, and a network that is not ready refuses dials.
    """

    def __init__(self, local: Local) -> None:
        self._local = local
        self._is_new = local.can_stop and not is_local(local.name.host)
        self._has_met_peer = False
        self._alone_until = math.inf
        self.awaits_discovery = False
        self.is_alone = False
        self.next_deadline = math.inf

    def record_peers_of(self, peer: NodeName) -> None:
        """Record that a peer has named its peers, after which an unlisted node knows enough."""
        self._is_new &= not self._is_elsewhere(peer)

    def update(
        self, now: float, situation: Situation, listing: Listing, peers: Set[NodeName]
    ) -> None:
        self._has_met_peer |= bool(peers)
        # A barnacle that a drain has ended will never answer, which does not make the node alone.
        is_unanswered = listing.is_unanswered or (self.awaits_discovery and situation.is_draining)
        self.awaits_discovery = self._local.can_stop and is_unanswered and not self._has_met_peer

        self.is_alone = False
        if self._is_new and listing.has_answered:
            self._alone_until = min(self._alone_until, now + limits.ALONE_TIMEOUT)
            if any(map(self._is_elsewhere, peers)):
                # Nobody will dial an unlisted node, so it is alone again if this peer exits early.
                self._is_new = not listing.includes_local(self._local.name)
            else:
                self._is_new = self.is_alone = self._may_have_peers(now, situation, listing, peers)
        is_timed = self.is_alone and now < self._alone_until
        self.next_deadline = self._alone_until if is_timed else math.inf

    def _may_have_peers(
        self, now: float, situation: Situation, listing: Listing, peers: Set[NodeName]
    ) -> bool:
        is_early = now < self._alone_until
        if any(map(self._is_elsewhere, listing.nodes)):
            return is_early or not situation.is_findable
        # An empty answer may only be an old one, unless the source would list this node itself.
        return is_early and not (listing.nodes or listing.is_open or listing.is_fixed or peers)

    def _is_elsewhere(self, name: NodeName) -> bool:
        return name.host != self._local.name.host and not is_local(name.host)
