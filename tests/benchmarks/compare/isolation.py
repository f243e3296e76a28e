"""Run the comparison in Linux namespaces, so that no server is reachable or outlives it."""

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).parents[3]
MARKER = "COMPARE_IS_ISOLATED"
UNSHARE = ("unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child")
WITH_LOOPBACK = ("sh", "-c", 'ip link set lo up && exec "$@"', "sh")


def is_isolated():
    return MARKER in os.environ


def can_delay_packets():
    """Return whether this process may create the devices of `slow_link`."""
    try:
        Path("/dev/net/tun").open("r+b", buffering=0).close()
    except OSError:
        return False
    return True


def run_isolated(*arguments):
    """Run Python with only a loopback interface, and return its exit code."""
    env = {
        name: value
        for name, value in os.environ.items()
        if not name.lower().endswith("_proxy") and not name.startswith(("BARNACLE_", "ERL_"))
    }
    trees = [Path(path).resolve() for path in env.get("PYTHONPATH", "").split(os.pathsep) if path]

    with TemporaryDirectory() as folder:
        # Python searches the working directory first. This one has only the benchmarks, so
        # PYTHONPATH decides which barnacle_trio they measure.
        Path(folder, "tests").symlink_to(ROOT / "tests")
        env |= {
            MARKER: "1",
            "HOME": folder,
            "PYTHONPATH": os.pathsep.join(map(str, [*trees, ROOT])),
            "PYTHONDONTWRITEBYTECODE": "",  # An installed package has its bytecode.
            "OPENBLAS_NUM_THREADS": "1",
            "GRPC_VERBOSITY": "ERROR",
        }
        command = [*UNSHARE, *WITH_LOOPBACK, sys.executable, *arguments]
        return subprocess.call(command, cwd=folder, env=env)
