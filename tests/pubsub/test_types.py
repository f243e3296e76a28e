"""mypy and pyright infer the messages of a topic."""

import subprocess
import sys

import pytest

from tests.support.process import ROOT

pytestmark = pytest.mark.slow

OPTIONS = {
    "mypy": ["--follow-imports=silent"],
    "basedpyright": ["--project", ".ci/pyrightconfig.json", "--pythonpath", sys.executable],
}


@pytest.mark.parametrize("checker", OPTIONS)
def test_checker_infers_types(checker):
    pytest.importorskip(checker)
    command = [sys.executable, "-m", checker, *OPTIONS[checker], "tests/pubsub/inferred_types.py"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
