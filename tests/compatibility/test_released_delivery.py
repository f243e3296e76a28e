"""Last messages, dropped messages and oversized calls between a release and today's package."""

import pytest

from barnacle_trio import open_node
from tests.compatibility.releases import BOTH_DIRECTIONS, MARKS, RELEASES, TODAY
from tests.node.leaving.test_delivery_sockets import LARGE, STORE, hide_counters, thaw_later
from tests.node.leaving.test_dropped_messages import SMALL_STORE
from tests.support.beam import COOKIE, unique

pytestmark = MARKS


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize(("count", "size"), [(1, LARGE), (90, 10_000)])
@pytest.mark.parametrize("has_counters", [True, False])
async def test_busy_released_node_gets_everything(
    run_version, nursery, monkeypatch, release, count, size, has_counters
):
    if not has_counters:
        hide_counters(monkeypatch)
    name = unique("store")
    async with run_version(release, STORE, name, COOKIE) as store:
        await store.line("ready")
        async with open_node(unique("script"), cookie=COOKIE) as node:
            await node.connect(name)
            store.freeze()
            nursery.start_soon(thaw_later, store)
            for _ in range(count):
                await node.send(("inbox", name), bytes(size))
            await node.send(("inbox", name), b"last")

        assert await store.line("received") == f"received {count}"


FLOOD = """
import sys, trio
from barnacle_trio import PeerUnreachable, open_node

async def main(name, cookie, store):
    try:
        async with open_node(name, cookie=cookie) as node:
            for _ in range(100):
                await node.send(("inbox", store), bytes(1000))
            assert await node.ping(store)
            assert node.status().peers[store].downs == 0
    except PeerUnreachable as error:
        print(error)

trio.run(main, *sys.argv[1:])
"""


@pytest.mark.parametrize(("sender", "receiver"), BOTH_DIRECTIONS)
async def test_sender_learns_of_a_dropped_message(run_version, sender, receiver):
    name = unique("store")
    async with run_version(receiver, SMALL_STORE, name, COOKIE) as store:
        await store.line("ready")
        async with run_version(sender, FLOOD, unique("script"), COOKIE, name) as script:
            result = await script.end(None)
        await store.wait(lambda: "is full" in store.err)
    assert result.code == 0, result
    assert "dropped" in result.out


MEASURE = """
import sys, trio
from barnacle_trio import ProcessDown, open_node, remote

@remote(name="measure")
async def measure(data: bytes) -> int:
    return len(data)

async def serve(name, cookie):
    from barnacle_trio._calls.jobs import protocol

    def decode(packed, *arguments, decode=protocol.decode_payload):
        if protocol.packed_size(packed) > 100_000:
            raise MemoryError
        return decode(packed, *arguments)

    protocol.decode_payload = decode
    async with open_node(name, cookie=cookie) as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve, measure)
        print("ready", flush=True)

async def call(name, cookie, *workers):
    async with open_node(name, cookie=cookie) as node:
        for worker in workers:
            await node.connect(worker)
        try:
            await node.run(measure.options(retries=3), bytes(200_000))
        except ProcessDown as error:
            print(error.reason.name, await node.run(measure, b"small"), flush=True)

trio.run(call if sys.argv[3:] else serve, *sys.argv[1:])
"""


@pytest.mark.parametrize("release", RELEASES)
async def test_oversized_call_of_a_released_caller_ends_one_worker(node, run_version, release):
    names = [unique("worker"), unique("worker")]
    async with (
        run_version(TODAY, MEASURE, names[0], COOKIE) as one,
        run_version(TODAY, MEASURE, names[1], COOKIE) as other,
    ):
        await one.line("ready")
        await other.line("ready")
        async with run_version(release, MEASURE, unique("caller"), COOKIE, *names) as caller:
            await caller.line("system_limit 5")
