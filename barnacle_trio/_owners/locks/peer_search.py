"""Dials absent peers on behalf of locks, singletons and shards, since a node may have no barnacle.

There are two reasons for a dial:

- A peer is *lost* (`Quorum.lost`). If it has exited, its locks are free and it no longer counts.
  Trying its port shows that, and makes no connection that a program without locks would notice.
- A peer is *introduced*: another node has named it, and it might otherwise become a second owner.

The `Dialler` reports each failure to the machine, also that of a dial which somebody else has made.
"""

import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import trio

from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.dial import Dialler
from barnacle_trio._beam.connections.peers import ConnectionManager
from barnacle_trio._owners.rules.limits import MAX_LOST_PEERS
from barnacle_trio._owners.rules.machine import Machine

logger = logging.getLogger("barnacle_trio.node")

# Seconds before each dial after a connection has closed. A process that is being killed can close
# its connections before its port. All of these dials start within `RETURN_TIMEOUT`.
FIRST_DELAYS = (0.02, 0.28, 0.6, 0.9)
# Seconds between later dials of one peer.
REPEAT_DELAY = 2.0
# Lost peers and unknown ones have this many slots each. Otherwise, a list of dead addresses from
# another node would delay the takeover after a crash.
MAX_CONCURRENT_DIALS = 64
# `meet` ignores further names while this many are being dialled or pausing. Callers repeat them.
MAX_INTRODUCTIONS = 100


@dataclass(slots=True)
class _Search:
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    is_introduced: bool = False  # since the last dial


class PeerSearch:
    """Runs at most one task for each absent peer. Call `stop` when it connects or has exited."""

    def __init__(self, machine: Machine, manager: ConnectionManager, dialler: Dialler) -> None:
        self._machine = machine
        self._quorum = machine.quorum
        self._manager = manager
        self._dialler = dialler
        self._searches: dict[NodeName, _Search] = {}
        self._slots_for_lost = trio.Semaphore(MAX_CONCURRENT_DIALS)
        self._slots_for_unknown = trio.Semaphore(MAX_CONCURRENT_DIALS)

    def check_for_crash(self, name: NodeName) -> None:
        """Find out quickly whether a peer whose connection has just closed has exited."""
        if name in self._quorum.lost:
            self._start(name, FIRST_DELAYS)

    def look_for_lost(self, *, is_joining: bool) -> None:
        """Dial the lost peers that hold up an owner, here or elsewhere. Call it regularly."""
        quorum = self._quorum
        for name in [*self._machine.grants.kept, *(quorum.missing if self._lacks_peers() else ())]:
            is_left_to_barnacle = is_joining and quorum.is_only_listed(name)
            if name in quorum.lost and not is_left_to_barnacle:
                self._start(name)

    def meet(self, names: Iterable[NodeName]) -> None:
        """Try once to connect to each node. Like a barnacle, this ignores ``auto_connect``."""
        for name in names:
            self._introduce(name, MAX_INTRODUCTIONS)

    def meet_if_unknown(self, name: NodeName) -> None:
        """Like `meet`, but follow ``auto_connect``, and leave a lost peer to `look_for_lost`."""
        if self._may_auto_connect and name not in self._quorum.lost:
            self._introduce(name, MAX_LOST_PEERS)  # This name will not be repeated.

    def stop(self, name: NodeName) -> None:
        if search := self._searches.pop(name, None):
            search.scope.cancel("the peer has connected or exited")

    def _introduce(self, name: NodeName, limit: int) -> None:
        is_absent = name != self._machine.local.name and name not in self._manager.peers
        if is_absent and len(self._searches) < len(self._quorum.lost) + limit:
            self._start(name).is_introduced = True

    def _start(self, name: NodeName, delays: Sequence[float] = (0.0,)) -> _Search:
        """Dial a peer after each delay, unless it has been dialled within `REPEAT_DELAY`."""
        search, nursery = self._searches.get(name, _Search()), self._manager.nursery
        is_closed = self._manager.phase.is_closed or nursery.cancel_scope.cancel_called
        if name not in self._searches and not is_closed:
            self._searches[name] = search
            nursery.start_soon(self._run, name, search, delays, name=f"look for {name}")
        return search

    @trio.lowlevel.enable_ki_protection  # Ctrl-C must not end the node before its goodbye.
    async def _run(self, name: NodeName, search: _Search, delays: Sequence[float]) -> None:
        with search.scope:
            for delay in delays:
                await trio.sleep(delay)
                await self._dial(name, search)
            await trio.sleep(REPEAT_DELAY)

        if self._searches.get(name) is search:
            del self._searches[name]
            if search.is_introduced:
                self._start(name).is_introduced = True

    async def _dial(self, name: NodeName, search: _Search) -> None:
        async with self._slots_for_lost if name in self._quorum.lost else self._slots_for_unknown:
            is_wanted = search.is_introduced or self._should_reconnect(name)
            search.is_introduced = False
            try:
                if is_wanted and not self._manager.phase.is_draining:
                    await self._dialler.connect(name)
                elif name in self._quorum.lost:  # Discovery may have dropped it in the meantime.
                    await self._dialler.try_port(name)
            except Exception as error:  # Even the user's `allow=` function must not crash the node.
                logger.debug("[%s] is still absent: %s", name, safe_repr(error))

    def _should_reconnect(self, name: NodeName) -> bool:
        return self._may_auto_connect and self._quorum.may_redial(name) and self._lacks_peers()

    @property
    def _may_auto_connect(self) -> bool:
        return self._manager.settings.auto_connect == "always"

    def _lacks_peers(self) -> bool:
        return not self._machine.standing.may_take and self._machine.is_needed(trio.current_time())
