"""Recognizes calls that fail, time out or hang, on one worker of a function or on all of them.

A call has *gone wrong* if it raised an unlisted exception or timed out. Most functions here take
the activity of the workers, by node, and return the description of a problem, by its kind.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from barnacle_trio._status.conditions import format_duration
from .counters import WINDOW_SECONDS
from .key_waits import MORE_SLOTS, describe_key_waits
from .report import FAILING_STREAK, SUCCESS_LIFETIME, Activity

# The shares of calls that go wrong, above which there is a problem, and below which there is none.
FAILING_SHARE = 0.5
HEALTHY_SHARE = 0.1
MIN_CALLS = 10  # Fewer calls in a minute could be bad inputs, or chance.
# Calls seem to hang if none has ended for this many seconds, and for twice their usual run time.
MIN_STALL_SECONDS = 10.0
# Waiting calls that time out are an outage after this many seconds. Until then, it may be a burst.
OUTAGE_STALL_SECONDS = 30.0


def find_outages(
    row: Mapping[str, Any], activity: Mapping[str, Activity], abandoned: int, *, has_versions: bool
) -> dict[str, str]:
    """Return the problems. ``abandoned`` counts the calls that were given up while they waited.

    ``has_versions`` says whether the signatures of the workers differ.
    """
    if not row["workers"] and abandoned >= MIN_CALLS:
        text = f"{abandoned} calls were given up in the last minute, and no node serves it"
        return {"timeouts": text}

    if _has_success(activity) and all(worker.is_stream for worker in activity.values()):
        # A stream may deliver until its timeout, and is not counted while it runs.
        activity = {node: worker._replace(timeouts=0) for node, worker in activity.items()}
        shared = {}
    else:
        shared = _shared_outage(row, activity, has_versions=has_versions)
    problems = shared | _failure_streak(activity) | _failing_worker(activity)
    return problems or _shared_streak(activity)


def _shared_outage(
    row: Mapping[str, Any], activity: Mapping[str, Activity], *, has_versions: bool
) -> dict[str, str]:
    """Describe a function whose calls mostly go wrong, over all its workers."""
    workers = activity.values()
    is_stalled = _stall_seconds(row, activity) > OUTAGE_STALL_SECONDS
    is_too_slow = sum(w.cancelled for w in workers) > sum(w.successes for w in workers)
    is_lasting = is_stalled or is_too_slow or any(worker.is_overloaded for worker in workers)
    timeouts = sum(worker.timeouts if is_lasting else worker.own_timeouts for worker in workers)
    errors = sum(worker.errors for worker in workers)
    calls = timeouts + sum(worker.calls - worker.own_timeouts for worker in workers)
    is_minority = _has_success(activity) and errors + timeouts <= FAILING_SHARE * calls
    if is_minority or sum(map(_count_failures, workers)) + timeouts < MIN_CALLS:
        return {}

    # The text names the workers, because there may be others that this node does not see.
    nodes = sorted(node for node, worker in activity.items() if worker.errors or timeouts)
    advice = []
    if errors:
        advice.append(_advise_on_errors(nodes))
    if timeouts:
        cause = _describe_key_timeouts(activity, has_versions=has_versions) or stall(row, activity)
        advice.append(cause or _describe_timeouts(activity))
    return _problem(errors, timeouts, calls, name_nodes(nodes), f": {'; '.join(advice)}")


def _failing_worker(activity: Mapping[str, Activity]) -> dict[str, str]:
    """Name a worker on which most calls go wrong, while another one is healthy."""
    failing = {n: worker for n, worker in activity.items() if _wrong_share(worker) > FAILING_SHARE}
    healthy = [worker for worker in activity.values() if _wrong_share(worker) < HEALTHY_SHARE]
    wrong = {n: _count_failures(worker) + worker.own_timeouts for n, worker in failing.items()}
    compared = sum(worker.calls for worker in healthy if worker.has_succeeded(WINDOW_SECONDS))
    if min(sum(wrong.values()), compared) < MIN_CALLS:
        return {}

    node = max(wrong, key=wrong.__getitem__)
    worker = failing[node]
    advice = "see its log" if worker.errors >= worker.own_timeouts else _where(node, worker)
    more = f"; most calls go wrong on {len(failing)} workers" if len(failing) > 1 else ""
    ending = f", while other workers succeed: {advice}{more}"
    return _problem(worker.errors, worker.own_timeouts, worker.calls, node, ending)


def _failure_streak(activity: Mapping[str, Activity]) -> dict[str, str]:
    """Name a worker whose latest calls have all failed. Callers avoid it, so it gets few calls."""
    streaks = {node: worker.consecutive_errors for node, worker in activity.items()}
    failing = [node for node in streaks if streaks[node] >= FAILING_STREAK]
    others = (w for n, w in activity.items() if not streaks[n] and _wrong_share(w) <= FAILING_SHARE)
    shares = [w.errors / max(1, w.calls) for w in others if w.has_succeeded(SUCCESS_LIFETIME)]
    # If the other workers often fail too, it takes a longer streak to rule out chance.
    chance = min(shares, default=1.0) ** max(streaks.values(), default=0)
    if not failing or chance >= HEALTHY_SHARE**FAILING_STREAK:
        return {}

    node = max(failing, key=streaks.__getitem__)
    more = f"; calls keep failing on {len(failing)} workers" if failing[1:] else ""
    return {
        "errors": f"the last {streaks[node]} calls on {node} have failed, while other workers "
        f"succeed: see its log{more}. After a repair, restart it or make one call with --node"
    }


def _shared_streak(activity: Mapping[str, Activity]) -> dict[str, str]:
    """Describe a function whose latest calls have all failed, however rarely it is called."""
    workers = activity.values()
    if all(worker.consecutive_errors for worker in workers):
        streak = sum(worker.consecutive_errors for worker in workers)
    elif not _has_success(activity):  # An idle worker has succeeded, but before these failures.
        streak = sum(min(worker.failures, worker.consecutive_errors) for worker in workers)
    else:
        return {}
    if streak < FAILING_STREAK:
        return {}

    nodes = sorted(node for node, worker in activity.items() if worker.consecutive_errors)
    text = f"the last {streak} calls on {name_nodes(nodes)} have failed"
    if not any(worker.errors for worker in workers):  # These are the errors of the last minute.
        age = min(activity[node].seconds_since_last_error for node in nodes)
        duration = max(activity[node].seconds_since_first_error for node in nodes) - age
        # The mark stays for as long again as the errors have lasted. That bridges the gaps between
        # rare calls, while an outage that has ended does not mark an idle function for ever.
        if age > duration:
            return {}
        text += f", the latest {format_duration(age)} ago"
    return {"errors": f"{text}: {_advise_on_errors(nodes)}"}


def _advise_on_errors(nodes: Sequence[str]) -> str:
    logs = "their logs" if nodes[1:] else "its log"
    return f"see {logs}, and list expected exceptions in raises"


def describe_cancellations(activity: Mapping[str, Activity]) -> str | None:
    """Name the workers whose calls are cancelled, and never succeed. They may be long polls."""
    counts = {n: w.interrupted for n, w in activity.items() if not w.has_succeeded(WINDOW_SECONDS)}
    nodes = sorted(node for node in counts if counts[node] >= MIN_CALLS)
    if not nodes:
        return None
    total = sum(counts[node] for node in nodes)
    text = f"{total} calls were cancelled on {name_nodes(nodes)} in the last minute"
    return f"{text}, and none has succeeded there: {_where(nodes[0], activity[nodes[0]])}"


def describe_counts(activity: Mapping[str, Activity]) -> str | None:
    """State how many calls have gone wrong, and where, without judging whether that is normal."""
    errors = sum(worker.errors for worker in activity.values())
    timeouts = sum(worker.timeouts for worker in activity.values())
    if not errors and not timeouts:
        return None

    waiting = timeouts - sum(worker.own_timeouts for worker in activity.values())
    calls = waiting + sum(worker.calls for worker in activity.values())
    parts = [f"{errors + timeouts} of {calls} calls {_verb(errors, timeouts)} in the last minute"]
    if waiting:
        parts.append(f"{waiting} of them never reached a worker")

    wrong = {node: worker.errors + worker.own_timeouts for node, worker in activity.items()}
    node = max(sorted(wrong), key=wrong.__getitem__)
    if wrong[node]:
        parts.append(f"{node} had the most, {wrong[node]} of its {activity[node].calls}")

    slowest = max(activity.values(), key=lambda worker: worker.own_timeouts)
    if slowest.own_timeouts and slowest.timeout_location:
        parts.append(f"at a timeout, a call was in {slowest.timeout_location}")
    return "; ".join(parts)


def _verb(errors: int, timeouts: int) -> str:
    return "failed or timed out" if errors and timeouts else "failed" if errors else "timed out"


def _problem(errors: int, timeouts: int, calls: int, nodes: str, ending: str) -> dict[str, str]:
    text = f"{errors + timeouts} of {calls} calls on {nodes} have {_verb(errors, timeouts)}"
    return {"errors" if errors >= timeouts else "timeouts": f"{text} in the last minute{ending}"}


def _has_success(activity: Mapping[str, Activity]) -> bool:
    return any(worker.has_succeeded(WINDOW_SECONDS) for worker in activity.values())


def _wrong_share(worker: Activity) -> float:
    return (worker.errors + worker.own_timeouts) / max(1, worker.calls)


def _count_failures(worker: Activity) -> int:
    """Count a batch once, but with earlier ones of the same streak."""
    # If batches are slow or rare, fewer than MIN_CALLS may end in a minute although all fail.
    return min(worker.errors, max(worker.failures, worker.consecutive_errors))


def name_nodes(nodes: Sequence[str]) -> str:
    return nodes[0] + (f" and {len(nodes) - 1} more" if nodes[1:] else "")


def _describe_key_timeouts(activity: Mapping[str, Activity], *, has_versions: bool) -> str | None:
    slowest = max(activity.values(), key=lambda worker: worker.own_timeouts)
    # A call that waits for another version never reaches a worker.
    cause = describe_key_waits(activity, has_versions=has_versions and not slowest.own_timeouts)
    if cause and slowest.timeout_location:
        return f"{cause}; at a timeout, a call was in {slowest.timeout_location}"
    return cause


def _describe_timeouts(activity: Mapping[str, Activity]) -> str:
    node, worker = max(activity.items(), key=lambda item: item[1].cancelled)
    if worker.cancelled > worker.successes or not any(w.is_overloaded for w in activity.values()):
        return _where(node, worker)
    doubt = f", unless calls hang in {worker.timeout_location}" if worker.timeout_location else ""
    return MORE_SLOTS + doubt


def _where(node: str, worker: Activity) -> str:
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
