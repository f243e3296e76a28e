"""The limits of ownership. All durations are in seconds.

Safety rests on one inequality. When a connection breaks, the node on the smaller side must have
cancelled its locks before the other side frees their grants::

    how much later it notices the break  +  return_timeout()  <  failure_timeout

Two nodes notice silence within one probe interval and one check of each other, which is at most
half of ``failure_timeout``. What remains of the right side is the time in which cancelled code can
clean up: 3.5 s by default, and never less than three tenths of ``failure_timeout``.
"""

from barnacle_trio._base.rates import backoff

# -- Safety ----------------------------------------------------------------------------------------

# A closed connection may return for this long, and meanwhile helps to keep a lock (rule 3). A
# starting node waits as long for a listed peer (rule 6).
RETURN_TIMEOUT = 2.0
# A node must run for this long without a stop before it forgets a missing peer that is not listed
# (rule 5). It fears a listed peer that hangs for as long (rule 6).
FORGET_AFTER = 60.0
# For this long, a node may be alone only because it is new (rule 7): Kubernetes' name servers cache
# an answer for 30 s, and the next round of discovery follows within 5.5 s.
ALONE_TIMEOUT = 36.0
# A new BEAM peer that refuses a held lock for this long counts as a second holder (rule 9).
MAX_ATTEMPT_DURATION = 1.0

# -- Progress --------------------------------------------------------------------------------------

# An attempt fails if a connected node has not replied after this time. The other nodes then get
# their grants back, so that the attempt does not block other contenders.
REPLY_TIMEOUT = 10.0
# The bounds of the delay before a failed attempt is retried.
INITIAL_RETRY_DELAY = 0.008
MAX_RETRY_DELAY = 1.0
# A retry is *rapid* if it starts within this time of the failure. After so many rapid retries in a
# row, a contender backs off.
RAPID_RETRY_INTERVAL = 0.01
MAX_RAPID_RETRIES = 10
# A stopped node reports its stop, and looks for its peers, for this long after refusing a lock.
NEEDED_AFTER_REFUSAL = 10.0

# -- Sizes -----------------------------------------------------------------------------------------

# Of each kind. Further attempts queue, or they would all time out behind each other.
MAX_CONCURRENT_ATTEMPTS = 500
# The blocks of `Node.lock` that a node holds. Further ones wait.
MAX_HELD_LOCKS = 20_000
# The `Shards` that a node serves, and the locks of each.
MAX_SHARD_SETS = 128
LOCKS_PER_SHARD_SET = 1024
# The grants to one node. The 1000 are left for ``wait=False``, singletons and the names lock.
MAX_GRANTS_PER_NODE = MAX_HELD_LOCKS + MAX_SHARD_SETS * LOCKS_PER_SHARD_SET + 1000
# The peers that may still be running. The oldest is dropped first.
MAX_LOST_PEERS = 5000


def return_timeout(failure_timeout: float) -> float:
    """Return `RETURN_TIMEOUT`, or less if a short ``failure_timeout`` leaves no time for it."""
    return min(RETURN_TIMEOUT, failure_timeout / 5)


def retry_delay(failures: int, jitter: float) -> float:
    """Return the seconds to wait before a retry. ``jitter`` is a random number from 0 to 1."""
    return jitter * backoff(failures + 1, INITIAL_RETRY_DELAY, MAX_RETRY_DELAY)
