"""`open_client`: a blocking client that reaches functions in memory."""

import socket
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
import trio

from barnacle_trio import ConfigurationError, ConversionError, RemoteError, blocking, remote
from barnacle_trio.testing import open_client
from tests.blocking.programs import client_threads
from tests.support.platforms import needs_posix


@dataclass
class Order:
    items: list[str]


@remote(raises=KeyError)
def price(order: Order) -> int:
    raise NotImplementedError


@remote
async def words(text: str):
    for word in text.split():
        await trio.lowlevel.checkpoint()
        yield word


@remote
def wrong_items() -> Iterator[int]:
    yield "one"


def look_up(order):
    return {"fig": 3}[order.items.pop()]


@needs_posix("a `socketpair` that does not connect")
def test_calls_and_streams_need_no_network(monkeypatch):
    monkeypatch.setenv("BARNACLE_STRATEGY", "not a strategy")
    monkeypatch.setattr(socket.socket, "connect", None)
    order = Order(["fig"])
    with open_client(price.implement(look_up), words) as client:
        assert isinstance(client, blocking.Client)
        assert client.workers(price) == ["worker@127.0.0.1"]
        assert client.run(price, order) == 3
        with client.run_many(price, [order, order]) as done:
            assert [job.result for job in done] == [3, 3]
        with client.stream(words, "a b") as items:
            assert list(items) == ["a", "b"]
    assert order.items == ["fig"]  # The function changed its own copy.


def test_values_and_errors_are_converted():
    with open_client(price.implement(look_up), wrong_items) as client:
        with pytest.raises(KeyError):
            client.run(price, Order(["pear"]))
        with pytest.raises(RemoteError, match="IndexError"):
            client.run(price, Order([]))
        with pytest.raises(ConversionError):
            client.run(price, Order([1]))
        with pytest.raises(RemoteError, match="expected int"), client.stream(wrong_items) as items:
            next(items)


def test_function_that_is_not_served():
    with open_client() as client, pytest.raises(TimeoutError, match="no connected node serves it"):
        client.run(price.options(timeout=0.05), Order([]))


def test_bad_function_is_refused_on_entry():
    with pytest.raises(ConfigurationError, match="decorated with @remote"), open_client(look_up):
        pytest.fail("the block was entered")


def test_clients_are_separate_and_end_with_their_blocks():
    with (
        open_client(price.implement(lambda order: 1)) as one,
        open_client(price.implement(lambda order: 2)) as two,
    ):
        assert [client.run(price, Order([])) for client in (one, two)] == [1, 2]
    assert not client_threads()
    with pytest.raises(trio.ClosedResourceError):
        one.run(price, Order([]))


@pytest.mark.slow
def test_limits_are_those_of_real_nodes():
    @remote
    def numbers(count: int) -> list[int]:
        return [7] * count

    with open_client(numbers) as client:
        assert len(client.run(numbers, 1_500_000)) == 1_500_000
        with pytest.raises(RemoteError, match="more than 4194304 elements"):
            client.run(numbers, 4_500_000)
