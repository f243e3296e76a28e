"""A token that is bound to a user's strategy or predicate is not shown anywhere."""

import asyncio
import logging
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple

import attrs
import pydantic
import pytest
import trio

from barnacle_trio import (
    Atom,
    ConfigurationError,
    aio,
    barnacle_child,
    blocking,
    epmd,
    erlang_hosts,
    fallback,
    fly,
    gossip,
    local_epmd,
    merge,
    only,
    open_barnacle,
    open_client_node,
    postgres,
    remember,
    rename,
)
from barnacle_trio.distribution._protocol.probes import SERVICE_NAME
from barnacle_trio.testing import MemoryNetwork
from tests.blocking.worker import COOKIE, double
from tests.support import page_client
from tests.support.memory_pairs import A, B, C
from tests.support.programs import skip_reason

TOKEN = "made-up-token"


def with_token(function):
    """Return the usual ways to make a callable of ``function(holder, name)`` that holds a token."""

    @dataclass
    class Dataclass:
        key: str
        __call__ = function

    class Subclass(Dataclass):
        pass

    @dataclass(match_args=False)
    class DataclassWithoutMatchArgs:
        key: str
        __call__ = function

    @attrs.define(match_args=False)
    class Attrs:
        key: str
        __call__ = function

    class Model(pydantic.BaseModel):
        key: str
        __call__ = function

    class Tuple(NamedTuple):
        key: str
        __call__ = function

    class Namespace(SimpleNamespace):
        __call__ = function

    classes = (Dataclass, Subclass, DataclassWithoutMatchArgs, Attrs, Model, Tuple, Namespace)
    return [
        pytest.param(partial(function, TOKEN), function.__name__, id="partial"),
        pytest.param(Dataclass(TOKEN).__call__, function.__name__, id="method"),
        *(pytest.param(cls(key=TOKEN), cls.__qualname__, id=cls.__name__) for cls in classes),
    ]


async def empty_inventory(_holder, _local):
    return []


async def failing_inventory(_holder, _local):
    raise ConnectionError("the inventory is down")


def is_b(_holder, name):
    return name == B


def assert_shows_only(label, text):
    assert label in text
    assert TOKEN not in text


@pytest.fixture(autouse=True)
def _log_everything(caplog):
    caplog.set_level(logging.DEBUG, "barnacle_trio")


@pytest.fixture(params=["plain", "merge", "fallback", "only", "rename", "remember"])
def wrap(request, tmp_path):
    """Provide a function that puts a strategy into each combinator in turn."""
    return {
        "plain": lambda strategy: strategy,
        "merge": lambda strategy: merge(strategy, epmd([])),
        "fallback": lambda strategy: fallback(strategy, epmd([])),
        "only": lambda strategy: only(strategy, partial(is_b, TOKEN)),
        "rename": lambda strategy: rename(strategy, partial(min, TOKEN)),
        "remember": lambda strategy: remember(strategy, tmp_path / "nodes.json"),
    }[request.param]


# -- strategies ------------------------------------------------------------------------------------


@pytest.mark.parametrize(("strategy", "label"), with_token(empty_inventory))
async def test_alone_warning(autojump_clock, single_node, caplog, strategy, label):
    async with open_barnacle(strategy, single_node):
        await trio.sleep(6)
    assert_shows_only(f"is alone: {label} found no peers", caplog.text)


@pytest.mark.parametrize(("strategy", "label"), with_token(failing_inventory))
async def test_failing_strategy(autojump_clock, a, b, caplog, wrap, strategy, label):
    listener, events = trio.open_memory_channel(100)
    async with listener, open_barnacle(wrap(strategy), a, listener=listener):
        await trio.sleep(6)
        assert_shows_only(label, repr(a.status()))
        assert_shows_only(label, repr(await b.call((SERVICE_NAME, A), (Atom("status"), 1))))

    assert_shows_only("ShutDown", repr([event async for event in events]))
    assert_shows_only("the inventory is down", caplog.text)


@pytest.mark.parametrize(("strategy", "label"), with_token(failing_inventory))
def test_failing_strategy_on_asyncio(caplog, strategy, label):
    async def main():
        merged = merge(strategy, aio.in_asyncio(strategy), epmd([]))
        async with (
            MemoryNetwork().open_node(A) as node,
            aio.open_barnacle(merged, node) as barnacle,
        ):
            assert_shows_only(label, repr(await barnacle.refresh()))
            assert_shows_only(label, repr(node.status()))

    asyncio.run(main())
    assert_shows_only(label, caplog.text)


