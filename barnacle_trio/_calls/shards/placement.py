"""Chooses the worker of each shard by rendezvous hashing. No version may change the choice.

Each worker has a pseudorandom score for each shard, and the highest score wins. So a shard moves
only to a worker that has come, or from one that has gone.
"""

from array import array
from collections.abc import Sequence
from functools import lru_cache
from hashlib import shake_128
from struct import Struct

from barnacle_trio._base.names import NodeName
from .keys import SHARD_COUNT

_SCORES = Struct(f">{SHARD_COUNT}I")


@lru_cache(maxsize=16)  # The nodes of one process often ask the same question.
def place(name: str, workers: tuple[NodeName, ...]) -> Sequence[NodeName | None]:
    """Return the worker of each shard of the `Shards` with this name. ``workers`` is sorted."""
    if not workers:
        return (None,) * SHARD_COUNT

    scores_by_shard = zip(*(_scores(name, worker) for worker in workers), strict=True)
    return tuple(workers[scores.index(max(scores))] for scores in scores_by_shard)


@lru_cache(maxsize=1024)
def _scores(name: str, worker: NodeName) -> Sequence[int]:
    # With the name in the hash, the same key of two `Shards` need not load the same worker.
    stream = shake_128(f"{worker}\0{name}".encode())
    return array("I", _SCORES.unpack(stream.digest(_SCORES.size)))
