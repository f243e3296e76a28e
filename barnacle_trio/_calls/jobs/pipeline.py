"""Decides how many calls of `Node.run_many` a worker requests before it has a slot for them.

An ordinary grant leaves its slot idle for a round trip. An *advance grant* has no slot, and its
calls wait at the worker. They are lost with that worker, so only `Node.run_many` sends calls ahead.
"""

import math

# A call that was sent ahead goes back to its submitter if it has not started in this many seconds.
AHEAD_TIMEOUT = 0.25
# A worker holds at most this many such calls, or one for each slot if that is more.
MAX_AHEAD_JOBS = 400
# Calls are only sent ahead if a round trip takes more than this fraction of a turn.
MIN_IDLE_FRACTION = 0.1


def window_size(*, slots: int, turn_size: int, run_time: float, round_trip: float) -> int:
    """Return how many calls a worker should have sent ahead, so that its slots never idle.

    ``turn_size`` is the number of calls in a turn, ``run_time`` the seconds for one call, and
    ``round_trip`` the seconds from sending a grant to receiving its calls.
    """
    if not run_time or round_trip <= MIN_IDLE_FRACTION * run_time * turn_size:
        return 0

    # The margin absorbs jitter. It is also the time for which the calls wait at the worker.
    margin = min(round_trip, AHEAD_TIMEOUT) / 2
    return min(math.ceil(slots * (round_trip + margin) / run_time), max(MAX_AHEAD_JOBS, slots))
