"""Collects the status and the metrics of a node's store and stored keys."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import TYPE_CHECKING

from barnacle_trio._base.formatting import one_line
from barnacle_trio._status.metric_types import Metric, MetricKind, Sample
from barnacle_trio._status.model import StoredInfo, StoreInfo
from .ownership import MAX_KEY_LENGTH, MAX_PROBLEM_LENGTH

if TYPE_CHECKING:  # A node without stored keys does not load them.
    from barnacle_trio._calls.stored.service import StoredService

# A shorter failure, such as a connection that was closed while idle, only delays some calls.
MIN_OUTAGE_SECONDS = 2.0
MAX_UNSERVED_NAMES = 100


def store_info(service: StoredService | None, now: float) -> StoreInfo | None:
    """Describe the node's store. Return None while the node serves no stored keys."""
    if service is None or (store := service.store) is None:
        return None

    problem = store.problem
    if problem is not None and now < problem.since + MIN_OUTAGE_SECONDS:
        problem = None
    statements = service.figures.statements
    return StoreInfo(
        label=one_line(store.database.label, MAX_PROBLEM_LENGTH),
        outage=None if problem is None else one_line(problem.text, MAX_PROBLEM_LENGTH),
        outage_s=None if problem is None else now - problem.since,
        load_s=statements["load"].recent_mean(now),
        save_s=statements["save"].recent_mean(now),
        # Names that are cut may become equal, and a metric must not have a series twice.
        stored=tuple({info.name: info for info in _stored_infos(service, now)}.values()),
    )


def _stored_infos(service: StoredService, now: float) -> Iterator[StoredInfo]:
    figures = service.figures
    troubled = {row.name: row for row in figures.backlogs if row.failing or row.overdue}
    unserved = (name for name in troubled if name not in service.served)
    for name in (*service.served, *islice(unserved, MAX_UNSERVED_NAMES)):
        keys, backlog = service.served.get(name), troubled.get(name)
        refusal = None if keys is None else keys.grants.refusal
        yield StoredInfo(
            name=one_line(name, MAX_KEY_LENGTH),
            is_served=keys is not None,
            refusal=None if refusal is None else one_line(refusal, MAX_PROBLEM_LENGTH),
            conflicts=figures.conflicts[name],
            keeps_conflicting=keys is not None and figures.keeps_conflicting(name, now),
            failing_calls=0 if backlog is None else backlog.failing,
            overdue_calls=0 if backlog is None else backlog.overdue,
        )


def store_metrics(service: StoredService | None, now: float) -> Iterator[Metric]:
    """Yield every metric, even without samples. The counters stay after the store has closed."""
    store = store_info(service, now)
    stored = () if store is None else store.stored
    served = [info for info in stored if info.is_served]
    statements = {} if service is None else service.figures.statements

    text = "For how long this node has been unable to use its store, or 0."
    samples = [] if store is None else [Sample({}, store.outage_s or 0.0)]
    yield _metric("gauge", "store.outage", "s", text, samples)

    text = "Statements that have loaded or saved stored keys."
    samples = [Sample({"kind": kind}, times.count) for kind, times in statements.items()]
    yield _metric("counter", "store.statements", "{statement}", text, samples)

    text = "The total time of the statements that have loaded or saved stored keys."
    samples = [Sample({"kind": kind}, times.seconds) for kind, times in statements.items()]
    yield _metric("counter", "store.statement_time", "s", text, samples)

    conflicts = dict.fromkeys((info.name for info in served), 0)
    if service is not None:
        conflicts |= {one_line(n, MAX_KEY_LENGTH): c for n, c in service.figures.conflicts.items()}
    text = "Calls that have found their key changed by another worker."
    samples = [Sample({"stored": name}, count) for name, count in conflicts.items()]
    yield _metric("counter", "stored.conflicts", "{call}", text, samples)

    text = "1 while this worker takes no keys, because another worker keeps them elsewhere."
    samples = [Sample({"stored": info.name}, int(info.refusal is not None)) for info in served]
    yield _metric("gauge", "stored.refused", "{worker}", text, samples)

    text = "Planned calls and timers in the whole store that are failing or overdue."
    samples = [
        Sample({"stored": info.name, "state": state}, count)
        for info in stored
        for state, count in (("failing", info.failing_calls), ("overdue", info.overdue_calls))
    ]
    yield _metric("gauge", "stored.planned_calls", "{call}", text, samples)


def _metric(kind: MetricKind, name: str, unit: str, text: str, samples: Iterable[Sample]) -> Metric:
    return Metric(name=f"barnacle.{name}", kind=kind, unit=unit, text=text, samples=tuple(samples))