async def test_page(single_node):
    async with (
        open_barnacle(partial(empty_inventory, TOKEN), single_node) as barnacle,
        page_client.open_page(single_node) as port,
    ):
        await barnacle.refresh()
        assert_shows_only("empty_inventory", repr(await page_client.see(port)))
        for path in ("/status.txt", "/status.json"):
            assert_shows_only("empty_inventory", (await page_client.ask(port, path)).text)


async def test_client_node(autojump_clock, caplog):
    async with open_client_node(partial(empty_inventory, TOKEN), cookie=COOKIE):
        await trio.sleep(30)
    assert_shows_only("empty_inventory", caplog.text)


def test_error_of_blocking_client(wrap):
    strategy = wrap(partial(failing_inventory, TOKEN))
    with (
        blocking.Client(strategy, cookie=COOKIE, connect_timeout=0.05) as client,
        pytest.raises(blocking.ClusterUnreachable) as caught,
    ):
        client.run(double, 1)
    assert_shows_only("failing_inventory", str(caught.value))


async def test_failure_to_leave(single_node, caplog):
    @dataclass
    class Registry:
        key: str
        __call__ = empty_inventory
        leave = failing_inventory

    async with open_barnacle(merge(Registry(TOKEN)), single_node) as barnacle:
        await barnacle.drain()
    assert_shows_only("Registry failed to leave", caplog.text)


async def test_repr_of_child(single_node):
    strategy = partial(empty_inventory, TOKEN)
    child = barnacle_child(strategy, single_node, name="shop", on_start=partial(print, TOKEN))
    assert_shows_only("shop", repr(child))


def test_own_repr_is_the_label():
    @dataclass
    class Inventory:
        region: str
        key: str
        __call__ = empty_inventory

        def __repr__(self):
            return f"inventory({self.region})"

    assert repr(merge(Inventory("eu", TOKEN))) == "merge(inventory(eu))"


def test_qualname_of_partial_is_the_label():
    strategy = partial(empty_inventory, TOKEN)
    strategy.__qualname__ = "europe"
    assert repr(merge(strategy)) == "merge(europe)"


# -- predicates ------------------------------------------------------------------------------------


@pytest.mark.parametrize(("predicate", "label"), with_token(is_b))
@pytest.mark.parametrize(
    "factory",
    [partial(only, epmd([])), local_epmd, erlang_hosts, partial(gossip, insecure=True)],
    ids=["only", "local_epmd", "erlang_hosts", "gossip"],
)
def test_predicate(factory, predicate, label):
    for match in (predicate, ["web*", predicate], ["web*", [predicate]]):
        assert_shows_only(label, repr(factory(match=match)))


def test_predicate_of_postgres():
    pytest.importorskip("psycopg", reason=skip_reason("libpq"), exc_type=ImportError)
    assert_shows_only("match=is_b", repr(postgres("host=127.0.0.1", match=partial(is_b, TOKEN))))


@pytest.mark.parametrize(("predicate", "_label"), with_token(is_b))
async def test_predicate_is_called(predicate, _label):
    assert await only(epmd([B, C]), predicate)(A) == {B}


def test_other_arguments_are_shown():
    assert repr(local_epmd(match="web*")) == "local_epmd(match='web*')"
    assert repr(local_epmd(match=["web*"])) == "local_epmd(match=('web*',))"
    assert repr(fly("shop", region="ams")) == "fly('shop', region=['ams'])"


# -- values that are not strategies ----------------------------------------------------------------


@dataclass
class NotCallable:
    key: str


@pytest.mark.parametrize("function", [merge, blocking.Client])
@pytest.mark.parametrize(
    ("value", "fragment"),
    [
        (f"postgres:postgresql://ann:{TOKEN}@db/shop", "'postgres:postgresql://ann:...'"),
        (f"postgresql://ann:12-{TOKEN * 8}@db/shop", "'postgresql://ann:...'"),
        (f"gossip:secret={TOKEN}", "'gossip:secret=...'"),
        ([partial(min, TOKEN)], "merge(*strategies)"),
        (NotCallable(TOKEN), "NotCallable"),
    ],
)
def test_invalid_strategy(function, value, fragment):
    with pytest.raises(ConfigurationError) as caught:
        function(value)
    assert_shows_only(fragment, str(caught.value))
