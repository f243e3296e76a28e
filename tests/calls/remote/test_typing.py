"""mypy and pyright infer the arguments and results of remote functions, and the right variance."""

import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.process import ROOT
from tests.support.programs import skip_unless_ci

PROGRAMS = [
    Path(__file__).with_name("typed_program.py"),
    ROOT / "tests/calls/shards/typed_routing.py",
    ROOT / "tests/calls/shards/typed_shards.py",
    ROOT / "tests/calls/stored/typed_stored.py",
    ROOT / "tests/project/variance.py",
]
OPTIONS = {
    "mypy": ["--strict", "--follow-imports=silent", "--cache-dir=cache"],
    "basedpyright": ["--level=error", f"--pythonpath={sys.executable}"],
}


@pytest.mark.slow
@pytest.mark.parametrize("checker", OPTIONS)
@pytest.mark.parametrize("program", PROGRAMS, ids=lambda path: path.stem)
def test_only_the_marked_lines_are_reported(checker, program, tmp_path, monkeypatch):
    if find_spec(checker) is None:
        skip_unless_ci(f"needs {checker}: pip install '.[dev]'")

    source = program.read_text(encoding="utf-8")
    (tmp_path / "program.py").write_text(source, encoding="utf-8")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    command = [sys.executable, "-m", checker, *OPTIONS[checker], "program.py"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    reported = set(map(int, re.findall(r"program\.py:(\d+)(?::\d+ -|:) error", result.stdout)))
    lines = enumerate(source.splitlines(), 1)
    expected = {number for number, line in lines if line.endswith("# error")}
    assert reported == expected, result.stdout + result.stderr
