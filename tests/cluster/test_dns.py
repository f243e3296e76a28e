"""A cluster discovered through a real DNS server, whose records change.

Like pods, all nodes listen on the same port, each at its own loopback address.
"""

import pytest
import trio

from barnacle_trio import (
    FixedPort,
    NodeDown,
    NodeUp,
    Refreshed,
    RefreshFailed,
    dns,
    open_barnacle,
    open_node,
)
from barnacle_trio.testing import EventRecorder
from tests.support.beam import COOKIE, open_beam
from tests.support.cluster_lab import has
from tests.support.dns_server import open_dns_server, resolver_for
from tests.support.platforms import needs_loopback_addresses
from tests.support.ports import free_port

pytestmark = pytest.mark.real_time

PODS = "empty.test"
"""This name exists even without addresses, so a query returns an empty result, not an error."""
PRUNE_AFTER = 1.0


@needs_loopback_addresses
async def test_dns_changes_and_outages(tmp_path, erlang, steady_clock):
    port = free_port()
    recorder = EventRecorder()

    def open_pod(number):
        return open_node(f"app@127.0.0.{number}", cookie=COOKIE, epmd=FixedPort(port))

    async def list_pods(*numbers):
        await server.set_records(PODS, *(f"127.0.0.{number}" for number in numbers))

    async def has_pods(*numbers):
        await has(barnacle, *(f"app@127.0.0.{number}" for number in numbers))

    async def wait_for_rounds(kind):
        """Wait for three more events of this kind."""
        wanted = len(recorder.of(kind)) + 3
        await recorder.wait_for(kind, lambda _: len(recorder.of(kind)) >= wanted)

    async with (
        open_dns_server(tmp_path) as server,
        open_pod(1) as node,
        open_pod(2),
        open_barnacle(
            dns(PODS, resolver=resolver_for(server.port), timeout=0.5),
            node,
            poll_interval=0.2,
            prune_after=PRUNE_AFTER,
            max_prune=1.0,
            listener=recorder.send,
        ) as barnacle,
    ):
        async with open_pod(3) as third:
            await list_pods(1, 2, 3)
            await has_pods(2, 3)
            removed_at = trio.current_time()
            await list_pods(2)
            await has_pods(2)
            assert trio.current_time() - removed_at >= PRUNE_AFTER
            await has(third)  # It still runs, but is disconnected.

        flags = ["-erl_epmd_port", str(port)]
        flags += ["-kernel", "inet_dist_use_interface", "{127,0,0,4}"]

        async with open_beam(erlang, "app@127.0.0.4", flags=flags) as beam:
            await list_pods(2, 4)
            await has_pods(2, 4)
            await server.stop()
            await wait_for_rounds(RefreshFailed)
            await trio.sleep(PRUNE_AFTER)
            await has_pods(2, 4)
            await beam.kill()
            await has_pods(2)

        async with open_pod(4):
            await has_pods(2, 4)  # The last good result is used while DNS is down.
            await server.start()
            await list_pods(2, 4)
            await wait_for_rounds(Refreshed)
            assert barnacle.status().last_error is None

            await list_pods()
            failed = len(recorder.of(RefreshFailed))
            await wait_for_rounds(Refreshed)
            await trio.sleep(PRUNE_AFTER)
            await wait_for_rounds(Refreshed)
            await has_pods(2, 4)
            assert len(recorder.of(RefreshFailed)) == failed
            downs = [(down.node, down.reason) for down in recorder.of(NodeDown)]
            assert downs == [("app@127.0.0.3", "pruned"), ("app@127.0.0.4", "lost")]
            assert len(recorder.of(NodeUp)) == 4
