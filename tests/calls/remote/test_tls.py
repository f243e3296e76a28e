"""Remote functions work over TLS, which has its own ways to read and write a connection."""

from collections.abc import Iterator

from barnacle_trio import open_node, remote
from tests.support import tls_lab
from tests.support.beam import COOKIE, unique

BLOCKS = [bytes([number]) * 200_000 for number in range(8)]


@remote
def reverse(data: bytes) -> bytes:
    return data[::-1]


@remote
def blocks() -> Iterator[bytes]:
    yield from BLOCKS


async def test_large_and_small_calls_share_a_connection_with_a_stream(mapper, nursery, tmp_path):
    tls = tls_lab.Lab(tmp_path).options()
    arguments = [b"%d" % number for number in range(200)] + [b"<" + block for block in BLOCKS]

    async with (
        open_node(unique("shop"), cookie=COOKIE, tls=tls) as shop,
        open_node(unique("worker"), cookie=COOKIE, tls=tls) as worker,
    ):
        await nursery.start(worker.serve, reverse, blocks)
        await shop.connect(worker.name)

        async with shop.stream(blocks) as items, shop.run_many(reverse, arguments) as done:
            results = {job.argument: job.result async for job in done}
            assert [item async for item in items] == BLOCKS
        assert results == {argument: argument[::-1] for argument in arguments}
