"""The released commits, read from the git history."""

import io
import os
import shutil
import subprocess
import tarfile
from functools import cache

import pytest

from tests.support.platforms import needs_linux
from tests.support.process import ROOT
from tests.support.programs import NO_SKIPS
from tests.support.scale import LONG

RELEASES = (
    "09989e0", "de5dc20", "0cf1f86", "97dacd4", "c7e70e4e", "37fd152b", "c9582fbc", "95299658",
    "d8839ac3", "6aa0439e", "cca402dc", "172a1b60", "bf59b9c2", "3915f407", "7c34352a",
    "06a1626a", "70f52b9c", "06ba4a69", "077ea960", "affb7629", "6e2292b8", "d11be2fc",
    "5f458cb3", "fbc6de4f", "5fd7cbc1", "5b7080c2", "015ead43", "23a141ea", "1f0a507b",
    "b956f3f4", "e6c0ace2", "3c4a4b86", "85f7a3d8", "dbb47692", "697ba2d8",
)  # fmt: skip
"""Oldest first. Add each new release here."""

TODAY = "today"
"""Stands for the working tree wherever a release is expected."""

JOB_CODE = (
    "barnacle_trio/_jobs",
    "barnacle_trio/_remote",
    "barnacle_trio/_streams",
    "examples/elixir/python.ex",
)
"""The code that decides how a release's workers and callers behave under load."""


def without_repeats(releases, key):
    """Return the newest release for each value of `key`; in a long run, all releases."""
    if LONG or MISSING_HISTORY:
        return list(releases)
    return list({key(release): release for release in releases}.values())


def job_code_of(release):
    """Return git's hashes of a release's `JOB_CODE`."""
    return _git("ls-tree", release, *JOB_CODE).stdout


def cluster_versions(releases):
    """Return the versions of a whole cluster: the oldest release, the last two, and `TODAY`.

    Their number is fixed, so that no test takes longer with each release.
    """
    return (releases[0], *releases[-2:], TODAY)


def worker_and_caller_versions(releases):
    """Return test parameters: the versions of the workers, and those of the competing callers.

    Each released version of `JOB_CODE` is a worker and a caller beside `TODAY`. The last two cases
    have a whole cluster.
    """
    cluster = cluster_versions(releases)
    distinct = without_repeats(releases, job_code_of)
    cases = [((worker,), (release, TODAY)) for release in distinct for worker in (release, TODAY)]
    return [*cases, ((TODAY,), cluster), (cluster, cluster)]


def _git(*arguments):
    command = ["git", f"--git-dir={ROOT / '.git'}", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=False)


def _why_history_is_missing():
    if not (ROOT / ".git").exists():
        return "the released versions come from git, and this is not a clone"

    if shutil.which("git") is None:
        return "the released versions come from git, which is not installed"

    for release in RELEASES:
        if _git("cat-file", "-e", f"{release}^{{commit}}").returncode != 0:
            return f"this clone lacks the release {release}; try `git fetch --unshallow`"

    return None


MISSING_HISTORY = _why_history_is_missing()
if MISSING_HISTORY is not None and NO_SKIPS:
    raise RuntimeError(f"CI must test the released versions, but {MISSING_HISTORY}")

MARKS = [
    pytest.mark.slow,
    needs_linux("the released versions were tested only there"),
    pytest.mark.skipif(MISSING_HISTORY is not None, reason=str(MISSING_HISTORY)),
]
"""The `pytestmark` of every test module in this folder."""


@cache
def read_files(release, *paths):
    """Return the contents of a release's files under `paths`, by relative path."""
    existing = _git("ls-tree", "--name-only", release, *paths).stdout.decode().split()
    result = _git("archive", release, *existing)
    assert result.returncode == 0, result.stderr

    with tarfile.open(fileobj=io.BytesIO(result.stdout)) as archive:
        return {
            member.name: archive.extractfile(member).read() for member in archive if member.isfile()
        }


def extract(release, path, folder):
    """Write one top-level folder of a release into `folder`."""
    for name, content in read_files(release, path).items():
        target = folder / name
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(content)


def environment(package_root=ROOT):
    """Return the environment of a program that imports the package from `package_root`."""
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith("BARNACLE_")
    }
    return {**inherited, "PYTHONPATH": str(package_root), "PYTHONUNBUFFERED": "1"}
