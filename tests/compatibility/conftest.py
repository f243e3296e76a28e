import sys
from contextlib import AsyncExitStack
from functools import cache
from pathlib import Path

import pytest

from tests.compatibility.node_process import open_node_process
from tests.compatibility.releases import TODAY, environment, extract
from tests.support.beam import COOKIE, unique
from tests.support.process import ROOT, run_program

OWNER_PROGRAM = Path(__file__).with_name("owner_node.py")


@pytest.fixture(scope="session")
def package_root(tmp_path_factory):
    """A function that returns the folder to put on PYTHONPATH for a release, or for `TODAY`."""

    @cache
    def unpack(version):
        if version == TODAY:
            return ROOT

        folder = tmp_path_factory.mktemp(version)
        extract(version, "barnacle_trio", folder)
        return folder

    return unpack


@pytest.fixture
def run_version(package_root):
    """A function like `run_program` that runs Python source with a release, or with `TODAY`."""

    def run(version, source, *arguments):
        root = package_root(version)
        command = (sys.executable, "-c", source, *arguments)
        return run_program(*command, cwd=root, env=environment(root))

    return run


@pytest.fixture
async def open_owner(mapper, package_root):
    """A function that starts `owner_node.py` with a release, or with `TODAY`."""

    async def open_(version, role="member"):
        name = unique(f"owner_{version}")
        process = open_node_process(package_root(version), OWNER_PROGRAM, name, COOKIE, role)
        return await stack.enter_async_context(process)

    async with AsyncExitStack() as stack:
        yield open_
