"""Fixtures for the tests of the commands."""

import pytest
import trio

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


@pytest.fixture
def no_threads(monkeypatch):
    """Read files in the event loop, because a mock clock would jump while a thread runs."""

    async def run_sync(function, *arguments, **_options):
        await trio.lowlevel.checkpoint()
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)
