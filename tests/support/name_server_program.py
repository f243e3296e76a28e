"""Connects to peers by their host name while the first of two name servers is silent.

It runs on an isolated host, whose ``resolv.conf`` lists `SILENT_SERVER` before 127.0.0.1. Each
client has the default options, and prints a line once it has connected.
"""

import asyncio
import socket
import sys
from functools import partial
from pathlib import Path

import trio

from barnacle_trio import aio, blocking, epmd, open_barnacle, open_node, remote
from barnacle_trio.epmd import serve_epmd
from tests.support.beam import COOKIE
from tests.support.dns_server import open_dns_server
from tests.support.tls_lab import Lab

SILENT_SERVER = "127.0.0.9"
PLAIN, SECURE, MOVING = "plain@peers.test", "secure@peers.test", "moving@moving.test"
ADDRESSES = ("127.0.0.2", "127.0.0.3")  # The moving peer has one after the other.


@remote
def double(number: int) -> int:
    return 2 * number


async def connect_on_trio(label, peer, **options):
    async with (
        open_node(f"{label}@127.0.0.1", cookie=COOKIE, hidden=True, **options) as node,
        open_barnacle(epmd([peer]), node) as barnacle,
    ):
        await barnacle.wait_for_nodes(1)
        print(label)


async def connect_on_asyncio():
    async with (
        aio.open_node("asyncio@127.0.0.1", cookie=COOKIE, hidden=True) as node,
        aio.open_barnacle(epmd([PLAIN]), node) as barnacle,
    ):
        await barnacle.wait_for_nodes(1)
        print("asyncio")


def call_with_blocking_client():
    with blocking.Client(epmd([PLAIN]), cookie=COOKIE) as client:
        assert client.run(double, 21) == 42
        print("blocking")


async def follow_moving_peer(name_server):
    async with (
        open_node("follower@127.0.0.1", cookie=COOKIE, hidden=True) as node,
        open_barnacle(epmd([MOVING]), node) as barnacle,
    ):
        for address in ADDRESSES:
            await name_server.set_records("moving.test", address)
            async with open_node(MOVING, cookie=COOKIE, listen=(address, 0)):
                await barnacle.wait_for_nodes(1)
            await barnacle.nodes.wait_value(lambda nodes: not nodes)
        print("moved")


async def main(folder):
    lab = Lab(folder / "certificates")
    async with (
        open_dns_server(port=53) as name_server,
        trio.open_nursery() as services,
    ):
        await name_server.set_records("peers.test", "127.0.0.1")
        await services.start(partial(serve_epmd, addresses=ADDRESSES))
        async with (
            open_node(PLAIN, cookie=COOKIE) as plain,
            open_node(SECURE, cookie=COOKIE, tls=lab.options("peers.test", file="peer")),
            trio.open_nursery() as serving,
        ):
            await serving.start(plain.serve, double)
            async with trio.open_nursery() as clients:
                clients.start_soon(connect_on_trio, "trio", PLAIN)
                clients.start_soon(partial(connect_on_trio, "tls", SECURE, tls=lab.options()))
                clients.start_soon(trio.to_thread.run_sync, asyncio.run, connect_on_asyncio())
                clients.start_soon(trio.to_thread.run_sync, call_with_blocking_client)
                clients.start_soon(follow_moving_peer, name_server)
            serving.cancel_scope.cancel()
        services.cancel_scope.cancel()


if __name__ == "__main__":
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind((SILENT_SERVER, 53))
        trio.run(main, Path(sys.argv[1]))
