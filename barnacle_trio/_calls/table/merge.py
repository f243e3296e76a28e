"""Merges the reports of all nodes into the table. docs/guides/status.md describes its fields."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any

from barnacle_trio._status.conditions import format_duration
from .counters import percentile
from .key_waits import MORE_SLOTS, describe_key_waits, may_lack_slots
from .outages import describe_cancellations, describe_counts, find_outages, name_nodes, stall
from .report import MAX_FUNCTIONS, Activity, Declared, Lost, Queue, Report

SCHEMA_VERSION = 1
# A queue is a problem once a call has waited in it for longer than this many seconds.
MAX_HEALTHY_WAIT = 3.0
MAX_LISTED_NODES = 20
MAX_LISTED_SIGNATURES = 3


@dataclass(eq=False)
class _Function:
    """What all nodes have reported about one function."""

    workers: list[str] = field(default_factory=list)
    declarations: list[tuple[Declared, list[str]]] = field(default_factory=list)  # With the nodes.
    activity: dict[str, Activity] = field(default_factory=dict)  # By node.
    queues: dict[tuple[str, str], Queue] = field(default_factory=dict)  # By caller.
    losses: list[Lost] = field(default_factory=list)


def merge(
    reports: Mapping[str, Report],
    unreported: Mapping[str, Iterable[str]],
    unreachable: Iterable[str] = (),
    silent: Set[str] = frozenset(),
    out_of_service: Set[str] = frozenset(),
) -> dict[str, Any]:
    """Return the table as JSON data, with the functions that have problems first.

    ``unreported`` has the names of the functions of each node that has sent no report.
    ``unreachable`` nodes should be connected, but are not. ``silent`` ones did not respond in time.
    ``out_of_service`` nodes are cordoned or draining. It matters only for unreported nodes.
    """
    functions: defaultdict[str, _Function] = defaultdict(_Function)
    for declarations, nodes in _group_by_digest(reports):
        for declared in declarations:
            functions[declared.name].workers += nodes
            functions[declared.name].declarations.append((declared, nodes))

    for node, report in reports.items():
        for activity in report.activity:
            functions[activity.name].activity[node] = activity
        for lost in report.lost:
            functions[lost.name].losses.append(lost)
        for queue in report.queues:
            # All of a caller's workers report its queue, but its own node knows it best.
            is_repeated = queue.node != node and queue.node in reports
            counted = queue._replace(length=0) if is_repeated else queue
            queues = functions[queue.name].queues
            key = (queue.node, queue.caller)
            queues[key] = max(counted, queues.get(key, counted))

    for node, names in unreported.items():
        for name in names:
            functions[name].workers.append(node)

    draining = {node for node, report in reports.items() if report.is_draining and report.declared}
    draining |= {node for node in out_of_service if unreported.get(node)}
    rows = [_row(name, function, draining, silent) for name, function in functions.items()]
    rows.sort(key=lambda row: (not row["problems"], row["name"]))
    served = [len(report.declared) + report.left_out for report in reports.values()]
    return {
        "schema": SCHEMA_VERSION,
        "functions": rows[:MAX_FUNCTIONS],
        "left_out": max(MAX_FUNCTIONS, len(rows), *served) - MAX_FUNCTIONS,
        "complete": all(report.is_complete for report in reports.values()),
        **_list_nodes("unreported", {node for node in unreported if unreported[node]} | silent),
        **_list_nodes("unreachable", unreachable),
        **_list_nodes("draining", draining),
    }


def _list_nodes(key: str, nodes: Iterable[str]) -> dict[str, Any]:
    names = sorted(nodes)
    return {key: names[:MAX_LISTED_NODES], f"{key}_count": len(names)}


def _group_by_digest(
    reports: Mapping[str, Report],
) -> Iterator[tuple[Sequence[Declared], list[str]]]:
    """Yield each distinct list of functions, with the nodes that serve it."""
    groups: defaultdict[str, list[str]] = defaultdict(list)
    for node in sorted(reports):
        groups[reports[node].digest].append(node)
    for nodes in groups.values():
        yield reports[nodes[0]].declared, nodes


def _row(name: str, function: _Function, draining: set[str], silent: Set[str]) -> dict[str, Any]:
    activity = function.activity.values()
    queues = function.queues.values()
    run_times = [bucket for row in activity for bucket in row.run_times]
    signatures = _signatures(function)
    abandoned = _count_abandoned(queues)

    row: dict[str, Any] = {
        "name": name,
        "signature": signatures[0][0] if signatures else None,
        "workers": sorted(function.workers)[:MAX_LISTED_NODES],
        "worker_count": len(function.workers),
        "slots": _count_slots(function, draining),
        "used_slots": sum(row.used_slots for row in activity),
        "waiting": sum(queue.length for queue in queues),
        "longest_wait_s": max((queue.waited for queue in queues if queue.length), default=0.0),
        "calls_per_s": sum(row.rate for row in activity),
        "median_s": percentile(run_times, 50),
        "p95_s": percentile(run_times, 95),
        "errors": sum(row.errors for row in activity),
        "given_up": sum(row.cancelled for row in activity) + abandoned,
        "stuck_calls": sum(row.stuck_calls for row in activity),
    }
    if function.workers and not function.declarations:  # Unknown is not the same as zero.
        row |= dict.fromkeys(("slots", "used_slots", "calls_per_s", "errors", "stuck_calls"))

    logged = _logged_problems(function.activity)
    has_versions = len(signatures) > 1
    outage = find_outages(row, function.activity, abandoned, has_versions=has_versions)
    in_service = set(function.workers) - draining
    is_silent = in_service and in_service <= silent
    if is_silent:
        outage["timeouts"] = "no worker responds: each is cut off, frozen, or blocks its event loop"
    advice = describe_key_waits(function.activity, has_versions=has_versions)
    if advice is None and may_lack_slots(function.activity):
        advice = stall(row, function.activity) or MORE_SLOTS
    is_out_of_service = function.workers and not in_service
    problems = {
        "lost": None if in_service else _lost_problem(function.losses),
        "out_of_service": describe_out_of_service(function.workers) if is_out_of_service else None,
        **logged,
        "queue": _queue_problem(row, advice if in_service and not (logged or outage) else None),
        "stuck": _stuck_problem(function.activity),
        **outage,
        "signatures": _signature_problem(signatures),
    }
    row["problems"] = [{"kind": kind, "text": text} for kind, text in problems.items() if text]
    if is_silent:
        row["silent"] = True
    counts = None if row["problems"] else describe_counts(function.activity)
    if note := describe_cancellations(function.activity) or counts:
        row["note"] = note
    return {key: round(value, 6) if type(value) is float else value for key, value in row.items()}


def _count_slots(function: _Function, draining: set[str]) -> int:
    """Count the slots of all workers, except the free ones of those that take no more calls."""
    serving = sum(
        declared.slots * (len(nodes) - len(draining.intersection(nodes)))
        for declared, nodes in function.declarations
    )
    return serving + sum(row.used_slots for n, row in function.activity.items() if n in draining)


def _count_abandoned(queues: Iterable[Queue]) -> int:
    """Count the calls that were given up while they waited.

    For each node, its own number or that of its workers counts, whichever is higher: only the
    workers know of an earlier program with the same name, such as the last run of a script.
    """
    own: Counter[str] = Counter()
    from_workers: Counter[str] = Counter()
    for queue in queues:
        (from_workers if queue.caller else own)[queue.node] += queue.abandoned
    return (own | from_workers).total()


def _signatures(function: _Function) -> list[tuple[str, list[str]]]:
    """Return the differing signatures and their nodes, starting with the most common one."""
    variants: defaultdict[str, list[str]] = defaultdict(list)
    for declared, nodes in function.declarations:
        variants[declared.signature] += nodes
    return sorted(variants.items(), key=lambda variant: -len(variant[1]))


def _logged_problems(activity: Mapping[str, Activity]) -> dict[str, str]:
    """Return the problems that workers have described themselves, one of each kind."""
    return {
        kind: f"on {node}, {text}"
        for node in sorted(activity, reverse=True)
        for kind, text in activity[node].problems
        if kind in ("deadlock", "batch", "store")
    }


def _lost_problem(losses: Sequence[Lost]) -> str | None:
    # A node that was frozen notices a loss late, so each loss dates from its first witness.
    earliest = {lost.node: lost for lost in sorted(losses, key=attrgetter("seconds"))}
    return describe_lost(min(earliest.values(), key=attrgetter("seconds"))) if losses else None


def describe_lost(lost: Lost) -> str:
    return f"its last worker, {lost.node}, was lost {format_duration(lost.seconds)} ago"


def describe_out_of_service(workers: Sequence[str]) -> str:
    # The text says "connected", because there may be workers that this node does not see.
    subject = f"{name_nodes(sorted(workers))} {'are' if workers[1:] else 'is'}"
    return (
        f"no connected worker is in service, so calls wait: {subject} cordoned or draining. "
        "Uncordon a worker, or start one"
    )


def _queue_problem(row: Mapping[str, Any], advice: str | None) -> str | None:
    if row["longest_wait_s"] <= MAX_HEALTHY_WAIT:
        return None

    calls = "1 call is" if row["waiting"] == 1 else f"{row['waiting']} calls are"
    text = f"{calls} waiting, for up to {format_duration(row['longest_wait_s'])}"
    if not row["workers"]:
        return f"{text}, and no node serves it"
    return f"{text}: {advice}" if advice else text


def _stuck_problem(activity: Mapping[str, Activity]) -> str | None:
    count = sum(row.stuck_calls for row in activity.values())
    if not count:
        return None

    node, oldest = max(activity.items(), key=lambda item: item[1].stuck_seconds)
    text = f"a call on {node} still runs {format_duration(oldest.stuck_seconds)} after it was"
    location = f", in {oldest.stuck_location}" if oldest.stuck_location else ""
    others = f"; {count} calls are stuck" if count > 1 else ""
    return f"{text} cancelled{location}{others}"


def _signature_problem(signatures: Sequence[tuple[str, list[str]]]) -> str | None:
    if len(signatures) < 2:
        return None

    variants = [
        f"{signature} on {name_nodes(nodes)}"
        for signature, nodes in signatures[:MAX_LISTED_SIGNATURES]
    ]
    if len(signatures) > MAX_LISTED_SIGNATURES:
        variants.append("...")
    return f"its signatures differ: {'; '.join(variants)}"
