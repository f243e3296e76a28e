"""What a registry of prometheus_client learns from the collector's ``describe``."""

import pytest
from prometheus_client import CollectorRegistry

from barnacle_trio import blocking, epmd, metrics, remote
from barnacle_trio.testing import open_client, open_memory_nodes


@remote
def work() -> None:
    pass


def kinds(families):
    return {family.name: family.type for family in families}


async def test_every_metric_is_described(autojump_clock):
    async with open_memory_nodes("a@127.0.0.1") as (node,):
        collector = metrics.PrometheusCollector(node)
        collected = kinds(collector.collect())
    assert kinds(collector.describe()) == collected | {"barnacle_singletons": "gauge"}


@pytest.mark.parametrize("auto_describe", [False, True])
def test_scrape_can_select_a_metric(auto_describe):
    registry = CollectorRegistry(auto_describe)
    with open_client(work) as client:
        registry.register(metrics.PrometheusCollector(client))
        client.run(work)
        selected = registry.restricted_registry(["barnacle_peers"])
        assert kinds(selected.collect()) == {"barnacle_peers": "gauge"}


def test_second_collector_is_refused_before_any_call():
    registry = CollectorRegistry()
    first, second = blocking.Client(epmd(["a@127.0.0.1"])), blocking.Client(epmd(["b@127.0.0.1"]))
    registry.register(metrics.PrometheusCollector(first))
    with pytest.raises(ValueError, match="Duplicated"):
        registry.register(metrics.PrometheusCollector(second))
    assert first._running_node() is None
