"""What type checkers must infer for the blocking client. Nothing here runs."""

from collections.abc import AsyncIterator, Iterator
from typing import assert_type

from barnacle_trio import NodeName, Topic, blocking, remote


@remote
def length(text: str, *, least: int = 1) -> int:
    raise NotImplementedError


@remote
async def price(item: str) -> float:
    raise NotImplementedError


@remote
async def tokens(prompt: str) -> AsyncIterator[str]:
    yield prompt


@remote
def numbers(limit: int) -> Iterator[int]:
    yield limit


def check(cluster: blocking.Client) -> None:
    assert_type(cluster.run(length, "a", least=2), int)
    assert_type(cluster.run(price.options(timeout=5), "fig"), float)
    assert_type(cluster.run_all(length, "a"), dict[NodeName, int])
    assert_type(cluster.run_all(price, "fig"), dict[NodeName, float])

    with cluster.run_many(length, ["a"]) as lengths, cluster.run_many(price, ["a"]) as prices:
        assert_type(next(lengths).result, int)
        assert_type(next(prices).result, float)

    with cluster.stream(tokens, "a") as texts, cluster.stream(numbers, limit=1) as integers:
        assert_type(next(texts), str)
        assert_type(next(integers), int)

    cluster.broadcast("Cache", Topic("keys", str), "fig")

    # Each of these comments is an error itself if the line is accepted.
    cluster.run(length, 7)  # type: ignore[call-overload]
    cluster.run_many(length, [7])  # type: ignore[arg-type]
    cluster.stream(tokens, 7)  # type: ignore[arg-type]
    cluster.broadcast("Cache", Topic("keys", str), 7)  # type: ignore[misc]
