"""A worker refuses a changed key type, with which all keys would seem to have no state."""

from typing import Literal
from uuid import UUID

import pytest

from barnacle_trio import ConfigurationError, Stored, remote
from barnacle_trio._calls.stored.databases import statements


def declare(key_type):
    visits = Stored("visits", key_type, int)

    @remote(shards=visits)
    async def visit(key: key_type, forget: bool = False) -> int:
        count = visits[key] = visits.get(key, 0) + 1
        if forget:
            del visits[key]
        return count

    return visit


async def deploy(cluster, key_type, keys, **options):
    visit = declare(key_type)
    node = await cluster.worker("worker", visit)
    counts = [await node.run(visit, key, **options) for key in keys]
    await cluster.stop(node)
    return counts


async def test_worker_with_another_key_type_does_not_start(cluster):
    await deploy(cluster, str, ["7"])
    node = await cluster.node("new")
    for key_type in (int, UUID, tuple[str, str]):
        with pytest.raises(ConfigurationError, match=r"'visits' .* another key_type.* new name"):
            await cluster.nursery.start(node.serve, declare(key_type))

    # Its rows are as they were, and a type without any may change.
    assert await deploy(cluster, str, ["7"], forget=True) == [2]
    assert await deploy(cluster, int, [7]) == [1]


@pytest.mark.parametrize("kept", ["a", "c"])
async def test_key_type_may_lose_some_values(memory_cluster, kept):
    keys = [(group, number) for group in "ac" for number in range(statements.SAMPLE_ROWS)]
    await deploy(memory_cluster, tuple[Literal["a", "c"], int], keys)
    assert await deploy(memory_cluster, tuple[Literal[kept], int], [(kept, 0)]) == [2]
