"""A user's test gives `observe` a mock meter, and calls the callbacks without real options."""

from unittest.mock import MagicMock, Mock, create_autospec

import pytest
from opentelemetry.metrics import CallbackOptions

from barnacle_trio import metrics
from barnacle_trio._node import metrics as node_metrics
from barnacle_trio.testing import open_client
from tests.metrics.test_open_client import work
from tests.metrics.test_otel import fail_to_dial, open_node
from tests.support.process import WAIT_TIMEOUT

pytestmark = pytest.mark.parametrize(
    "options",
    [None, Mock(), MagicMock(), create_autospec(CallbackOptions, instance=True)],
    ids=["None", "Mock", "MagicMock", "autospec"],
)


def collect(meter, options):
    """Call the callbacks in the order of their creation, and return each metric's total."""
    totals = {}
    for method, arguments, _keywords in meter.method_calls:
        if method.startswith("create_observable_"):
            name, [callback], *_ = arguments
            totals[name] = sum(observation.value for observation in callback(options))
    return totals


async def test_callbacks_of_a_node_return_observations(options):
    meter = Mock()
    async with open_node() as node:
        await fail_to_dial(node)
        metrics.observe(node, meter)
        assert collect(meter, options)["barnacle.dials"] == 1


def test_callbacks_of_a_client_wait_for_its_current_values(options, monkeypatch):
    monkeypatch.setattr(node_metrics, "MEASURE_INTERVAL", 1000)
    monkeypatch.setattr(node_metrics, "READ_TIMEOUT", WAIT_TIMEOUT)
    meter = Mock()
    with open_client(work) as client:
        metrics.observe(client, meter)
        client.run(work)
        assert collect(meter, options)["barnacle.function.calls"] == 1
