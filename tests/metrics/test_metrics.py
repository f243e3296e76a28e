"""Tests of metrics: their values, export formats and thread safety, and the Grafana examples."""

import json
import os
import re
import subprocess
import threading
import time
from collections import Counter
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import combinations
from pathlib import Path
from typing import get_args

import pytest
import trio
import yaml
from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.sdk.metrics import MeterProvider
from prometheus_client import REGISTRY, CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from barnacle_trio import ConnectError, Shards, metrics, open_barnacle
from barnacle_trio._node.monitoring.metrics import MetricsWriter
from barnacle_trio._node.node import runtime_of
from barnacle_trio._status.model import Condition
from barnacle_trio.testing import MemoryNetwork, ScriptedStrategy, open_client
from tests.calls.remote.shop import nap
from tests.calls.stored.bank import credit
from tests.support.barnacles import settle
from tests.support.cluster_lab import open_all
from tests.support.platforms import needs_posix
from tests.support.process import ROOT
from tests.support.programs import require_program

HUB = "hub@memory"


def parse_series(text):
    """Parse the Prometheus text format into a dict that maps (name, labels) to the value."""
    families = text_string_to_metric_families(text)
    samples = [sample for family in families for sample in family.samples]
    series = {(name, frozenset(labels.items())): value for name, labels, value, *_ in samples}
    assert len(series) == len(samples)
    return series


def metric_value(node, name, **labels):
    return parse_series(metrics.prometheus_text(node))[name, frozenset(labels.items())]


@asynccontextmanager
async def open_star_cluster(network, size):
    """Yield a node and its barnacle, connected to ``size`` peers named ``peer0@memory`` etc."""
    names = [f"peer{number}@memory" for number in range(size)]
    async with (
        open_all(map(network.open_node, names)),
        network.open_node(HUB, failure_timeout=1) as node,
        open_barnacle(ScriptedStrategy(names), node) as barnacle,
    ):
        await barnacle.wait_for_nodes(size)
        yield node, barnacle


# -- Metric values ---------------------------------------------------------------------------------


async def test_start_timestamp_changes_only_with_a_new_node(autojump_clock):
    network = MemoryNetwork()
    for _ in range(2):
        before = time.time()
        async with network.open_node(HUB) as node:
            started = metric_value(node, "barnacle_start_timestamp_seconds")
            assert before <= started <= time.time()
            await trio.sleep(60)
            assert metric_value(node, "barnacle_start_timestamp_seconds") == started


async def test_read_timestamp_is_wall_clock_time(autojump_clock, network):
    """The alert ``BarnacleBlind`` compares it with the time of the scrape."""
    before = time.time()
    async with network.open_node(HUB) as node:
        assert before <= metric_value(node, "barnacle_read_timestamp_seconds") <= time.time()


@pytest.mark.parametrize("was_scraped", [False, True])
async def test_closed_node_exports_only_when_it_closed(autojump_clock, network, was_scraped):
    registry = CollectorRegistry()
    async with network.open_node(HUB) as node:
        registry.register(metrics.PrometheusCollector(node))
        if was_scraped:
            assert len(parse_series(metrics.prometheus_text(node))) > 1
        closing_at = time.time()
    closed_at = time.time()

    series = parse_series(metrics.prometheus_text(node))
    [((name, _labels), timestamp)] = series.items()
    assert name == "barnacle_read_timestamp_seconds"
    assert closing_at <= timestamp <= closed_at
    assert parse_series(generate_latest(registry).decode()) == series
    assert metrics.read_metrics(node) == ()


@pytest.mark.slow
@needs_posix("fork")
@pytest.mark.filterwarnings("ignore:.* is multi-threaded:DeprecationWarning")
def test_closed_or_forked_blocking_client_exports_nothing():
    with open_client(nap) as client:
        client.run(nap, 0)
        assert "barnacle_read_timestamp_seconds" in metrics.prometheus_text(client)

        pid = os.fork()
        if pid == 0:
            os._exit(1 if metrics.prometheus_text(client) else 0)
        assert os.waitpid(pid, 0) == (pid, 0)
    assert metrics.prometheus_text(client) == ""


