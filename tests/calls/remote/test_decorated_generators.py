"""A decorator hides that a function yields, unless the annotation of the result says so."""

import functools
from collections.abc import Iterator

import pytest

from barnacle_trio import ConfigurationError, remote
from barnacle_trio.testing import open_client


def wrapped_in(convert):
    def decorate(function):
        return functools.wraps(function)(lambda *args: convert(function(*args)))

    return decorate


def test_error_asks_for_an_annotation():
    @remote
    @wrapped_in(iter)
    def words(text: str):
        yield from text.split()

    with (
        open_client(words) as client,
        pytest.raises(ConfigurationError, match=r"decorator hides .* Iterator\["),
        client.stream(words, "a b"),
    ):
        pass


def test_annotated_generator_streams():
    @remote
    @wrapped_in(iter)
    def words(text: str) -> Iterator[str]:
        yield from text.split()

    with open_client(words) as client, client.stream(words, "a b") as items:
        assert list(items) == ["a", "b"]


def test_decorator_may_collect_the_items():
    @remote
    @wrapped_in(list)
    def numbers():
        yield from range(2)

    with open_client(numbers) as client:
        assert client.run(numbers) == [0, 1]
