"""Find the external programs that tests run.

A test whose program is missing is skipped, and the summary of the run says how to install the
program (see `tests/conftest.py`). With `NO_SKIPS`, the test fails instead.
"""

import os
import re
import shutil
import subprocess
from functools import cache

import pytest

from tests.support.platforms import LINUX, is_root

NO_SKIPS = bool(os.environ.get("BARNACLE_TRIO_NO_SKIPS"))
"""Whether a missing requirement is a failure. ``.ci/run`` sets the variable."""

PACKAGES = {
    "chromium": "chromium", "dnsmasq": "dnsmasq-base", "ei": "erlang-dev", "elixir": "elixir",
    "epmd": "erlang-base", "erl": "erlang-base", "erl with compiler": "erlang-base",
    "erl with ssl": "erlang-base erlang-ssl", "fish": "fish", "initdb": "postgresql",
    "ip": "iproute2", "knotd": "knot", "libfaketime": "faketime", "libpq": "libpq5",
    "nft": "nftables", "nginx": "nginx-light", "openssl": "openssl", "pgbouncer": "pgbouncer",
    "postgres": "postgresql", "promtool": "prometheus", "systemd-analyze": "systemd",
    "unshare": "util-linux", "zsh": "zsh", "curl": "curl",
}  # fmt: skip
"""The Debian packages that provide each requirement."""

CONDA_PACKAGES = {
    "consul": "consul",
    "coredns": "coredns",
    "etcd": "etcd",
    "gleam": "gleam",
    "kube-apiserver": "kubernetes-server",
    "kube-controller-manager": "kubernetes-server",
    "nomad": "nomad",
}
"""The conda-forge package that provides each program."""

MICROMAMBA = "micromamba create -y -p FOLDER -c conda-forge"
INSTALL_COMMANDS = ("apt-get install", "pip install", MICROMAMBA)
INSTALL_OTP = 'eval "$(.ci/conda FOLDER)"'
"""Each OTP release needs its own conda environment, so one micromamba command is not enough."""

missing_in_current_test = []
"""The skip reasons of the current test, for its report."""

_NEEDED = re.compile(rf"needs (.+?) \(({'|'.join(INSTALL_COMMANDS)}) (.+?)\)")


def find_program(name, folders=()):
    """Return the path of a program in `folders`, on PATH or in sbin, or None if it is missing."""
    search_path = [*map(str, folders), os.environ.get("PATH", ""), "/usr/sbin", "/sbin"]
    return shutil.which(name, path=os.pathsep.join(search_path))


def require_program(name, folders=()):
    """Return the path of a program, or skip the test if it is missing."""
    return find_program(name, folders) or skip_missing(name)


def require_libpq():
    """Return psycopg, or skip the test if psycopg cannot load PostgreSQL's client library."""
    try:
        import psycopg
    except ImportError:
        skip_missing("libpq")
    return psycopg


def require_hosts():
    """Skip the test unless it can create network namespaces."""
    if not LINUX:
        pytest.skip("it needs Linux: network namespaces")
    if not is_root():
        skip_unless_ci("network namespaces need root")
    for program in ("ip", "nft"):
        require_program(program)
    if not _can_create_namespaces():
        skip_unless_ci("network namespaces need CAP_SYS_ADMIN and CAP_NET_ADMIN")


@cache
def _can_create_namespaces():
    """Try it, because root lacks the privilege in an ordinary container."""
    command = [require_program("unshare"), "--net", "--mount"]
    command += [require_program("ip"), "link", "set", "lo", "up"]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def skip_missing(requirement):
    """Skip the test because something in `PACKAGES` or `CONDA_PACKAGES` is missing."""
    reason = skip_reason(requirement)
    # The skip may be wrapped in an exception group, which loses the reason.
    missing_in_current_test.append(reason)
    skip_unless_ci(reason)


def skip_reason(requirement):
    """Return the reason for a skip, with the command that installs what is missing."""
    if requirement.startswith("OTP "):
        return f"it needs {requirement} from conda-forge: {INSTALL_OTP}"

    if requirement in CONDA_PACKAGES:
        command = f"{MICROMAMBA} {CONDA_PACKAGES[requirement]}"
        return f"it needs {requirement} ({command}), with FOLDER/bin on PATH"

    return f"it needs {requirement} (apt-get install {PACKAGES[requirement]})"


def skip_unless_ci(reason):
    """Skip the test, or fail it with `NO_SKIPS`."""
    if NO_SKIPS:
        pytest.fail(f"this must be tested in CI, but {reason}")
    pytest.skip(reason)


def install_hints(reports):
    """Yield lines that list what the skipped tests need, and the commands that install it."""
    reasons = [f"{report.longrepr} {getattr(report, 'user_properties', '')}" for report in reports]
    found = {match.groups() for reason in reasons for match in _NEEDED.finditer(reason)}
    if found:
        yield f"Skipped tests need {', '.join(sorted({name for name, _, _ in found}))}."

    for command in INSTALL_COMMANDS:
        packages = set()
        for _, installer, names in found:
            if installer == command:
                packages.update(names.split())
        if packages and command == "apt-get install" and not LINUX:
            yield f"Install the equivalents of these Debian packages: {' '.join(sorted(packages))}"
        elif packages:
            yield f"{command} {' '.join(sorted(packages))}"

    if any(command == MICROMAMBA for _, command, _ in found):
        yield 'export PATH="$PATH:FOLDER/bin"'

    if any(INSTALL_OTP in reason for reason in reasons):
        yield "Skipped tests need more OTP releases. With micromamba on PATH, run:"
        yield INSTALL_OTP
