"""The program that runs a host's port mapper is stopped."""

import socket
import sys

import pytest

from barnacle_trio import (
    DiscoveryError,
    NodeName,
    PeerUnreachable,
    blocking,
    erlang_hosts,
    local_epmd,
    remote,
)
from barnacle_trio.epmd import lookup
from tests.support.beam import COOKIE
from tests.support.platforms import needs_posix
from tests.support.ports import free_port
from tests.support.process import run_program

CAUSE_AND_REMEDY = r"is frozen or overloaded\. .* `barnacle epmd` as a separate service"

NODE = """
import sys, trio
from barnacle_trio import open_node

async def main():
    async with open_node("first@127.0.0.1", cookie=sys.argv[1]):
        print("ready", flush=True)
        await trio.sleep_forever()

trio.run(main)
"""


@pytest.fixture
def deaf_listener(monkeypatch):
    """As for a stopped process, the kernel accepts connections that nothing reads."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        monkeypatch.setenv("ERL_EPMD_PORT", str(listener.getsockname()[1]))
        yield


async def test_lookup_names_the_cause(deaf_listener, autojump_clock):
    with pytest.raises(PeerUnreachable, match=CAUSE_AND_REMEDY):
        await lookup("worker", "127.0.0.1")


async def test_discovery_names_the_cause(deaf_listener, autojump_clock, tmp_path):
    autojump_clock.autojump_threshold = 0.2  # The strategy reads its file in a thread.
    hosts = tmp_path / "hosts"
    hosts.write_text("'127.0.0.1'.\n")

    for strategy in (local_epmd(), erlang_hosts(hosts)):
        with pytest.raises(DiscoveryError, match=CAUSE_AND_REMEDY):
            await strategy(NodeName("me@127.0.0.1"))


@pytest.mark.slow
@needs_posix("SIGSTOP")
async def test_blocking_client_names_the_cause(monkeypatch):
    monkeypatch.setenv("ERL_EPMD_PORT", str(free_port()))

    async with run_program(sys.executable, "-c", NODE, COOKIE) as first:
        await first.line("ready")
        first.freeze()

        with (
            blocking.Client(local_epmd(), cookie=COOKIE) as client,
            pytest.raises(blocking.ClusterUnreachable, match=CAUSE_AND_REMEDY),
        ):
            client.run(nothing)


@remote
def nothing() -> None:
    pass