async def test_only_missing_peers_add_series(autojump_clock):
    network = MemoryNetwork()
    unreachable = [f"peer{number}@memory" for number in range(3)]
    async with open_star_cluster(network, 20) as (node, barnacle):
        await trio.sleep(1)  # Let every peer answer one probe.
        before = parse_series(metrics.prometheus_text(node))
        assert len(before) < 50
        assert metric_value(node, "barnacle_peers", condition="up") == 20
        for name in unreachable:
            network.cut(HUB, name)
        await trio.sleep(8)
        during = parse_series(metrics.prometheus_text(node))
        assert during.keys() > before.keys()
        added = during.keys() - before.keys()
        assert added == {
            ("barnacle_peer_absence_seconds", frozenset({("peer", name), ("condition", "away")}))
            for name in unreachable
        }
        assert all(0 < during[key] < 8 for key in added)
        assert metric_value(node, "barnacle_peers", condition="away") == 3
        assert metric_value(node, "barnacle_downs_total", reason="silent") == 3
        for name in unreachable:
            network.heal(HUB, name)
        await barnacle.refresh()
        await trio.sleep(5)
        assert parse_series(metrics.prometheus_text(node)).keys() == before.keys()


async def test_absence_series_are_capped(autojump_clock):
    missing = [f"missing{number}@memory" for number in range(70)]
    async with (
        MemoryNetwork().open_node("a@memory") as node,
        open_barnacle(ScriptedStrategy(missing), node) as barnacle,
    ):
        await barnacle.refresh()
        names = Counter(name for name, _ in parse_series(metrics.prometheus_text(node)))
        assert names["barnacle_peer_absence_seconds"] == 50
        assert metric_value(node, "barnacle_peers", condition="absent") == 70


async def test_dial_message_and_mailbox_counts(autojump_clock, network):
    async with (
        network.open_node("a@memory") as a,
        network.open_node("b@memory") as b,
        network.open_node("c@memory", cookie="another"),
    ):
        for name in ("b@memory", "c@memory", "nobody@memory"):
            with suppress(ConnectError):
                await a.connect(name)
        async with b.open_mailbox("box") as box:
            for number in range(10):
                await a.send(("box", "b@memory"), number)
            await trio.sleep(30)
            assert metric_value(b, "barnacle_mailbox_messages") == 10
            assert metric_value(b, "barnacle_longest_mailbox_messages") == 10
            status = b.status()
            assert (status.processes.waiting, status.processes.longest.name) == (10, "box")
            assert status.peers["a@memory"].received_messages >= 10
            assert status.node.received_bytes > 100
            assert await box.receive() == 0
        for result, number in {"ok": 1, "refused": 1, "unreachable": 1, "error": 0}.items():
            assert metric_value(a, "barnacle_dials_total", result=result) == number
        assert metric_value(a, "barnacle_messages_total", direction="transmit") >= 10
        assert metric_value(b, "barnacle_messages_total", direction="receive") >= 10
        assert metric_value(b, "barnacle_io_bytes_total", direction="receive") > 100
        assert metric_value(a, "barnacle_answers_total") >= 1


async def test_same_named_barnacles_are_summed(autojump_clock):
    special_name = 'a "b" \\ c\nd'
    async with (
        MemoryNetwork().open_node("a@memory") as node,
        open_barnacle(ScriptedStrategy([]), node, name=special_name) as one,
        open_barnacle(ScriptedStrategy([]), node, name=special_name) as other,
    ):
        await one.refresh()
        await other.refresh()
        rounds = metric_value(
            node, "barnacle_rounds_total", barnacle=special_name, result="complete"
        )
        assert rounds == one.status().refreshes + other.status().refreshes


