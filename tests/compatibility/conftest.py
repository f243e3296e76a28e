import sys
from functools import cache

import pytest

from tests.compatibility.releases import TODAY, environment, extract
from tests.support.process import ROOT, run_program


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
