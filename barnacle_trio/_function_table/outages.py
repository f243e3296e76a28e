"""Recognizes calls that fail, time out or hang, on one worker of a function or on all of them.

Each function takes the activity of the workers, by node, and describes a problem or returns None.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from barnacle_trio._status.conditions import format_duration
from .counters import WINDOW_SECONDS
from .report import FAILING_STREAK, SUCCESS_LIFETIME, Activity

# A worker is a problem if more than this share of its calls fail, while others are healthy.
FAILING_SHARE = 0.5
HEALTHY_SHARE = 0.1
MIN_COMPARED_CALLS = 10  # With fewer on either side, the difference could be chance.
MIN_OUTAGE_CALLS = 10  # Fewer failures in a minute could be bad inputs.
# Calls seem to hang if none has ended for this many seconds, and for twice their usual run time.
MIN_STALL_SECONDS = 10.0
# Calls that time out behind hanging ones are an outage after this many seconds. Until then, it
# could be a burst of slow calls.
OUTAGE_STALL_SECONDS = 30.0


def total_outage(
    row: Mapping[str, Any], activity: Mapping[str, Activity], abandoned: int
) -> dict[str, str]:
    """Return the problem, by its kind, if many calls have failed or timed out and none succeeded.

    ``abandoned`` is the number of calls that were given up before they reached a worker. The text
    names the workers, because there may be others that this node does not see.
    """
    if not row["workers"] and abandoned >= MIN_OUTAGE_CALLS:
        text = f"{abandoned} calls were given up in the last minute, and no node serves it"
        return {"timeouts": text}
    if any(worker.has_succeeded(WINDOW_SECONDS) for worker in activity.values()):
        return {}

    errors = sum(worker.errors for worker in activity.values())
    is_stalled = _stall_seconds(row, activity) > OUTAGE_STALL_SECONDS
    is_too_slow = any(worker.cancelled for worker in activity.values())
    timeouts = sum(w.timeouts for w in activity.values()) if is_stalled or is_too_slow else 0
    # A streak counts a batch once. Nodes before 1.0 report none.
    failures = sum(min(w.errors, w.consecutive_errors or w.errors) for w in activity.values())
    if failures + timeouts < MIN_OUTAGE_CALLS:
        return {}

    summary = "in the last minute, and none has succeeded on"
    if errors >= timeouts:
        nodes = sorted(node for node, worker in activity.items() if worker.errors)
        logs = "their logs" if nodes[1:] else "its log"
        return {"errors": f"{errors} calls have failed {summary} {name_nodes(nodes)}: see {logs}"}

    text = f"{timeouts} calls have timed out {summary} {name_nodes(sorted(activity))}"
    return {"timeouts": f"{text}: {stall(row, activity) or _describe_timeouts(activity)}"}


def name_nodes(nodes: Sequence[str]) -> str:
    return nodes[0] + (f" and {len(nodes) - 1} more" if nodes[1:] else "")


def _describe_timeouts(activity: Mapping[str, Activity]) -> str:
    node, worker = max(activity.items(), key=lambda item: item[1].cancelled)
    location = f", in {worker.timeout_location}" if worker.timeout_location else ""
    return f"calls on {node} run until they are given up{location}"


def stall(row: Mapping[str, Any], activity: Mapping[str, Activity]) -> str | None:
    """Name the oldest call if all slots are in use, and no call has ended for unusually long."""
    seconds = _stall_seconds(row, activity)
    if seconds <= max(MIN_STALL_SECONDS, 2 * (row["p95_s"] or 0)):
        return None

    node, worker = max(activity.items(), key=lambda item: item[1].stall_seconds)
    location = f", in {worker.stall_location}" if worker.stall_location else ""
    advice = "" if row["stuck_calls"] else ". Unless it hangs there, the function needs more slots"
    text = f"no call has ended for {format_duration(seconds)}, and the oldest runs on {node}"
    return text + location + advice


def _stall_seconds(row: Mapping[str, Any], activity: Mapping[str, Activity]) -> float:
    if not activity or row["used_slots"] is None or row["used_slots"] < row["slots"]:
        return 0.0
    return min((w.stall_seconds for w in activity.values() if w.used_slots), default=0.0)


def failure_streak(activity: Mapping[str, Activity]) -> str | None:
    """Name a worker whose latest calls have all failed. Callers avoid it, so it gets few calls."""
    streaks = {node: worker.consecutive_errors for node, worker in activity.items()}
    failing = [node for node in streaks if streaks[node] >= FAILING_STREAK]
    others = (worker for node, worker in activity.items() if streaks[node] < FAILING_STREAK)
    if not failing or not any(worker.has_succeeded(SUCCESS_LIFETIME) for worker in others):
        return None

    node = max(failing, key=streaks.__getitem__)
    more = f"; calls keep failing on {len(failing)} workers" if failing[1:] else ""
    return (
        f"the last {streaks[node]} calls on {node} have failed, while other workers succeed: see "
        f"its log{more}"
    )


def failure_share(activity: Mapping[str, Activity]) -> str | None:
    """Name a worker on which most calls fail, even if some succeed in between."""
    runs = {node: row.runs for node, row in activity.items()}
    errors = {node: row.errors for node, row in activity.items()}
    failing = [n for n in runs if errors[n] > FAILING_SHARE * runs[n]]
    healthy = [n for n in runs if errors[n] < HEALTHY_SHARE * runs[n]]
    failures = sum(activity[n].failures or errors[n] for n in failing)
    if min(failures, sum(runs[n] for n in healthy)) < MIN_COMPARED_CALLS:
        return None

    node = max(failing, key=errors.__getitem__)
    others = f"; most calls fail on {len(failing)} workers" if failing[1:] else ""
    return (
        f"{errors[node]} of {runs[node]} calls on {node} have failed in the last minute, while "
        f"other workers succeed: see its log{others}"
    )
