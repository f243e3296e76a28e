"""Run the programs of docs/guides/blocking.md, which need several files and processes."""

import re

import pytest

from tests.blocking.programs import require_modules
from tests.support.process import ROOT

pytestmark = pytest.mark.slow

PAGE = (ROOT / "docs/guides/blocking.md").read_text(encoding="utf-8")


@pytest.fixture
def folder(tmp_path):
    blocks = re.findall(r"^```py\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    for name, text in zip(("shop", "script", "web", "test_web"), blocks, strict=True):
        (tmp_path / f"{name}.py").write_text(text, encoding="utf-8")
    return tmp_path


def test_script(folder, start_python):
    start_python("-m", "barnacle_trio", "serve", "shop", "--cookie", "my_cookie", cwd=folder)
    expected = re.search(r"^```text\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)[1].splitlines()
    assert start_python("script.py", cwd=folder).finish() == expected


def test_flask_application(folder, start_python):
    require_modules("flask")
    lines = start_python("-m", "pytest", cwd=folder).finish()
    assert any("3 passed" in line for line in lines)
