"""The package's PyInstaller hook bundles everything that a frozen program needs."""

import sys

import pytest

from tests.support.process import run_program

PROGRAM = """
import trio, urllib.request
from dns.asyncresolver import Resolver
from barnacle_trio import DiscoveryError, dns, open_node
from barnacle_trio.page import serve_page

resolver = Resolver(configure=False)
resolver.nameservers = ["127.0.0.1"]
resolver.port = 9  # Nothing listens on this port.

async def main():
    async with (
        open_node("frozen@127.0.0.1", cookie="a cookie") as node,
        trio.open_nursery() as nursery,
    ):
        port = await nursery.start(serve_page, node)
        page = urllib.request.Request(f"http://127.0.0.1:{port}/")
        print(len(await trio.to_thread.run_sync(lambda: urllib.request.urlopen(page).read())))
        try:
            await dns("my-app.test.", timeout=0.5, resolver=resolver)(node.name)
        except DiscoveryError:
            print("asked")
        nursery.cancel_scope.cancel()

trio.run(main)
"""


@pytest.mark.slow
async def test_frozen_program_runs(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    freeze = (sys.executable, "-m", "PyInstaller", "--log-level", "ERROR", "program.py")
    # Our dependencies import these if they are installed, and bundling them takes minutes.
    unused = "hypothesis pytest _pytest numpy PIL IPython gevent pygments pydantic setuptools"
    freeze += tuple(f"--exclude-module={name}" for name in unused.split())
    async with run_program(*freeze, cwd=tmp_path) as building:
        assert (await building.end(None, seconds=300)).code == 0
    async with run_program(tmp_path / "dist" / "program" / "program") as program:
        ended = await program.end(None)
    assert (ended.code, ended.err) == (0, "")

    page_size, dns_result = ended.out.splitlines()
    assert int(page_size) > 1000
    assert dns_result == "asked"
