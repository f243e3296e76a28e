"""Testing or comparing ``node.nodes`` without ``.value`` raises an error."""

from dataclasses import dataclass
from unittest.mock import Mock

import pytest

from barnacle_trio import aio, epmd, open_barnacle
from barnacle_trio.testing import open_memory_nodes
from tests.aio.loops import in_loop
from tests.support.memory_pairs import A, B


@dataclass
class Watcher:
    peers: object


def check_slips_raise(value):
    with pytest.raises(TypeError, match=r"add `\.value` to test"):
        bool(value)

    for content in (set(), frozenset({B}), [], {}.keys()):
        with pytest.raises(TypeError, match=r"add `\.value` to compare"):
            _ = value == content
        with pytest.raises(TypeError, match=r"add `\.value` to compare"):
            _ = content != value


def check_identity_works(a, b):
    watchers = [Watcher(None), Watcher(a.nodes), Watcher(b.nodes)]
    assert watchers.index(Watcher(b.nodes)) == 2
    assert {a.nodes: "a", b.nodes: "b"}[a.nodes] == "a"

    follow = Mock()
    follow(a.hidden_nodes)
    follow(a.nodes)
    follow.assert_any_call(a.nodes)


async def test_missing_value_on_trio(autojump_clock):
    async with open_memory_nodes(A, B) as (a, b), open_barnacle(epmd([]), a) as barnacle:
        check_slips_raise(a.nodes)
        check_slips_raise(barnacle.nodes)
        check_identity_works(a, b)


@in_loop
async def test_missing_value_on_asyncio():
    async with open_memory_nodes(A, B) as (a, b), aio.open_barnacle(epmd([]), a) as barnacle:
        check_slips_raise(a.nodes)
        check_slips_raise(barnacle.nodes)
        check_identity_works(a, b)
