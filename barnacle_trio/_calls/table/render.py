"""Renders the table of functions as plain text, and adds it to the snapshot of the live page.

The table may come from another node. If it is malformed, these functions raise `LookupError`,
`TypeError`, `ValueError`, `ArithmeticError` or `AttributeError`.
"""

from collections.abc import Iterator
from typing import Any

from barnacle_trio._base.formatting import one_line
from barnacle_trio._status.conditions import STUCK_CALL_PREFIX
from barnacle_trio._status.ownership import (
    UNSERVED_HEADLINES,
    describe_cordons,
    function_finding,
    name_functions,
)
from barnacle_trio._status.render import MAX_LINE_LENGTH
from .report import MAX_SIGNATURE_CHARS

MAX_NAME_WIDTH = 40
MAX_PAGE_FINDINGS = 5

_TITLES = ("WORKERS", "SLOTS", "WAITING", "CALLS/S", "MEDIAN", "P95", "ERRORS", "GAVE UP")
_HEADLINES = {
    **UNSERVED_HEADLINES,
    "silent": "no worker of {} responds",
    "store": "the store of {} is unavailable",
    "deadlock": "calls of {} may be deadlocked",
    "batch": "calls of {} time out during their batch",
    "queue": "calls of {} are waiting too long",
    "stuck": "cancelled calls of {} are stuck",
    "errors": "calls of {} are failing",
    "timeouts": "calls of {} are timing out",
    "signatures": "the signatures of {} differ between workers",
}
_NODE_NOTES = {
    "unreported": "No numbers from {}: no response, or answer_status=False.",
    "unreachable": "No connection to {}: down, frozen, draining, or refused. See barnacle doctor.",
    "draining": "The free slots of draining or cordoned workers are not counted: {}.",
}


def render_table(table: dict[str, Any]) -> list[str]:
    """Return the lines of ``barnacle functions``, without any control characters."""
    functions = table["functions"]
    notes = list(_notes(table))
    if not functions:
        summary = "no functions are known" if table["unreported"] else "no functions are served"
        return [one_line(text, MAX_LINE_LENGTH) for text in (summary, *notes)]

    rows = [("FUNCTION", *_TITLES), *((one_line(row["name"]), *_cells(row)) for row in functions)]
    name_width, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))

    def line(mark: str, name: str, cells: list[str], signature: str) -> str:
        aligned = "  ".join(cell.rjust(width) for cell, width in zip(cells, widths, strict=True))
        return f"{mark} {name.ljust(min(name_width, MAX_NAME_WIDTH))}  {aligned}  {signature}"

    lines = [line(" ", "FUNCTION", list(_TITLES), "SIGNATURE")]
    for function, (name, *cells) in zip(functions, rows[1:], strict=True):
        mark = "!" if function["problems"] else " "
        lines.append(line(mark, name, cells, function["signature"] or "-"))

    remarks = [
        f"! {function['name']}: {problem['text']}"
        for function in functions
        for problem in function["problems"]
    ]
    remarks += notes
    if remarks:
        lines += [" ", *remarks]
    return [one_line(text, MAX_LINE_LENGTH).rstrip() for text in lines]


def _cells(row: dict[str, Any]) -> tuple[str, ...]:
    """Format the values for `_TITLES`."""
    # Clients report their calls only to workers in service. Without one, zero means unknown.
    is_unserved = any(problem["kind"] in UNSERVED_HEADLINES for problem in row["problems"])
    zero = None if is_unserved else 0
    return (
        _format_count(row["worker_count"]),
        "-" if row["slots"] is None else f"{row['used_slots']:d}/{row['slots']:d}",
        _format_count(row["waiting"] or zero),
        _format_rate(row["calls_per_s"]),
        _format_seconds(row["median_s"]),
        _format_seconds(row["p95_s"]),
        _format_count(row["errors"]),
        _format_count(row["given_up"] or zero),
    )


def _format_count(count: int | None) -> str:
    return "-" if count is None else f"{count:d}"


def _format_rate(rate: float | None) -> str:
    if rate is None:
        return "-"
    return f"{rate:.1f}" if 0 < rate < 9.95 else f"{rate:.0f}"


def _format_seconds(seconds: float | None) -> str:
    if seconds is None:
        return "-"
    if seconds < 0.0001:
        return "<0.1 ms"
    return f"{_format_rate(1000 * seconds)} ms" if seconds < 1 else f"{_format_rate(seconds)} s"


