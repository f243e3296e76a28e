"""Run a function of this folder, such as ``"ours.trio_worker"``, in a process of its own."""

import json
import socket
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from importlib import import_module

import psutil

PACKAGE = "tests.benchmarks.compare"
HOST = "127.0.0.1"
COOKIE = "a_cookie_for_benchmarks"
START_TIMEOUT = 120
POLL_INTERVAL = 0.05


def command(function, *arguments):
    return [sys.executable, "-m", f"{PACKAGE}.programs", function, json.dumps(arguments)]


def run_to_end(function, *arguments):
    subprocess.run(command(function, *arguments), check=True)


@contextmanager
def start(function, *arguments, prefix=(), env=None):
    """Yield the running process, and kill it and its children when the block ends."""
    with psutil.Popen(
        [*prefix, *command(function, *arguments)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=env,
    ) as process:
        try:
            yield process
        finally:
            with suppress(psutil.NoSuchProcess):
                for member in with_children(process):
                    with suppress(psutil.NoSuchProcess):
                        member.kill()


def reply(value="ready"):
    """Send a value to the process that started this one."""
    print(json.dumps(value), flush=True)


def read_reply(process):
    line = process.stdout.readline()
    if not line:
        raise RuntimeError(f"{process.args[-2]} has exited")
    return json.loads(line)


def ask(process, *request):
    """Send a method's name and its arguments to a client, and return its reply."""
    print(json.dumps(request), file=process.stdin, flush=True)
    return read_reply(process)


def wait_for_port(port):
    deadline = time.monotonic() + START_TIMEOUT
    while time.monotonic() < deadline:
        with suppress(ConnectionRefusedError), socket.create_connection((HOST, port)):
            return
        time.sleep(0.1)
    raise TimeoutError(f"no server listened on port {port} within {START_TIMEOUT} s")


def with_children(process):
    return [process, *process.children(recursive=True)]


def cpu_seconds(processes):
    """Return the CPU time of the processes so far. psutil's figure has steps of 10 ms."""
    total = 0
    for process in processes:
        clock = ~process.pid << 3 | 2  # This is what clock_getcpuclockid(3) returns on Linux.
        with suppress(OSError):  # The process has exited.
            total += time.clock_gettime(clock)
    return total


if __name__ == "__main__":
    module, name = sys.argv[1].split(".")
    getattr(import_module(f"{PACKAGE}.{module}"), name)(*json.loads(sys.argv[2]))
