"""Remembers the functions whose last worker was lost, which would otherwise just vanish."""

from functools import lru_cache
from typing import NamedTuple

import trio

from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.processes.groups import Groups
from barnacle_trio._beam.protocol import pg
from barnacle_trio._calls.jobs.protocol import SCOPE
from barnacle_trio._calls.remote.protocol import NAME_PREFIX
from barnacle_trio._calls.table.report import MAX_FUNCTIONS, MAX_LOST_FUNCTIONS, Lost
from barnacle_trio._core.transport import PeerDown
from barnacle_trio.etf import Atom

RETENTION = 3600.0  # seconds for which a function counts as lost, unless it is served again
# A program that crashes withdraws its functions while it unwinds. Its connections end at most this
# many seconds later.
MAX_UNWIND_SECONDS = 15.0


class _Withdrawal(NamedTuple):
    function: str
    worker: NodeName
    at: float


class LostFunctions:
    """Follows the ``pg`` groups of functions. It sees nothing until the node uses their scope."""

    def __init__(self, groups: Groups) -> None:
        self._groups = groups
        # The last peer that has left each group, whatever the reason.
        self._withdrawals = BoundedDict[pg.Key, _Withdrawal](MAX_FUNCTIONS)
        self._lost = BoundedDict[pg.Key, _Withdrawal](MAX_LOST_FUNCTIONS)
        groups.watch_departures(SCOPE, self._record_withdrawal)

    def _record_withdrawal(self, peer: NodeName, group: pg.Key) -> None:
        if function := function_of(group):
            self._withdrawals[group] = _Withdrawal(function, peer, trio.current_time())

    def record_peer_down(self, change: PeerDown, *, has_crashed: bool) -> None:
        """Record the end of a connection, after the peer was removed from its groups.

        A peer that ``has_crashed`` is reported as ``left`` if no barnacle wants it.
        """
        if not has_crashed and change.reason not in ("lost", "silent", "replaced"):
            return

        earliest = trio.current_time() - MAX_UNWIND_SECONDS
        for group, withdrawal in self._withdrawals.items():
            is_cause = withdrawal.worker == change.node and withdrawal.at >= earliest
            if is_cause and not self._is_served(group):
                self._lost[group] = withdrawal

    def update(self, now: float) -> None:
        """Forget the functions that are served again, or were lost long ago."""
        for group, withdrawal in tuple(self._lost.items()):
            if now - withdrawal.at > RETENTION or self._is_served(group):
                del self._lost[group]

    def current(self) -> list[Lost]:
        now = trio.current_time()
        self.update(now)
        return [Lost(name, worker, now - at) for name, worker, at in self._lost.values()]

    def _is_served(self, group: pg.Key) -> bool:
        return self._groups.scope(SCOPE).has_members(group)


def function_of(group: pg.Key) -> str | None:
    """Return the name of the function whose workers are in a group, if there is one."""
    is_candidate = len(group) < 1024 and NAME_PREFIX.encode() in group
    return _decode_function(group) if is_candidate else None


@lru_cache(4 * MAX_FUNCTIONS)
def _decode_function(group: pg.Key) -> str | None:
    match pg.name_of(group):
        case Atom(name) if name.startswith(NAME_PREFIX):
            return name.removeprefix(NAME_PREFIX)
        case (Atom("stream"), Atom(name)) if name.startswith(NAME_PREFIX):
            return name.removeprefix(NAME_PREFIX)
    return None
