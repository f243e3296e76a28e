"""What the commands report while the only local worker, which runs the port mapper, is frozen."""

import socket
from functools import partial
from unittest.mock import Mock

import pytest
import trio

from barnacle_trio.cli import _console
from barnacle_trio.cli._call import call
from barnacle_trio.cli._console import CommandError
from barnacle_trio.cli._functions import functions
from barnacle_trio.epmd import names
from barnacle_trio.strategies import _port_mappers
from tests.support.beam import COOKIE


@pytest.mark.parametrize("command", [partial(call, "nap"), functions], ids=["call", "functions"])
async def test_command_names_a_frozen_fake_port_mapper(
    command, monkeypatch, no_threads, autojump_clock
):
    async def query_a_moment_later(host):
        await trio.sleep(0.01)  # On a mock clock, the start of the query would take no time.
        return await names(host)

    monkeypatch.setattr(_port_mappers, "names", query_a_moment_later)
    monkeypatch.setattr(_console, "configure_logging", Mock())
    monkeypatch.setenv("BARNACLE_COOKIE", COOKIE)
    # As for a frozen process, the kernel accepts connections that nothing reads.
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        monkeypatch.setenv("ERL_EPMD_PORT", str(frozen.getsockname()[1]))
        with pytest.raises(CommandError, match=r"the port mapper at .* is frozen or overloaded"):
            await command()
