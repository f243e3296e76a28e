"""A token that is bound to a user's strategy, function or transport is not shown anywhere."""

import asyncio
import logging
from contextlib import closing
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
    ChildSpec,
    ConfigurationError,
    TlsOptions,
    aio,
    barnacle_child,
    blocking,
    custom_transport,
    epmd,
    erlang_hosts,
    fallback,
    fly,
    gossip,
    in_process,
    local_epmd,
    merge,
    only,
    open_barnacle,
    open_client_node,
    postgres,
    register_conversion,
    remember,
    remote,
    rename,
    supervise,
)
from barnacle_trio._beam.protocol.probes import SERVICE_NAME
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


# -- other functions, handlers and transports ------------------------------------------------------


@pytest.mark.parametrize(("check_name", "label"), with_token(is_b))
def test_repr_of_tls_options(check_name, label):
    options = TlsOptions("node.pem", ca="ca.pem", check_name=check_name, password=TOKEN)
    assert_shows_only(f"check_name={label}, ", repr(options))
    assert repr(options).startswith("TlsOptions(cert='node.pem', key=None, ca='ca.pem', ")


def test_repr_of_in_process():
    assert repr(in_process(partial(is_b, TOKEN))) == "in_process(is_b)"


def test_repr_of_custom_transport():
    @dataclass
    class Broker:
        key: str
        name = A
        connect = disconnect = list_nodes = empty_inventory

    assert_shows_only("Broker", repr(custom_transport(Broker(TOKEN))))


async def items(_holder, _argument):
    yield 1


def needs_keyword(_holder, *, keyword):
    return keyword


def takes_nothing(_holder):
    return None


@dataclass
class Handler:
    key: str
    call = is_b
    started = takes_nothing

    def method(self, *, keyword):
        return keyword


async def expose(node, functions):
    with node.expose(functions):
        await trio.lowlevel.checkpoint()


async def use_as_transport(_node, transport):
    async with open_barnacle(epmd([]), transport):
        await trio.lowlevel.checkpoint()


async def use_as_listener(node, listener):
    async with open_barnacle(epmd([]), node, listener=listener):
        await trio.lowlevel.checkpoint()


async def test_function_called_by_mistake(single_node):
    def lines(token):
        yield token

    with closing(empty_inventory(TOKEN, A)) as coroutine:
        for value in (coroutine, items(TOKEN, A), lines(TOKEN)):
            with pytest.raises(ConfigurationError) as caught:
                await single_node.run(value)
            assert_shows_only(value.__name__, str(caught.value))


# Each row has a mistaken use of a value, that value, and the part of it that the error shows.
MISTAKES = {
    "serve": (lambda node, value: node.serve(value), partial(is_b, TOKEN), "partial(is_b, ...)"),
    "serve_jobs": (
        lambda node, value: node.serve_jobs("j", value),
        partial(items, TOKEN),
        "items",
    ),
    "serve_stream": (
        lambda node, value: node.serve_stream("s", value),
        partial(empty_inventory, TOKEN),
        "empty_inventory",
    ),
    "handler function": (
        lambda node, value: node.serve_process("p", value),
        partial(takes_nothing, TOKEN),
        "takes_nothing",
    ),
    "handler generator": (
        lambda node, value: node.serve_process("p", value),
        partial(items, TOKEN),
        "items",
    ),
    "handler object": (
        lambda node, value: node.serve_process("p", value),
        Handler(TOKEN),
        "Handler",
    ),
    "expose without mapping": (expose, partial(is_b, TOKEN), "is_b"),
    "expose generator": (expose, {("m", "f"): partial(items, TOKEN)}, "items"),
    "expose keyword": (expose, {("m", "f"): partial(needs_keyword, TOKEN)}, "needs_keyword"),
    "expose method": (expose, {("m", "f"): Handler(TOKEN).method}, "Handler.method"),
    "transport": (use_as_transport, NotCallable(TOKEN), "NotCallable"),
    "listener": (use_as_listener, partial(is_b, TOKEN), "is_b"),
    "child": (lambda _node, value: supervise(value), partial(items, TOKEN), "items"),
    "run of child": (lambda _node, value: ChildSpec("c", value), NotCallable(TOKEN), "NotCallable"),
    "remote": (lambda _node, value: remote(value), partial(is_b, TOKEN), "is_b"),
    "implement": (lambda _node, value: double.implement(value), NotCallable(TOKEN), "NotCallable"),
    "async in process": (
        lambda _node, value: in_process(value),
        partial(empty_inventory, TOKEN),
        "empty_inventory",
    ),
    "lambda in process": (
        lambda _node, value: in_process(value),
        partial(lambda _holder: None, TOKEN),
        "<lambda>",
    ),
    "conversion": (
        lambda _node, value: register_conversion(Handler, str, dump=value, load=None),
        partial(is_b, TOKEN),
        "is_b",
    ),
    "custom_transport": (
        lambda node, value: custom_transport(node, connect=value),
        NotCallable(TOKEN),
        "NotCallable",
    ),
    "check_name": (
        lambda _node, value: TlsOptions("node.pem", verify=False, check_name=value),
        [partial(is_b, TOKEN)],
        "list",
    ),
    "match": (lambda _node, value: only(epmd([]), value), NotCallable(TOKEN), "NotCallable"),
    "rename": (lambda _node, value: rename(epmd([]), value), NotCallable(TOKEN), "NotCallable"),
}


@pytest.mark.parametrize(("use", "value", "label"), MISTAKES.values(), ids=MISTAKES)
async def test_refused_value(single_node, use, value, label):
    with pytest.raises(ConfigurationError) as caught:
        await use(single_node, value)
    assert_shows_only(label, str(caught.value))


def test_object_refused_by_in_asyncio():
    async def main():
        aio.in_asyncio(NotCallable(TOKEN))

    with pytest.raises(TypeError) as caught:
        asyncio.run(main())
    assert_shows_only("NotCallable", str(caught.value))