async def test_singletons_are_exported_only_while_there_are_some(autojump_clock, network):
    async with network.open_node(HUB, member=True) as node:
        registry = CollectorRegistry(auto_describe=True)
        registry.register(metrics.PrometheusCollector(node))

        def exported():
            return metrics.prometheus_text(node), generate_latest(registry).decode()

        assert "barnacle_singletons" not in "".join(exported())
        async with trio.open_nursery() as nursery:
            for name, at_least in (("a", 1), ("b", 2), ("c", 2)):
                run = partial(node.run_singleton, name, trio.sleep_forever, at_least=at_least)
                nursery.start_soon(run)
            await trio.sleep(6)

            for series in map(parse_series, exported()):
                assert {key: series[key] for key in series if "singleton" in key[0]} == {
                    ("barnacle_singletons", frozenset({("state", state)})): count
                    for state, count in (("waiting", 2), ("running", 1), ("standby", 0))
                }
            nursery.cancel_scope.cancel()

        await trio.sleep(6)
        assert "barnacle_singletons" not in "".join(exported())


# -- Reading metrics -------------------------------------------------------------------------------


async def test_blocked_loop_does_not_block_reader():
    def read_in_thread():
        """Read the metrics in another thread while blocking the event loop."""
        found = []
        thread = threading.Thread(
            target=lambda: found.append(metrics.read_metrics(node)), daemon=True
        )
        thread.start()
        thread.join(10)
        [read] = found
        return read

    async with MemoryNetwork().open_node("a@memory") as node:
        assert read_in_thread() == ()  # There is no snapshot yet.
        await settle()  # Let the event loop take the requested snapshot.
        found = await trio.to_thread.run_sync(metrics.read_metrics, node)
        assert found
        assert read_in_thread() == found
    assert metrics.read_metrics(node) == ()


async def test_snapshots_stop_without_readers(autojump_clock):
    times = []

    def measure():
        times.append(trio.current_time())
        if len(times) == 3:
            raise RuntimeError("this error must not crash the node")
        return (metrics.Metric(name="n", kind="gauge", unit="s", text=str(len(times))),)

    writer = MetricsWriter("a@memory", measure)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(writer.run)
        await trio.sleep(1000)
        assert times == []
        assert writer.read()[0].text == "1"
        await trio.sleep(12)
        assert writer.read()[0].text == "2"  # The last successful snapshot.
        await trio.sleep(1000)
        assert 60 <= len(times) <= 65
        stopped = len(times)
        assert writer.read()[0].text == str(stopped + 1)
        nursery.cancel_scope.cancel()
    assert writer.read() == ()


def barnacle_series(exported):
    """Count the ``barnacle_*`` series, ignoring the labels that the exporter adds."""
    return Counter(
        (name, frozenset(pair for pair in labels if not pair[0].startswith("otel_")))
        for name, labels in exported
        if name.startswith("barnacle_")
    )


async def test_exporters_agree(autojump_clock):
    async with open_star_cluster(MemoryNetwork(), 2) as (node, _):
        registry = CollectorRegistry(auto_describe=True)
        registry.register(metrics.PrometheusCollector(node))
        text = parse_series(metrics.prometheus_text(node))
        assert len(text) > 30
        assert parse_series(generate_latest(registry).decode()) == text

        reader = PrometheusMetricReader(disable_target_info=True)
        provider = MeterProvider([reader], shutdown_on_exit=False)
        try:
            metrics.observe(node, provider.get_meter("test"))
            assert barnacle_series(
                parse_series(generate_latest(REGISTRY).decode())
            ) == barnacle_series(text)
        finally:
            provider.shutdown()


# -- The documentation, dashboard and alerts -------------------------------------------------------

DASHBOARD = json.loads((ROOT / "examples" / "grafana" / "board.json").read_text(encoding="utf-8"))
ALERTS = yaml.safe_load((ROOT / "examples" / "grafana" / "alerts.yaml").read_text(encoding="utf-8"))
RULES = [rule for group in ALERTS["groups"] for rule in group["rules"]]
TARGET_LABELS = {"job", "instance"}  # Prometheus adds these to every series.


