"""The clusters and the budgets of faults that are searched."""

from .search import Budget


def opening(cluster, starts="", then=()):
    """Return a scenario that starts nodes in turn. The first contender gets the lock, if it can."""
    lines = [line for node in starts for line in (f"start {node}", "sleep 40")]
    return "\n".join([f"cluster {cluster}", *lines, *then])


TWO = "nodes=ab contenders=ab listed=ab"
THREE = "nodes=abc contenders=ab listed=abc"
THREE_CONTENDERS = "nodes=abc contenders=abc listed=abc"
FOUR = "nodes=abcd contenders=ac listed=abcd"
SEED = "nodes=abc contenders=bc listed=a"
CALLERS = "nodes=abc contenders=c listed=c"
HIDDEN = "nodes=abc contenders=ac listed=ab hidden=c"
REGISTRY = " discovery=registry"

# In these, the node that wins a tie has been cut off for so long that it has freed its grant.
A_IS_STOPPED = opening(THREE, "bac", ["cut a bc", "sleep 80"])
C_HAS_MOVED = opening(THREE, "bac", ["cut a bc", "sleep 80", "cut b c", "heal a c"])
ALL_APART = opening(THREE, "bac", ["cut a bc", "sleep 80", "cut b c", "sleep 80"])

QUICK = {
    "two start": (opening(TWO), Budget(starts=3, exits=1)),
    "two split": (opening(TWO, "ba"), Budget(splits=2, heals=2)),
    "two exit": (opening(TWO, "ba"), Budget(exits=1, releases=1)),
    "two freeze": (opening(TWO, "ba"), Budget(splits=1, freezes=1)),
    "two restart": (opening(TWO, "ba"), Budget(starts=1, exits=1, freezes=1)),
    "two stale": (opening(TWO + REGISTRY), Budget(starts=2, stale_lists=1)),
    "two cookies": (opening(TWO + " new_cookie=a", "b"), Budget(starts=1, exits=1)),
    "three split": (opening(THREE, "bac"), Budget(splits=1, heals=1)),
    "three exit": (opening(THREE, "bac"), Budget(splits=1, exits=1)),
    "three links": (opening(THREE, "bac"), Budget(links=2)),
    "three freeze": (opening(THREE_CONTENDERS, "abc"), Budget(freezes=1)),
    "three moved": (C_HAS_MOVED, Budget(exits=1)),
    "three apart": (ALL_APART, Budget(heals=1)),
    "three seed": (opening(SEED, "ab"), Budget(starts=1, exits=1)),
    "three callers": (opening(CALLERS, "cab"), Budget(splits=1)),
    "three hidden": (opening(HIDDEN, "abc"), Budget(splits=1, releases=1)),
    "four split": (opening(FOUR, "cabd"), Budget(splits=1)),
}

# The smaller ones come first.
LARGE = {
    "three, exit and freeze": (opening(THREE, "bac"), Budget(exits=1, freezes=1)),
    "three, registry": (opening(THREE + REGISTRY, "bac"), Budget(splits=1, exits=1)),
    "three, seed": (opening(SEED, "a"), Budget(starts=2, exits=1)),
    "three, split and freeze": (opening(THREE, "bac"), Budget(splits=1, freezes=1)),
    "two, many splits": (opening(TWO, "ba"), Budget(splits=3, heals=3, releases=1)),
    "two, heal and freeze": (opening(TWO, "ba"), Budget(splits=1, heals=1, freezes=1)),
    "two, two freezes": (opening(TWO, "ba"), Budget(splits=1, freezes=2)),
    "two, restart and freeze": (opening(TWO, "ba"), Budget(starts=1, exits=1, splits=1, freezes=1)),
    "two, registry": (opening(TWO + REGISTRY), Budget(starts=3, exits=1, stale_lists=1)),
    "four, exit": (opening(FOUR, "cabd"), Budget(splits=1, exits=1)),
    "three, one stopped": (A_IS_STOPPED, Budget(splits=1, heals=1, exits=1)),
    "three, frozen start": (opening(THREE + REGISTRY, "b"), Budget(starts=2, freezes=1)),
    "three, hidden": (opening(HIDDEN, "abc"), Budget(splits=1, exits=1)),
    "three, seed and split": (opening(SEED, "abc"), Budget(splits=1, exits=1)),
    "four, two splits": (opening(FOUR, "cabd"), Budget(splits=2)),
    "three, two splits": (opening(THREE, "bac"), Budget(splits=2, heals=1)),
    "three, links": (opening(THREE, "bac"), Budget(links=2, heals=1)),
    "three, restart": (opening(THREE_CONTENDERS, "bac"), Budget(starts=1, exits=1)),
    "three, cold start": (opening(THREE + REGISTRY), Budget(starts=3, stale_lists=1)),
    "four, heal": (opening(FOUR, "cabd"), Budget(splits=1, heals=1)),
}
