"""Makes tests of shards cheap. A node takes 1,024 locks for each `Shards` otherwise."""

from contextlib import contextmanager
from unittest.mock import patch

from barnacle_trio._calls.shards import covering, keys, owner, placement, view
from barnacle_trio._calls.stored import service  # noqa: F401 - it must not copy the patched count


@contextmanager
def few_shards(count=16):
    """Divide all keys among the first ``count`` shards, in this process."""

    def place(name, workers):
        return placement.place(name, workers)[:count]

    with (
        patch.object(keys, "SHARD_COUNT", count),
        patch.object(covering, "SHARD_COUNT", count),
        patch.object(owner, "SHARD_COUNT", count),
        patch.object(view, "place", place),
    ):
        yield
