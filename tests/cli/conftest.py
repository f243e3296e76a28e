"""Fixtures for the tests of `barnacle serve`."""

import pytest

from barnacle_trio import open_node
from tests.support.beam import COOKIE, unique


@pytest.fixture
async def caller():
    async with open_node(unique("caller"), cookie=COOKIE, hidden=True) as node:
        yield node


@pytest.fixture
def gate(tmp_path):
    """The file that the functions of `served` wait for."""
    return tmp_path / "gate"
