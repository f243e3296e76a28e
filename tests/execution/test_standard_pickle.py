"""`in_process` behaves the same whether or not cloudpickle is installed."""

import subprocess
import sys

import pytest

# The real package copies whatever the main file defines. This one fails instead.
CLOUDPICKLE = """
import io
import pickle
from pickle import loads

class Pickler(pickle.Pickler):
    def reducer_override(self, value):
        if getattr(value, "__module__", None) in ("__main__", "__mp_main__"):
            raise AssertionError(f"cloudpickle would copy {value}")
        return NotImplemented

def dumps(value, protocol=None):
    Pickler(file := io.BytesIO(), protocol).dump(value)
    return file.getvalue()
"""

PROGRAM = """
import enum

import trio

from barnacle_trio import ConfigurationError, in_process

class Plan(enum.Enum):
    FREE = 1
    PAID = 2

class Unpaid(Exception):
    pass

@in_process
def upgrade(plan):
    if plan is not Plan.FREE:
        raise Unpaid(plan)
    return Plan.PAID

async def main():
    print(await upgrade(Plan.FREE) is Plan.PAID)
    try:
        await upgrade(Plan.PAID)
    except Unpaid as error:
        print(error.args[0] is Plan.PAID)
    try:
        in_process(lambda: 1)
    except ConfigurationError as error:
        print("top level of a module" in str(error))

if __name__ == "__main__":
    trio.run(main)
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_installed", [False, True])
def test_classes_of_the_main_file_are_not_copied(tmp_path, is_installed):
    pytest.importorskip("trio_parallel")
    if is_installed:
        (tmp_path / "cloudpickle.py").write_text(CLOUDPICKLE)
    (program := tmp_path / "plans.py").write_text(PROGRAM)
    done = subprocess.run(
        [sys.executable, program], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.stdout.split() == ["True"] * 3, done.stderr
