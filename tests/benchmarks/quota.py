"""Limit processes to a share of a core, like a container's CPU quota, without privileges."""

import os
import signal
import time
from contextlib import suppress

import trio

CHECK_INTERVAL = 0.01
BURST_SECONDS = 0.1
"""For how long a process may accumulate unused CPU time, like the period of a cgroup."""


def cpu_seconds(pid):
    """Return the CPU time that a process has used so far. Raise `OSError` if it is gone."""
    # This is the process's CPU clock, as clock_getcpuclockid() computes it.
    return time.clock_gettime(~pid << 3 | 2)


async def limit_cpu(pids, share):
    """Limit each process to ``share`` of one core with SIGSTOP and SIGCONT, until cancelled.

    The processes may exit meanwhile, but must not be reaped, because their pids could be reused.
    Some may still be stopped afterwards. SIGKILL works on these too.
    """
    used = dict.fromkeys(pids, 0.0)
    budget = dict.fromkeys(pids, 0.0)
    stopped = set()
    checked_at = trio.current_time()

    while True:
        await trio.sleep(CHECK_INTERVAL)
        elapsed = trio.current_time() - checked_at
        checked_at = trio.current_time()

        for pid in pids:
            with suppress(OSError):  # The process has exited.
                now = cpu_seconds(pid)
                budget[pid] = (
                    min(BURST_SECONDS * share, budget[pid] + elapsed * share) - now + used[pid]
                )
                used[pid] = now

                if (budget[pid] <= 0) != (pid in stopped):
                    os.kill(pid, signal.SIGCONT if pid in stopped else signal.SIGSTOP)
                    stopped ^= {pid}
