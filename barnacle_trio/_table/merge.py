"""Merges the reports of all nodes into the table. docs/guides/status.md describes its fields."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from barnacle_trio._status.conditions import format_duration
from .counters import percentile
from .report import MAX_FUNCTIONS, Activity, Declared, Queue, Report

SCHEMA_VERSION = 1
# A queue is a problem once a call has waited in it for longer than this many seconds.
MAX_HEALTHY_WAIT = 3.0
MAX_LISTED_NODES = 20
MAX_LISTED_SIGNATURES = 3


@dataclass
class _Function:
    """What all nodes have reported about one function."""

    workers: list[str] = field(default_factory=list)
    declarations: list[tuple[Declared, list[str]]] = field(default_factory=list)  # With the nodes.
    activity: dict[str, Activity] = field(default_factory=dict)  # By node.
    queues: dict[tuple[str, str], Queue] = field(default_factory=dict)  # By caller.


def merge(reports: Mapping[str, Report], unreported: Mapping[str, Iterable[str]]) -> dict[str, Any]:
    """Return the table as JSON data, with the functions that have problems first.

    ``unreported`` has the names of the functions of each node that has sent no report.
    """
    functions: defaultdict[str, _Function] = defaultdict(_Function)
    for declarations, nodes in _group_by_digest(reports):
        for declared in declarations:
            functions[declared.name].workers += nodes
            functions[declared.name].declarations.append((declared, nodes))

    for node, report in reports.items():
        for activity in report.activity:
            functions[activity.name].activity[node] = activity
        for queue in report.queues:
            # All of a caller's workers report its queue, but its own node knows it best.
            if queue.node == node or queue.node not in reports:
                queues = functions[queue.name].queues
                key = (queue.node, queue.caller)
                queues[key] = max(queue, queues.get(key, queue))

    for node, names in unreported.items():
        for name in names:
            functions[name].workers.append(node)

    rows = [_row(name, function) for name, function in functions.items()]
    rows.sort(key=lambda row: (not row["problems"], row["name"]))
    silent_workers = sorted(node for node, names in unreported.items() if names)
    return {
        "schema": SCHEMA_VERSION,
        "functions": rows[:MAX_FUNCTIONS],
        "left_out": max(0, len(rows) - MAX_FUNCTIONS),
        "complete": all(report.is_complete for report in reports.values()),
        "unreported": silent_workers[:MAX_LISTED_NODES],
        "unreported_count": len(silent_workers),
    }


def _group_by_digest(
    reports: Mapping[str, Report],
) -> Iterator[tuple[Sequence[Declared], list[str]]]:
    """Yield each distinct list of functions, with the nodes that serve it."""
    groups: defaultdict[str, list[str]] = defaultdict(list)
    for node in sorted(reports):
        groups[reports[node].digest].append(node)
    for nodes in groups.values():
        yield reports[nodes[0]].declared, nodes


def _row(name: str, function: _Function) -> dict[str, Any]:
    activity = function.activity.values()
    queues = function.queues.values()
    run_times = [bucket for row in activity for bucket in row.run_times]
    signatures = _signatures(function)

    row: dict[str, Any] = {
        "name": name,
        "signature": signatures[0][0] if signatures else None,
        "workers": sorted(function.workers)[:MAX_LISTED_NODES],
        "worker_count": len(function.workers),
        "slots": sum(declared.slots * len(nodes) for declared, nodes in function.declarations),
        "used_slots": sum(row.used_slots for row in activity),
        "waiting": sum(queue.length for queue in queues),
        "longest_wait_s": max((queue.waited for queue in queues if queue.length), default=0.0),
        "calls_per_s": sum(row.rate for row in activity),
        "median_s": percentile(run_times, 50),
        "p95_s": percentile(run_times, 95),
        "errors": sum(row.errors for row in activity),
        "given_up": sum(row.cancelled for row in activity) + sum(q.abandoned for q in queues),
        "stuck_calls": sum(row.stuck_calls for row in activity),
    }
    if function.workers and not function.declarations:  # Unknown is not the same as zero.
        row |= dict.fromkeys(("slots", "used_slots", "calls_per_s", "errors", "stuck_calls"))

    problems = {
        "queue": _queue_problem(row),
        "stuck": _stuck_problem(function.activity),
        "signatures": _signature_problem(signatures),
    }
    row["problems"] = [{"kind": kind, "text": text} for kind, text in problems.items() if text]
    return {key: round(value, 6) if type(value) is float else value for key, value in row.items()}


def _signatures(function: _Function) -> list[tuple[str, list[str]]]:
    """Return the differing signatures and their nodes, starting with the most common one."""
    variants: defaultdict[str, list[str]] = defaultdict(list)
    for declared, nodes in function.declarations:
        variants[declared.signature] += nodes
    return sorted(variants.items(), key=lambda variant: -len(variant[1]))


def _queue_problem(row: Mapping[str, Any]) -> str | None:
    if row["longest_wait_s"] <= MAX_HEALTHY_WAIT:
        return None

    calls = "1 call is" if row["waiting"] == 1 else f"{row['waiting']} calls are"
    text = f"{calls} waiting, for up to {format_duration(row['longest_wait_s'])}"
    if not row["workers"]:
        return f"{text}, and no node serves it"
    return f"{text}: add workers, or raise max_concurrent"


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
        f"{signature} on {nodes[0]}" + (f" and {len(nodes) - 1} more" if nodes[1:] else "")
        for signature, nodes in signatures[:MAX_LISTED_SIGNATURES]
    ]
    if len(signatures) > MAX_LISTED_SIGNATURES:
        variants.append("...")
    return f"its signatures differ: {'; '.join(variants)}"
