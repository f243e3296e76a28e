"""A script's function belongs to the module that its file would be, and a prompt's to none."""

import subprocess
import sys

import pytest

from tests.support.cli_lab import environ
from tests.support.platforms import needs_posix
from tests.support.process import WAIT_TIMEOUT

pytestmark = pytest.mark.real_time

PROGRAM = """
import functools
from barnacle_trio import remote

@remote
@functools.lru_cache
def cleanup() -> None: ...

print("module", cleanup._definition.declaration.module, flush=True)
"""
TYPED = f"exec({PROGRAM!r})\n"


@pytest.mark.parametrize(
    ("arguments", "typed", "expected"),
    [
        (["shop/tasks.py"], "", "tasks"),
        (["-m", "shop.tasks"], "", "shop.tasks"),
        (["-m", "cProfile", "-o", "profile", "shop/tasks.py"], "", "tasks"),
        (["-m", "shop"], "", "shop.__main__"),
        (["shop"], "", "__main__.py"),
        (["shop/__main__.py"], "", "__main__.py"),
        (["billing/__init__.py"], "", "billing"),
        pytest.param(["worker"], "", "tasks", marks=needs_posix("symbolic links")),
        (["-c", PROGRAM], "", "__main__"),
        (["-"], PROGRAM, "__main__"),
        (["-i"], TYPED, "__main__"),
        (["-m", "asyncio"], TYPED, "__main__"),
        (["-m", "trio"], TYPED, "__main__"),
    ],
    ids=lambda value: " ".join(value)[:30] if isinstance(value, list) else "",
)
def test_declared_module(tmp_path, arguments, typed, expected):
    for name in ("shop/tasks.py", "shop/__main__.py", "billing/__init__.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(PROGRAM)
    if arguments == ["worker"]:
        (tmp_path / "worker").symlink_to("shop/tasks.py")

    result = subprocess.run(
        [sys.executable, *arguments],
        input=typed,
        cwd=tmp_path,
        env=environ(),
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=False,
    )
    assert f"module {expected}\n" in result.stdout, result
