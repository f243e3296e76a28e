"""What type checkers must infer. Nothing here runs. Each line with "error" must be reported."""

from collections.abc import AsyncIterator, Iterator
from typing import Any, assert_type

from barnacle_trio import (
    Event,
    Job,
    Node,
    NodeDown,
    NodeName,
    barnacle_child,
    merge,
    open_barnacle,
    remote,
)


@remote
def count(text: str, *, least: int = 1) -> dict[str, int]:
    raise NotImplementedError


@remote(raises=(KeyError,), max_concurrent=2)
async def price(item: str) -> float:
    raise NotImplementedError


@remote
async def tokens(prompt: str) -> AsyncIterator[str]:
    yield prompt


@remote
async def declared_tokens(prompt: str) -> AsyncIterator[str]:
    raise NotImplementedError


@remote
def numbers(limit: int) -> Iterator[int]:
    yield limit


def lost_node(event: Event) -> None:
    match event:
        case NodeDown(name, "lost"):
            assert_type(name, NodeName)


async def main(node: Node, untyped: Job) -> None:
    await node.serve(count, price, tokens, numbers.implement(range))
    assert_type(untyped.result, Any)

    assert_type(count("a"), dict[str, int])
    assert_type(await node.run(count, "a", least=2), dict[str, int])
    assert_type(await node.run_all(price, "fig"), dict[NodeName, float])
    assert_type(await node.run_all(count, "a", least=2), dict[NodeName, dict[str, int]])
    assert_type(await node.run(price.options(node="ann@host", timeout=5), "fig"), float)

    async with node.stream(tokens, "hi") as words, node.stream(numbers, limit=3) as integers:
        assert_type(await anext(words), str)
        assert_type(await anext(integers), int)
    async with node.stream(declared_tokens, "hi") as declared:
        assert_type(await anext(declared), str)
    async with node.stream(dest=("tokens", "ann@host"), argument=1) as terms:
        assert_type(await anext(terms), Any)

    async with node.run_many(price, ["fig"]) as prices, node.run_many(count, ["a"]) as counts:
        assert_type(await prices.receive(), Job[float])
        async for job in counts:
            assert_type(job.result, dict[str, int])

    await node.run(count, 7)  # error
    await node.run(count, "a", most=2)  # error
    await node.run_all(count, 7)  # error
    await node.run(len, "a")  # error
    node.stream(tokens, 7)  # error
    node.run_many(price, [7])  # error


def from_settings(local: NodeName) -> list[str]:
    return [local]


async def discover(node: Node) -> None:
    open_barnacle(from_settings, node)
    barnacle_child(from_settings, node, prune="auto")
    await merge(from_settings)(node.name)
    barnacle_child(from_settings, node, prune="some")  # error
