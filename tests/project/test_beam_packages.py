"""New Mix and Gleam projects follow the guides, and call a function of `barnacle serve`."""

import os
import re
import shlex
import shutil
from contextlib import asynccontextmanager

import pytest

from tests.support.cli_lab import run_python
from tests.support.elixir import elixir_environment
from tests.support.pages import PAGES
from tests.support.process import ROOT, run_program
from tests.support.programs import MICROMAMBA, find_program, require_program, skip_unless_ci

pytestmark = pytest.mark.slow

CLONE = "/path/to/barnacle-trio"
BUILD_TIMEOUT = 100


@pytest.fixture
def clone(tmp_path):
    """A folder with the packages of the working tree, where a clone has them."""
    for package in ("examples/elixir", "examples/gleam"):
        ignore = shutil.ignore_patterns("build", "_build")
        shutil.copytree(ROOT / package, tmp_path / "clone" / package, ignore=ignore)
    return tmp_path / "clone"


def read_steps(page, heading, clone):
    """Return the code blocks of a section, and the output that it promises."""
    section = PAGES[page].split(f"\n## {heading}\n")[1].split("\n## ")[0]
    blocks = re.findall(r"^```\w+\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
    (output,) = re.findall("prints `(.*?)`", section)
    return [block.replace(CLONE, clone.as_posix()) for block in blocks], output


async def shell(commands, folder, env=None):
    """Run commands, and return the lines of their standard output and error."""
    async with run_program(require_program("sh"), "-ec", commands, cwd=folder, env=env) as program:
        result = await program.end(None, BUILD_TIMEOUT)
    assert result.code == 0, result
    return f"{result.out}\n{result.err}".splitlines()


@asynccontextmanager
async def open_worker(module, command, folder):
    (folder / "shop.py").write_text(module)
    program, *arguments = shlex.split(command)
    assert program == "barnacle"
    async with run_python("-m", "barnacle_trio", *arguments, cwd=folder):
        yield


def add_line(file, *, after, line):
    text = file.read_text()
    assert after in text
    file.write_text(text.replace(after, after + line, 1))


@pytest.mark.parametrize("kind", ["path", "git"])
async def test_new_mix_project(mapper, tmp_path, clone, kind):
    env = elixir_environment(extra=kind == "git")  # This covers both releases of Elixir.
    steps, output = read_steps("docs/guides/beam.md", "Call Python from Elixir", clone)
    module, serve, create, dependencies, run = steps
    (dependency,) = [line for line in dependencies.splitlines() if f" {kind}: " in line]
    if kind == "git":
        require_program("git")
        commit = "git -c user.name=test -c user.email=test@example.com commit -m packages"
        without_settings = env | {"GIT_CONFIG_GLOBAL": os.devnull}
        await shell(f"git init && git add . && {commit}", clone, without_settings)

    async with open_worker(module, serve, tmp_path):
        await shell(create, tmp_path, env)
        add_line(tmp_path / "app/mix.exs", after="defp deps do\n    [\n", line=f"{dependency}\n")
        assert output in await shell(run, tmp_path / "app", env)


async def test_new_gleam_project_without_hex(mapper, tmp_path, clone):
    if find_program("gleam") is None:
        skip_unless_ci(f"it needs gleam ({MICROMAMBA} gleam), with FOLDER/bin on PATH")
    require_program("erl")
    steps, output = read_steps("docs/guides/gleam.md", "Call Python from Gleam", clone)
    module, serve, create, dependency, main, run = steps
    app = tmp_path / "app"

    async with open_worker(module, serve, tmp_path):
        await shell(create, tmp_path)
        remove_hex_packages(app)
        add_line(app / "gleam.toml", after="\n[dependencies]\n", line=dependency)
        (app / "src/app.gleam").write_text(main)
        assert output in await shell(run, app)


def remove_hex_packages(project):
    """Remove what `gleam new` would download. The guide's program does not use it."""
    file = project / "gleam.toml"
    file.write_text(re.sub(r"(?m)^(gleam_stdlib|gleeunit) = .*\n", "", file.read_text()))
    shutil.rmtree(project / "test")
