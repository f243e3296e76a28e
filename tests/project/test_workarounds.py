"""The names that the source holds as strings, which a move would otherwise break silently."""

import ast
import re
from importlib.util import find_spec
from pathlib import Path

import pytest
import trio

import barnacle_trio
from barnacle_trio._base import workarounds
from barnacle_trio._base.background import unwrap_exit
from barnacle_trio._base.workarounds.interrupts import is_raised_by_trio
from barnacle_trio._execution.disposable_task import run_in_disposable_task

PACKAGE = Path(barnacle_trio.__file__).parent
ROOT = Path(__file__).parents[2]

# Loggers have names of the same form as modules, but none of them has a private part.
PRIVATE_MODULE = re.compile(r"(barnacle_trio(?:\.\w+)*\._\w+(?:\.\w+)*)\.?")


def private_modules_in_strings(path):
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        match node:
            case ast.Constant(str(text)) if found := PRIVATE_MODULE.fullmatch(text):
                yield found[1]


def is_module(name):
    try:
        spec = find_spec(name)
    except ModuleNotFoundError:
        return False
    # A folder that a move has left with only its `__pycache__` has no origin.
    return spec is not None and spec.origin is not None


@pytest.mark.slow
def test_modules_that_strings_name_exist():
    names = [
        (str(path.relative_to(PACKAGE)), name)
        for path in PACKAGE.rglob("*.py")
        for name in private_modules_in_strings(path)
    ]
    assert names
    assert [(path, name) for path, name in names if not is_module(name)] == []


async def raise_ctrl_c_in_group():
    """Raise a group with an interrupt whose traceback has only Trio's frames."""
    with pytest.raises(ValueError, match="negative") as caught:
        await trio.sleep(-1)
    raise BaseExceptionGroup("", [KeyboardInterrupt().with_traceback(caught.tb.tb_next)])


async def test_ctrl_c_is_recognized_after_the_library_has_raised_it_again():
    with pytest.raises(KeyboardInterrupt) as caught, unwrap_exit("the test"):
        await raise_ctrl_c_in_group()
    assert is_raised_by_trio(caught.tb)

    with pytest.raises(KeyboardInterrupt) as caught:
        await run_in_disposable_task(raise_ctrl_c_in_group)
    assert is_raised_by_trio(caught.tb)


def test_tests_in_the_list_of_guesses_exist():
    paths = re.findall(r"tests/\S+\.py", workarounds.__doc__)
    assert paths
    assert [path for path in paths if not (ROOT / path).is_file()] == []
