"""Asks how the operating system has scheduled a thread."""

from pathlib import Path


def seconds_waiting_for_cpu(native_id: int) -> float:
    """Return for how long a thread of this process has been ready to run without getting a CPU.

    Only Linux reports this. Elsewhere, the result is 0.
    """
    try:
        statistics = Path(f"/proc/self/task/{native_id}/schedstat").read_bytes()
        return int(statistics.split()[1]) / 1e9
    except OSError, IndexError, ValueError:
        return 0.0
