"""A running node keeps working while the program has taken all of Trio's default threads."""

from contextlib import asynccontextmanager

import pytest
import trio

from barnacle_trio._base.platform import stdout
from barnacle_trio._beam.connections import tls
from barnacle_trio.cli import _console as console
from barnacle_trio.testing import open_memory_nodes
from tests.support.memory_pairs import A
from tests.support.page_client import open_page
from tests.support.process import WAIT_TIMEOUT
from tests.support.programs import skip_reason
from tests.support.tls_lab import YESTERDAY, Lab, open_tls_pair


@asynccontextmanager
async def default_threads_taken():
    limiter = trio.to_thread.current_default_thread_limiter()
    limiter.total_tokens = 1
    with trio.fail_after(WAIT_TIMEOUT):
        async with limiter:
            yield


async def serve_metrics(_tmp_path, _monkeypatch):
    async with (
        open_memory_nodes(A) as (node,),
        open_page(node) as port,
        default_threads_taken(),
        await trio.open_tcp_stream("127.0.0.1", port) as stream,  # `ask` would need a thread.
    ):
        await stream.send_all(b"GET /metrics HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n")
        response = b"".join([chunk async for chunk in stream])

    assert b"\n# TYPE barnacle_" in response


async def reload_certificate(tmp_path, monkeypatch):
    monkeypatch.setattr(tls, "RELOAD_INTERVAL", 0)
    monkeypatch.setattr(tls, "RELOAD_TIMEOUT", WAIT_TIMEOUT)
    lab = Lab(tmp_path)
    expired = lab.special("renewed", addresses=["127.0.0.1"], not_after=YESTERDAY)

    async with open_tls_pair(expired, lab.options()) as (node, peer), default_threads_taken():
        lab.options(file="renewed")
        await node.connect(peer.name)
        assert node.nodes.value == {peer.name}


async def print_line(_tmp_path, monkeypatch):
    written = []
    monkeypatch.setattr(stdout, "write_all", written.append)

    async with default_threads_taken():
        await console.write("leaving")

    assert written == [b"leaving\n"]


async def look_up_postgres_host(_tmp_path, _monkeypatch):
    pytest.importorskip("psycopg", reason=skip_reason("libpq"), exc_type=ImportError)
    from barnacle_trio._postgres.dsn import resolve

    async with default_threads_taken():
        targets = await resolve({"host": "localhost"})

    assert {"host": "localhost", "hostaddr": "127.0.0.1"} in targets


@pytest.mark.parametrize(
    "operation", [serve_metrics, reload_certificate, print_line, look_up_postgres_host]
)
async def test_node_needs_no_default_thread(operation, tmp_path, monkeypatch):
    await operation(tmp_path, monkeypatch)
