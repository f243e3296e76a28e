"""Everything that the search takes for granted. It has no other excuse for a violation.

About time:

1. Clocks run at the same rate, and show every pause. All nodes have the same ``failure_timeout``.
2. On a working link, messages and dials take no time, but happen in any order.
3. Each end notices a silent link within ``failure_timeout``, and at most `SKEW` sooner. A pause
   does not prolong that: an overdue connection ends as the process resumes. A reset reaches both
   ends.
4. Cancelled code ends within `CLEANUP`. A pause may have used that time up, so the cleanup of a
   process that was frozen while it held the lock does not count.
5. A process that resumes calls `Machine.was_frozen` before any other code runs. After a
   `LONG_PAUSE`, its driver reports a connection that has closed meanwhile as silent.

About the nodes and the network:

6. All nodes run this version, and none has ``allow_minority``.
7. A refusal does not lie: a port refuses only if its process has ended.
8. All nodes read the same list. A registry lists every process that runs, even across a cut, and
   its answer is at most `STALE_FOR` old.

The functions below exclude the other remaining limits, and name the stalls that the rules accept.
The files ``tests/owners/scenarios/limit_*`` show what happens beyond some of these limits.
"""

from itertools import combinations

from barnacle_trio._beam.protocol.probes import Timeouts
from barnacle_trio._owners.rules import limits

FAILURE_TIMEOUT = Timeouts().failure_timeout
CHECK_INTERVAL = Timeouts().interval
SKEW = Timeouts().probe_after + CHECK_INTERVAL
CLEANUP = FAILURE_TIMEOUT - SKEW - limits.RETURN_TIMEOUT - 0.5
LONG_PAUSE = FAILURE_TIMEOUT * 0.9 - limits.RETURN_TIMEOUT - CHECK_INTERVAL
# Kubernetes caches an answer for 30 s, and the next round of discovery follows within 5.5 s.
STALE_FOR = 35.5


def may_start(world, node):
    """No node starts during a split, or with a list that will not lead it to the others."""
    cluster = world.cluster
    if world.cuts:
        return False
    if node not in cluster.listed:  # It is never listed, so it needs a seed that answers.
        return any(seed in cluster.listed for seed in world.awake)
    # It would take itself for a single host. A stale list can name its previous incarnation.
    return world.listing() != node or not world.running


def may_cut(world):
    """For the same reason, no split begins before a new node has met the others."""
    return not world.newcomers


def may_exit(world, node):
    """Nodes that cannot reach each other, or have yet to meet, do not lose their hub by an exit."""
    is_introducing = node in world.cluster.listed and world.newcomers - set(world.cluster.listed)
    return node not in world.hubs and not is_introducing


def needs_owner(world):
    """Return whether there must be an owner in the end, if no further fault or repair happens.

    That takes a side on which somebody wants the lock, and all nodes reach each other and nobody
    else. If other nodes run, it must have most of those that are listed or want the lock. A tie may
    stall, because the sides need not have seen the same exits.
    """
    cluster = world.cluster
    voters = set(cluster.listed + cluster.contenders) - set(cluster.hidden)
    for node in set(cluster.contenders).intersection(world.awake):
        side = {peer for peer in world.awake if world.reaches(node, peer)}
        others = set(world.running) - side
        is_whole = all(world.reaches(*pair) for pair in combinations(side, 2))
        is_apart = not any(world.reaches(a, b) for a in side for b in others & set(world.awake))
        is_majority = 2 * len(side & voters) > len(voters)
        has_one_cookie = len({peer in cluster.new_cookie for peer in world.running}) == 1
        if is_whole and is_apart and has_one_cookie and (is_majority or not (others or world.cuts)):
            return True
    return False