def expressions():
    queries = [target["expr"] for panel in DASHBOARD["panels"] for target in panel["targets"]]
    templates = DASHBOARD["templating"]["list"]
    variables = [template["definition"] for template in templates if "definition" in template]
    return [*queries, *variables, *(rule["expr"] for rule in RULES)]


async def test_dashboard_and_alert_queries_are_valid(autojump_clock):
    async with (
        MemoryNetwork().open_node("a@memory") as node,
        open_barnacle(ScriptedStrategy(["missing@memory"]), node) as barnacle,
        trio.open_nursery() as nursery,
    ):
        await barnacle.refresh()
        await nursery.start(node.serve, nap, credit)
        await nursery.start(node.run_sharded, Shards("feeds", str), print, [])
        await node.run(nap, 0)
        series = parse_series(metrics.prometheus_text(node))
        nursery.cancel_scope.cancel()
    labels = {name: dict(pairs).keys() | TARGET_LABELS for name, pairs in series}
    # This series does not exist until a peer has answered a probe.
    labels["barnacle_slowest_answer_seconds"] = TARGET_LABELS
    labels["barnacle_certificate_expiry_timestamp_seconds"] = TARGET_LABELS  # only with TLS
    for name in ("barnacle_task_crashes_total", "barnacle_crashing_tasks"):  # only after a crash
        labels[name] = {"kind", "task", *TARGET_LABELS}
    labels["barnacle_function_lost"] = {"function", *TARGET_LABELS}  # only after a loss
    labels["barnacle_function_out_of_service"] = labels["barnacle_function_lost"]
    used = set()
    for expression in expressions():
        names = re.findall(r"barnacle_\w+", expression)
        assert names, expression
        used.update(names)
        assert labels.keys() >= set(names), expression
        for name, matchers in re.findall(r"(barnacle_\w+)\{(.*?)\}", expression):
            assert set(re.findall(r"(\w+)=", matchers)) <= labels[name], expression
        for group, name in re.findall(r"by \((.*?)\).*?(barnacle_\w+)", expression):
            assert set(group.split(", ")) <= labels[name], expression
        for conditions in re.findall(r'condition=~?"(.*?)"', expression):
            assert set(conditions.split("|")) <= set(get_args(Condition))
    assert len(used) > 10


def test_dashboard_panels_do_not_overlap():
    def cells(panel):
        position = panel["gridPos"]
        columns = range(position["x"], position["x"] + position["w"])
        rows = range(position["y"], position["y"] + position["h"])
        assert columns.stop <= 24
        return {(x, y) for x in columns for y in rows}

    for one, other in combinations(DASHBOARD["panels"], 2):
        assert not cells(one) & cells(other)


def test_alerts_have_annotations():
    assert len({rule["alert"] for rule in RULES}) == len(RULES) == 25
    for rule in RULES:
        assert rule["annotations"].keys() == {"summary", "description"}


@pytest.mark.slow
def test_alert_rules_with_promtool():
    rules = Path(__file__).with_name("alerts.yaml")
    command = [require_program("promtool"), "test", "rules", rules]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


async def test_docs_list_all_metrics():
    async def read_in_singleton():
        return metrics.read_metrics(node)

    async with MemoryNetwork().open_node("a@memory", member=True) as node:
        found = await node.run_singleton("reader", read_in_singleton)
        histograms = runtime_of(node).metrics.histograms
    row = re.compile(r"^\| `(barnacle_\w+)` \| (\w+).*\| `(\S+)` `(\S+)` \|$", re.MULTILINE)
    listed = row.findall((ROOT / "docs/reference/metrics.md").read_text(encoding="utf-8"))
    assert listed == [
        (metric.prometheus_name, metric.kind, metric.name, metric.unit) for metric in found
    ] + [(histogram.prometheus_name, "histogram", histogram.name, "s") for histogram in histograms]
