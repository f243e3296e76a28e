"""The limits under which the manual allows two owners.

Each function says whether its limit explains an overlap. It looks only at what has really happened,
and not at what the nodes believe, so that a node which counts wrongly has no excuse.
"""

# All durations are in seconds.

# How long a running node takes to notice a cut: `failure_timeout`, and a tick before it.
NOTICE_TIME = 11
# How long nodes take to connect once they can.
MEETING_TIME = 10
# When a node forgets a missing peer.
FORGET_TIME = 60

MAX_CLEANUP_TIME = 0.3


def find_limit(overlap, faults):
    """Return the stated limit that explains an overlap, or None."""
    return next((name for name, explains in LIMITS.items() if explains(overlap, faults)), None)


def _hosts(overlap):
    return {overlap.first.owner.basename, overlap.second.owner.basename}


def _periods(faults, kinds, begin, end, hosts=None):
    return [
        period
        for period in faults.periods
        if period.kind in kinds
        and period.intersects(begin, end)
        and (hosts is None or period.hosts & hosts)
    ]


def _separations(overlap, faults):
    """Return the cuts that can have caused an overlap, unless it has outlasted all faults."""
    begin = overlap.second.begin
    if not _periods(faults, ["cut", "frozen", "blocked"], overlap.end - MEETING_TIME, overlap.end):
        return []
    return _periods(faults, ["cut"], begin - MEETING_TIME, begin, _hosts(overlap))


def _count_visible(faults, at):
    visible = [process for process in faults.cluster.all_processes if not process.is_hidden]
    return sum(process.started_at <= at < process.ended_at for process in visible)


def cleans_up_after_freeze(overlap, faults):
    """The older owner was cancelled as it resumed, but its cleanup takes time."""
    host = {overlap.first.owner.basename}
    freezes = _periods(faults, ["frozen"], overlap.begin - MAX_CLEANUP_TIME, overlap.begin, host)
    return any(overlap.end <= freeze.end + MAX_CLEANUP_TIME for freeze in freezes)


def is_paused_during_cut(overlap, faults):
    """A paused owner cannot react to a cut or a reset, and only counts silence while it runs."""
    pauses = _periods(
        faults, ["frozen", "blocked"], overlap.end - NOTICE_TIME, overlap.end, _hosts(overlap)
    )
    return any(
        _periods(faults, ["cut", "reset"], pause.begin, pause.end, pause.hosts) for pause in pauses
    )


def has_two_nodes(overlap, faults):
    return _count_visible(faults, overlap.second.begin) <= 2 and bool(_separations(overlap, faults))


def starts_beside_paused_peer(overlap, faults):
    """Of two nodes, one starts while the other is paused. To the new node, that is a split."""
    begin = overlap.second.begin
    pauses = _periods(faults, ["frozen", "blocked"], begin, begin, {overlap.first.owner.basename})
    return _count_visible(faults, begin) <= 2 and any(
        process.name == overlap.second.owner
        and pause.begin <= process.started_at <= begin
        and overlap.end <= pause.end + MEETING_TIME
        for pause in pauses
        for process in faults.cluster.all_processes
    )


def has_exit_after_shift(overlap, faults):
    """A node has changed sides and exited, before the older owner could notice that it was gone."""
    since = overlap.second.begin - NOTICE_TIME
    cuts = _periods(faults, ["cut"], since, overlap.second.begin, _hosts(overlap))
    return len(cuts) > 1 and any(
        cuts[-1].begin <= process.ended_at <= overlap.second.begin
        and overlap.end <= cuts[-1].begin + NOTICE_TIME
        for process in faults.cluster.all_processes
    )


def has_node_unknown_to_one_side(overlap, faults):
    """A node has started during a cut or just before it. A static list names a restarted node."""
    is_static = faults.cluster.discovery.__name__ == "static"
    first_starts = {process.host: process for process in reversed(faults.cluster.all_processes)}
    return bool(_separations(overlap, faults)) and any(
        0 < process.started_at <= overlap.second.begin
        and _is_cut_throughout(faults, process.started_at + MEETING_TIME, overlap.second.begin)
        for process in (first_starts.values() if is_static else faults.cluster.all_processes)
    )


def has_forgotten_peer(overlap, faults):
    """Some node has been out of reach for so long that others no longer count it."""
    begin = overlap.second.begin
    return bool(_separations(overlap, faults)) and _is_cut_throughout(
        faults, begin - FORGET_TIME, begin
    )


def _is_cut_throughout(faults, begin, end):
    """Return whether the nodes never had the time to meet between ``begin`` and ``end``."""
    separated_until = begin
    for period in _periods(faults, ["cut", "frozen", "vanished"], begin - MEETING_TIME, end):
        if period.begin <= separated_until:
            separated_until = max(separated_until, period.end + MEETING_TIME)
    return separated_until >= end


LIMITS = {
    "cancelled code continues": cleans_up_after_freeze,
    "a pause during a cut": is_paused_during_cut,
    "a cluster of two splits": has_two_nodes,
    "one of two nodes starts while the other is paused": starts_beside_paused_peer,
    "a node changes sides and exits": has_exit_after_shift,
    "a node starts during a cut": has_node_unknown_to_one_side,
    "a peer was forgotten": has_forgotten_peer,
}
