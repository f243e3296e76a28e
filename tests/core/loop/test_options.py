"""Mistakes in the options of a barnacle."""

from contextlib import nullcontext

import pytest
import trio

from barnacle_trio import (
    ConfigurationError,
    barnacle_child,
    open_barnacle,
    run_once,
    serve_barnacle,
)
from barnacle_trio._core.loop.options import _warn_about_milliseconds
from barnacle_trio.testing import FakeTransport, MemoryNetwork, ScriptedStrategy


@pytest.mark.parametrize(("interval", "warnings"), [(999, 0), (1000, 1), (15_000, 1)])
async def test_long_poll_interval_is_logged_once(interval, warnings, autojump_clock, caplog):
    _warn_about_milliseconds.cache_clear()  # Other tests may have used the same interval.
    strategy = ScriptedStrategy()

    barnacle_child(strategy, FakeTransport(), poll_interval=interval)
    async with open_barnacle(strategy, FakeTransport(), poll_interval=interval):
        await trio.sleep(2.5 * interval)

    logged = [record for record in caplog.records if "in seconds" in record.message]
    assert [record.levelname for record in logged] == ["WARNING"] * warnings
    assert all(f"poll_interval={interval // 1000}" in record.message for record in logged)
    assert strategy.count == 3  # The interval still applies.


@pytest.mark.parametrize("function", [barnacle_child, serve_barnacle, run_once])
async def test_misspelled_option_names_public_function(function):
    with pytest.raises(TypeError, match=rf"^{function.__name__}\(\).*'max_dails'.*max_dials"):
        await function(ScriptedStrategy(), FakeTransport(), max_dails=1)


@pytest.mark.parametrize(("transport", "advised"), [(nullcontext(), True), (object(), False)])
def test_only_a_context_manager_should_be_entered(transport, advised):
    with pytest.raises(ConfigurationError, match="lacks name") as caught:
        open_barnacle(ScriptedStrategy(), transport)
    assert ("enter it first" in str(caught.value)) == advised


@pytest.mark.parametrize(("transport", "advised"), [("me@127.0.0.1", True), (object(), False)])
def test_name_in_place_of_the_node_gets_advice(transport, advised):
    with pytest.raises(ConfigurationError, match="lacks name") as caught:
        open_barnacle(ScriptedStrategy(), transport)
    assert ("async with open_node(name) as node" in str(caught.value)) == advised


async def test_empty_registered_name_is_refused(autojump_clock):
    async with MemoryNetwork().open_node("a@127.0.0.1") as node:
        with pytest.raises(ConfigurationError, match="registered_name must be"):
            open_barnacle(ScriptedStrategy(), node, registered_name="")
