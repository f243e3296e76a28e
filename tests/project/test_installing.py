"""The build hook, the tested versions, and the examples' images. No container engine is needed."""

import json
import re
import runpy
import shutil
import sysconfig
import tomllib
import venv
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import barnacle_trio
from tests.blocking.programs import require_modules
from tests.support.pages import FENCE, PAGES
from tests.support.platforms import needs_posix
from tests.support.process import ROOT, run_program


@needs_posix("replacing an open file")
def test_reinstalling_leaves_a_loaded_module_intact_with_a_fake_compiler(tmp_path, monkeypatch):
    require_modules("hatchling")
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        pytest.skip("free-threaded Python has no compiled module")
    built = tmp_path / "_quick.so"
    built.write_text("new")
    installed = tmp_path / "barnacle_trio/etf/_quick.so"
    installed.parent.mkdir(parents=True)
    installed.write_text("old")

    hook_class = runpy.run_path(str(ROOT / "hatch_build.py"))["CustomBuildHook"]
    hook = hook_class(str(tmp_path), {}, None, None, "", "wheel")
    monkeypatch.setattr(hook, "_compile", lambda stable: built)
    monkeypatch.setenv("BARNACLE_TRIO_BUILD", "compiled")
    with installed.open() as loaded:
        hook.initialize("editable", {})
        assert (loaded.read(), installed.read_text()) == ("old", "new")


@pytest.mark.parametrize(
    ("built", "packed"),
    [
        ("_quick.abi3.so", "_quick.abi3.so"),
        ("_quick.abi3-x86_64-linux-gnu.so", "_quick.abi3.so"),  # From Python 3.15.
        ("_quick.pyd", "_quick.pyd"),
    ],
)
def test_stable_abi_module_has_a_name_that_every_python_finds(tmp_path, monkeypatch, built, packed):
    require_modules("hatchling")
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        pytest.skip("free-threaded Python has no compiled module")
    hook_class = runpy.run_path(str(ROOT / "hatch_build.py"))["CustomBuildHook"]
    hook = hook_class(str(tmp_path), {}, None, None, "", "wheel")
    monkeypatch.setattr(hook, "_compile", lambda stable: tmp_path / built)
    monkeypatch.setenv("BARNACLE_TRIO_BUILD", "abi3")

    build_data = {"force_include": {}}
    hook.initialize("standard", build_data)
    assert list(build_data["force_include"].values()) == [f"barnacle_trio/etf/{packed}"]


def test_page_of_the_package_links_to_the_repository():
    require_modules("hatchling")
    from hatchling.builders.wheel import WheelBuilder

    repository = "https://example.org/owner/barnacle-trio"
    config = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    config["project"]["urls"] = {"Repository": repository}
    page = WheelBuilder(str(ROOT), config=config).metadata.core.readme

    tag = f"v{barnacle_trio.__version__}"
    assert f"]({repository}/blob/{tag}/docs/tutorial.md)" in page
    assert f' src="{repository}/raw/{tag}/docs/pictures/' in page
    targets = re.findall(r'(?:\]\(| src="| srcset=")([^)"]+)', FENCE.sub("", page))
    assert [target for target in targets if not target.startswith(("https://", "#"))] == []
    assert FENCE.findall(page) == FENCE.findall(PAGES["README.md"])


def test_constraints_pin_the_dependencies_and_the_build():
    lines = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
    versions = {}
    for line in (line for line in lines if not line.startswith("#")):
        assert re.fullmatch(r"[\w.-]+==[\w.]+", line)  # no path, address or option
        name, version = line.split("==")
        versions[canonicalize_name(name)] = version

    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    required = pyproject["project"]["dependencies"] + pyproject["build-system"]["requires"]
    for requirement in map(Requirement, required):
        assert versions[canonicalize_name(requirement.name)] in requirement.specifier


def create_base_image(folder):
    """Create an environment with our packages except this project, so that pip needs no index."""
    venv.create(folder, symlinks=True)
    [packages] = folder.glob("lib/*/site-packages")
    for package in Path(sysconfig.get_path("purelib")).iterdir():
        if "barnacle" not in package.name:
            (packages / package.name).symlink_to(package)


@pytest.mark.slow
@needs_posix("a shell")
@pytest.mark.parametrize(
    "example", sorted(p.parent.name for p in ROOT.glob("examples/*/Dockerfile"))
)
async def test_dockerfile_installs_this_project(example, tmp_path):
    require_modules("hatchling", "pip")
    clone, image, workdir = tmp_path / "clone", tmp_path / "image", tmp_path / "workdir"
    context = clone / "examples" / example
    ignore = shutil.ignore_patterns("__pycache__", "dist")
    for name in ("barnacle_trio", f"examples/{example}"):
        shutil.copytree(ROOT / name, clone / name, ignore=ignore)
    for name in ("pyproject.toml", "hatch_build.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, clone)
    create_base_image(image)
    workdir.mkdir()

    async def shell(command, cwd):
        script = (
            f'. "$0"/bin/activate; pip() {{ python -m pip "$@"; }}; useradd() {{ :; }}; {command}'
        )
        # pip inverts the second variable: 0 disables the isolation.
        env = {"PIP_NO_INDEX": "1", "PIP_NO_BUILD_ISOLATION": "0", "PYTHONPATH": ""}
        async with run_program("sh", "-c", script, image, cwd=cwd, **env) as program:
            result = await program.end(None, 120)
        assert result.code == 0, result
        assert "does not provide the extra" not in result.err
        return result.out

    readme = (context / "README.md").read_text(encoding="utf-8")
    # Both commands use the current folder as the build context.
    before_build, _ = re.split(r"(?m)^    (?:docker build -t \S+ \.|fly deploy .*)$", readme)
    for command in re.findall(r"(?m)^    (.*pip .*)", before_build):
        await shell(command, context)

    steps = re.findall(r"(?m)^([A-Z]+) (.*)", (context / "Dockerfile").read_text())
    for instruction, arguments in steps:
        if instruction == "COPY":
            pattern, target = arguments.split()
            [source] = context.glob(pattern)
            assert target in (".", "./")
            shutil.copy(source, workdir)
        elif instruction == "RUN":
            await shell(arguments, workdir)

    module = json.loads(dict(steps)["CMD"])[-1].removesuffix(".py")
    code = f"import {module}, barnacle_trio; print(barnacle_trio.__file__)"
    assert Path((await shell(f"python -c '{code}'", workdir)).strip()).is_relative_to(image)
