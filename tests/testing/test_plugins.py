"""In-memory nodes under other pytest plugins. Each runs in a subprocess, away from pytest-trio."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.process import ROOT, WARNING_OPTIONS

PYTEST_ASYNCIO = """
import asyncio

import pytest
import pytest_asyncio

from barnacle_trio import NodeDown, aio, epmd
from barnacle_trio.testing import EventRecorder, MemoryNetwork, open_memory_nodes


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared():
    async with open_memory_nodes("a@127.0.0.1", "b@127.0.0.1") as nodes:
        yield nodes


@pytest.mark.asyncio(loop_scope="session")
async def test_shared_nodes(shared):
    assert await shared[0].ping(shared[1].name)


@pytest.mark.asyncio
async def test_own_nodes():
    network, recorder = MemoryNetwork(), EventRecorder()
    async with (
        network.open_node("a@127.0.0.1", failure_timeout=1, net_ticktime=4) as a,
        network.open_node("b@127.0.0.1", failure_timeout=1, net_ticktime=4) as b,
        aio.open_barnacle(epmd([b.name]), a, listener=recorder.send) as barnacle,
    ):
        await barnacle.wait_for_nodes(1, held_for=0.5)
        network.cut(a.name, b.name)
        assert (await recorder.wait_for(NodeDown)).reason == "silent"
        network.heal(a.name, b.name)
        await barnacle.wait_for_nodes(1)


@pytest.mark.asyncio(loop_scope="session")
async def test_shared_nodes_again(shared):
    assert await shared[0].ping(shared[1].name)
"""

ANYIO = """
import anyio
import pytest

from barnacle_trio.testing import open_memory_nodes


@pytest.fixture
async def nodes():
    async with open_memory_nodes("a@127.0.0.1", "b@127.0.0.1") as nodes:
        yield nodes


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio", "trio"])
@pytest.mark.parametrize("number", [2, 3])
async def test_job(nodes, number):
    caller, worker = nodes
    async with anyio.create_task_group() as tasks:
        await tasks.start(worker.serve_jobs, "square", lambda x: x * x)
        await caller.connect(worker.name)
        assert await caller.run_job("square", number) == number * number
        tasks.cancel_scope.cancel()
"""

PLUGINS = {
    "trio": ["-p", "pytest_trio.plugin", "-o", "trio_mode=true"],
    "asyncio": [
        *("-p", "pytest_asyncio.plugin"),
        *("-o", "asyncio_mode=auto"),
        *("-o", "asyncio_default_fixture_loop_scope=function"),
    ],
    "anyio": ["-p", "anyio.pytest_plugin", "-o", "anyio_mode=auto"],
}


def run_pytest(folder, plugin, source):
    """Run a test module with only one plugin, and return pytest's summary line."""
    (folder / "test_program.py").write_text(source)
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *WARNING_OPTIONS, *PLUGINS[plugin]],
        cwd=folder,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, ""), result.stdout
    return result.stdout.splitlines()[-1]


@pytest.mark.slow
def test_pytest_asyncio(tmp_path):
    assert run_pytest(tmp_path, "asyncio", PYTEST_ASYNCIO).startswith("3 passed")


@pytest.mark.slow
def test_anyio(tmp_path):
    assert run_pytest(tmp_path, "anyio", ANYIO).startswith("4 passed")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("index", "plugin", "count"),
    [(0, "trio", 1), (0, "asyncio", 1), (0, "anyio", 2), (1, "asyncio", 1), (2, "trio", 1)],
)
def test_documented_example(tmp_path, index, plugin, count):
    page = (ROOT / "docs/guides/testing.md").read_text(encoding="utf-8")
    example = re.findall(r"```py\n(.*?)```", page, re.DOTALL)[index]
    assert run_pytest(tmp_path, plugin, example).startswith(f"{count} passed")
