"""Checks that a forked child keeps none of its parent's sockets open."""

import sys
from contextlib import suppress

import pytest
import trio

from barnacle_trio import PeerUnreachable, open_node
from barnacle_trio.epmd import names
from tests.support.beam import COOKIE, unique
from tests.support.cluster_lab import sees
from tests.support.kube_fake import open_fake_kube, populate, write_kubeconfig
from tests.support.platforms import needs_posix
from tests.support.process import run_program, until

pytestmark = [pytest.mark.real_time, needs_posix("fork")]

PROGRAM = """
import sys, time, trio
from multiprocessing import get_context
from barnacle_trio import open_node

async def main(name, cookie, *peers):
    async with open_node(name, cookie=cookie) as node:
        for peer in peers:
            await node.connect(peer)
        get_context("fork").Process(target=time.sleep, args=[15]).start()
        print("forked", flush=True)
        await trio.to_thread.run_sync(input)
    print("left", flush=True)
    await trio.sleep_forever()

trio.run(main, *sys.argv[1:])
"""


def run_forking(*arguments):
    """Run a node that forks a child. The child outlives its parent for a while."""
    return run_program(sys.executable, "-W", "ignore", "-c", PROGRAM, *arguments)


@pytest.mark.parametrize("end", [pytest.param("leaves", marks=pytest.mark.slow), "is killed"])
async def test_child_keeps_no_name_or_connection(beam, end):
    name = unique("forks")
    async with run_forking(name, COOKIE, beam.name) as program:
        await program.line("forked")
        await sees(beam, name, kind="visible")
        if end == "leaves":
            await program.write("\n")
            await program.line("left")
        else:
            program.process.kill()

        async def is_gone():
            return name not in await beam.eval("nodes()")

        await until(is_gone, seconds=10)
        async with open_node(name, cookie=COOKIE):
            pass


@pytest.mark.slow
async def test_child_does_not_keep_epmd_port():
    """When the node that runs the port mapper is killed, another takes over, despite the forks."""
    one = unique("one")
    other = unique("other")
    async with run_forking(one, COOKIE) as first:
        await first.line("forked")
        async with run_forking(other, COOKIE) as second:
            await second.line("forked")
            await first.kill()

            async def is_served():
                with trio.move_on_after(1), suppress(PeerUnreachable):
                    return list(await names()) == [other.partition("@")[0]]

            await until(is_served, seconds=10)


WATCHING = """
import sys, time, trio
from multiprocessing import get_context
from barnacle_trio import kubernetes, open_barnacle
from barnacle_trio.testing import FakeTransport

async def main(file):
    strategy = kubernetes("app=my-app", lookup="pods", kubeconfig=file)
    async with open_barnacle(strategy, FakeTransport()):
        await trio.to_thread.run_sync(input)
        get_context("fork").Process(target=time.sleep, args=[15]).start()
    print("left", flush=True)
    await trio.sleep_forever()

trio.run(main, *sys.argv[1:])
"""


@pytest.mark.slow
async def test_child_does_not_keep_kube_watch(tmp_path):
    async with open_fake_kube() as kube:
        file = write_kubeconfig(kube, tmp_path)
        async with run_program(sys.executable, "-W", "ignore", "-c", WATCHING, file) as program:
            await until(lambda: kube.asked("watch"))
            await program.write("\n")
            await program.line("left")

            async def is_over():
                populate(kube, "10.0.0.7")  # This writes to any open watch.
                await trio.sleep(0.05)
                return not kube._connections

            await until(is_over, seconds=10)
