"""`custom_transport`, which builds a transport from functions."""

from unittest import mock

import pytest
import trio

from barnacle_trio import (
    ConfigurationError,
    DiscoveryError,
    Transport,
    custom_transport,
    open_barnacle,
    run_once,
)
from barnacle_trio._core.transport import supports
from barnacle_trio.testing import FakeTransport, ScriptedStrategy
from tests.support.barnacles import A, B


async def test_functions_need_no_checkpoints(autojump_clock):
    connected = set()
    discovered = [A, B]

    async def strategy(_local):  # noqa: ASYNC124
        return discovered

    async def connect(name):  # noqa: ASYNC124
        connected.add(name)

    async def disconnect(name):  # noqa: ASYNC124
        connected.discard(name)

    async def list_nodes():  # noqa: ASYNC124
        return sorted(connected)

    transport = custom_transport(
        connect=connect, disconnect=disconnect, list_nodes=list_nodes, name="local@h"
    )
    assert transport.name == "local@h"
    async with open_barnacle(strategy, transport, poll_interval=0.001, prune_after=0) as barnacle:
        await barnacle.wait_for_nodes(2)
        discovered.remove(B)
        await trio.sleep(0.2)
        assert connected == {A}
        assert barnacle.status().refreshes > 100


async def test_override_of_a_base_method(autojump_clock):
    base = FakeTransport(reachable=[A, B])
    dialled = []

    async def connect(name):
        dialled.append(name)
        await base.connect(name)

    transport = custom_transport(base, connect=connect)
    assert transport.name == base.name
    async with open_barnacle(ScriptedStrategy([A]), transport) as barnacle:
        await barnacle.wait_for_nodes(1)
        await trio.sleep(31)
        base.lose(A)
        assert barnacle.nodes.value == frozenset(), "the base's events are forwarded"
        await barnacle.wait_for_nodes(1)
    assert dialled == [A, A]


async def function(*_args): ...


@pytest.mark.parametrize(
    ("overrides", "abilities"),
    [
        ({}, "subscribe list_visible locate drain"),
        ({"name": "other@h", "disconnect": function}, "subscribe list_visible locate drain"),
        ({"connect": function}, "subscribe list_visible drain"),
        ({"list_nodes": function}, "locate drain"),
        ({"base": FakeTransport(abilities=()), "disconnect": function}, ""),
    ],
    ids=["base", "name", "connect", "list_nodes", "minimal_base"],
)
def test_inherited_optional_methods(overrides, abilities):
    transport = custom_transport(**{"base": FakeTransport()} | overrides)
    known = ("subscribe", "list_visible", "locate", "drain")
    assert [method for method in known if supports(transport, method)] == abilities.split()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({}, "also needs name, connect, disconnect, list_nodes"),
        ({"connect": function, "disconnect": function, "name": "a@h"}, "also needs list_nodes$"),
        ({"base": object()}, "the base of a custom transport lacks name, connect"),
        ({"base": FakeTransport(), "connect": 7}, "connect must be an async function, got 7"),
        ({"base": FakeTransport(), "name": "no-name"}, "no '@'"),
        ({"base": FakeTransport(), "name": 7}, "a node name must be a str"),
    ],
    ids=["nothing", "three", "no_transport", "number", "bad_name", "no_name"],
)
def test_invalid_arguments(arguments, message):
    with pytest.raises(ConfigurationError, match=message):
        custom_transport(**arguments)


async def test_plain_function_is_named_in_error(autojump_clock):
    transport = custom_transport(FakeTransport(reachable=[A]), connect=lambda _name: None)
    result = await run_once(ScriptedStrategy([A]), transport)
    assert "custom_transport(connect=...) needs an async function" in str(result.failed[A])

    transport = custom_transport(FakeTransport(), list_nodes=list)
    with pytest.raises(DiscoveryError, match=r"custom_transport\(list_nodes=.*async def"):
        await run_once(ScriptedStrategy([A]), transport)


@pytest.mark.parametrize("result", [None, A])
async def test_list_nodes_must_return_an_iterable_of_names(result, autojump_clock):
    transport = custom_transport(FakeTransport(), list_nodes=mock.AsyncMock(return_value=result))
    with pytest.raises(DiscoveryError, match="expected an iterable of node names"):
        await run_once(ScriptedStrategy([A]), transport)


async def test_plain_function_may_return_awaitable(autojump_clock):
    base = FakeTransport(reachable=[A])

    def connect(name):
        return base.connect(name)

    result = await run_once(ScriptedStrategy([A]), custom_transport(base, connect=connect))
    assert result.nodes == {A}
    await custom_transport(base, connect=connect).connect(name=A)


@pytest.mark.parametrize("wrap", [lambda base: base, custom_transport], ids=["plain", "as base"])
def test_mock_without_spec_is_refused(wrap):
    transport = mock.AsyncMock()
    transport.name = "local@h"
    with pytest.raises(ConfigurationError, match="is a mock, give it a spec="):
        open_barnacle(ScriptedStrategy([A]), wrap(transport))


async def test_mock_with_spec_is_dialled():
    transport = mock.AsyncMock(spec=Transport)
    transport.name = "local@h"
    transport.list_nodes.return_value = []
    await run_once(ScriptedStrategy([A]), transport)
    transport.connect.assert_awaited_with(A)
