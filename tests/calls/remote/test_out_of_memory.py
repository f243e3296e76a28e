"""A worker that has no memory for an argument ends, but the argument cannot end a second one."""

from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
import trio

from barnacle_trio import ProcessDown, remote
from barnacle_trio._calls.jobs import protocol

WORKERS = ["w1@memory", "w2@memory", "w3@memory"]
LARGE = bytes(200_000)


@remote
async def measure(data: bytes) -> int:
    return len(data)


@remote
async def measure_in_stream(data: bytes) -> AsyncIterator[int]:
    yield len(data)


async def measure_job(data):
    return len(data)


async def call(node):
    return await node.run(measure, LARGE)


async def call_with_retries(node):
    return await node.run(measure.options(retries=5), LARGE)


async def read_stream(node):
    async with node.stream(measure_in_stream, LARGE) as items:
        return await anext(items)


async def read_stream_with_retries(node):
    async with node.stream(measure_in_stream.options(retries=5), LARGE) as items:
        return await anext(items)


async def run_job(node):
    return await node.run_job("measure_job", LARGE)


class Cluster:
    """Workers that fail to decode the next ``failures`` large arguments."""

    def __init__(self, network):
        self._network = network
        self.failures = 0
        self.ended = []

    def decode(self, packed, limits, layout, decode=protocol.decode_payload):
        if protocol.packed_size(packed) >= len(LARGE) and self.failures:
            self.failures -= 1
            raise MemoryError
        return decode(packed, limits, layout)

    async def run_worker(self, name, task_status):  # noqa: ASYNC128 - it is passed by `start`
        try:
            async with self._network.open_node(name) as node, trio.open_nursery() as nursery:
                await nursery.start(node.serve, measure, measure_in_stream)
                await nursery.start(node.serve_jobs, "measure_job", measure_job)
                task_status.started()
        except* MemoryError:
            self.ended.append(name)


@pytest.fixture
async def cluster(network, nursery, monkeypatch):
    cluster = Cluster(network)
    monkeypatch.setattr(protocol, "decode_payload", cluster.decode)
    for name in WORKERS:
        await nursery.start(cluster.run_worker, name)
    return cluster


@pytest.fixture
async def caller(cluster, network):
    async with network.open_node("caller@memory") as node:
        for name in WORKERS:
            await node.connect(name)
        yield node


@pytest.mark.parametrize(
    "submit", [call, call_with_retries, read_stream, read_stream_with_retries, run_job]
)
async def test_oversized_argument_ends_only_one_worker(
    autojump_clock, cluster, caller, submit, caplog
):
    cluster.failures = 100
    with pytest.raises(ProcessDown, match="has too little memory for the request"):
        await submit(caller)

    await trio.sleep(10)
    assert len(cluster.ended) == 1
    assert "for lack of memory" in caplog.text
    assert await caller.run(measure, b"small") == 5


@pytest.mark.parametrize("submit", [call, read_stream, run_job])
async def test_argument_moves_from_a_leaking_worker_to_a_healthy_one(
    autojump_clock, cluster, caller, submit
):
    cluster.failures = 1
    assert await submit(caller) == len(LARGE)

    await trio.sleep(10)
    assert len(cluster.ended) == 1


async def test_other_calls_need_only_one_retry(autojump_clock, cluster, caller):
    """They may be running on the worker that ends."""
    cluster.failures = 100
    sizes = []
    async with caller.run_many(measure.options(retries=1), [b"1", LARGE, b"22", b"333"]) as jobs:
        async for job in jobs:
            with suppress(ProcessDown):
                sizes.append(job.result)
    assert sorted(sizes) == [1, 2, 3]