def _notes(table: dict[str, Any]) -> Iterator[str]:
    """Yield the notes of the functions, and a sentence for each thing that the table lacks."""
    yield from (f"{row['name']}: {row['note']}." for row in table["functions"] if "note" in row)
    for key, template in _NODE_NOTES.items():
        if count := table[f"{key}_count"]:
            more = f" and {count - 3} more" if count > 3 else ""
            yield template.format(", ".join(table[key][:3]) + more)
    if not table["complete"]:
        yield "Some numbers are too low, because nodes have reported only their busiest functions."
    if table["left_out"]:
        yield f"{table['left_out']:d} more functions are not shown."


def add_to_snapshot(snapshot: dict[str, Any], table: dict[str, Any]) -> dict[str, Any]:
    """Return the live page's snapshot with the table, and with its problems in the headline."""
    functions = table["functions"]
    rows = [
        {
            "name": one_line(row["name"]),
            "signature": one_line(row["signature"] or " ", MAX_SIGNATURE_CHARS),
            "workers": list(row["workers"]),
            "cells": _cells(row),
            "problems": [_kind_on_page(row, problem) for problem in row["problems"]],
        }
        for row in functions
    ]
    node = snapshot["node"]
    headline = _extend_headline(snapshot, functions)
    # Clients are not peers, so a worker is alone even while it serves them.
    if headline["level"] == "alone" and not node["cordoned"]:
        workers = {name for row in rows for name in row["workers"]}
        if workers == {node["name"]}:
            headline = {**headline, "text": "This worker is serving, and sees no other workers"}

    last_worker_of = [
        one_line(row["name"])
        for row in functions
        if set(row["workers"]).difference(table["draining"]) == {node["name"]}
        and row["worker_count"] == len(row["workers"])
    ]
    return {
        **snapshot,
        "headline": headline,
        "functions": {"rows": rows, "notes": list(_notes(table)), "last_worker_of": last_worker_of},
    }


def _kind_on_page(row: dict[str, Any], problem: dict[str, Any]) -> Any:
    """Workers that do not respond have the kind ``timeouts``, even if no call was made."""
    return "silent" if problem["kind"] == "timeouts" and row.get("silent") else problem["kind"]


def _extend_headline(snapshot: dict[str, Any], functions: list[dict[str, Any]]) -> dict[str, Any]:
    headline: dict[str, Any] = snapshot["headline"]
    problems = [
        (row["name"], {**problem, "kind": _kind_on_page(row, problem)})
        for row in functions
        for problem in row["problems"]
        if problem["kind"] in _HEADLINES
        # The status has the outage of this node's store, once for all functions.
        and not (problem["kind"] == "store" and snapshot["has_store_outage"])
    ]
    if not problems:
        return headline

    # The status has the unserved functions too. Its clauses stay, but the table's findings replace
    # its own, because the table has the reports of all nodes.
    unserved = snapshot["unserved_functions"]
    clauses = []
    for kind, template in _HEADLINES.items():
        names = [name for name, problem in problems if problem["kind"] == kind]
        if names and not any(item["kind"] == kind for item in unserved):
            clauses.append(template.format(name_functions(names)))

    marks = {(name, problem["kind"]) for name, problem in problems}
    repeated = {
        function_finding(item["name"], item["text"])
        for item in unserved
        if (item["name"], item["kind"]) in marks
    }
    findings = [item for item in headline["findings"] if item["text"] not in repeated]
    if any(problem["kind"] == "stuck" for _name, problem in problems):
        # The status has this node's stuck calls too.
        findings = [item for item in findings if not item["text"].startswith(STUCK_CALL_PREFIX)]

    level = headline["level"]
    if level in ("whole", "alone"):
        cordoned_peers = sum(peer["cordoned"] for peer in snapshot["peers"].values())
        clauses += describe_cordons(cordoned_peers, is_cordoned=snapshot["node"]["cordoned"])
    else:
        clauses.insert(0, headline["text"])
    text = "; ".join(clauses)
    return {
        **headline,
        "level": level if level in ("stopped", "cut_off") else "needs_you",
        "text": text[0].upper() + text[1:],
        "findings": findings,
        "function_findings": [
            {"name": one_line(name), "text": one_line(problem["text"], MAX_LINE_LENGTH)}
            for name, problem in problems[:MAX_PAGE_FINDINGS]
        ],
        "more_function_findings": max(0, len(problems) - MAX_PAGE_FINDINGS),
    }
