"""Run workers and other programs in the background of synchronous tests."""

import os
import subprocess
import sys
import threading
import time
from importlib.util import find_spec

from tests.support.cli_lab import Fork
from tests.support.process import ROOT, WAIT_TIMEOUT, prepare_command
from tests.support.programs import skip_unless_ci


def require_modules(*names):
    for name in names:
        if find_spec(name) is None:
            skip_unless_ci(f"it needs {name} (pip install {name})")


def wait_until(condition, seconds=WAIT_TIMEOUT):
    """Poll ``condition`` until it returns a true value, and return that."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.01)
    return value


def client_threads():
    return [thread for thread in threading.enumerate() if thread.name == "barnacle_trio client"]


class Python:
    """A running Python program. ``lines`` has its output so far, including stderr."""

    def __init__(self, *arguments, cwd=ROOT, **env):
        env = {**os.environ, "PYTHONPATH": str(ROOT), **env}
        self.process, output = self._start(arguments, cwd, env)
        self.lines = []
        self._reader = threading.Thread(target=self._read, args=[output], daemon=True)
        self._reader.start()

    def _start(self, arguments, cwd, env):
        """Return the new process and its output."""
        command, options = prepare_command([sys.executable, "-u", *arguments], env)
        process = subprocess.Popen(
            command,
            **options,
            cwd=cwd,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        return process, process.stdout

    def _read(self, output):
        with output:
            for line in output:
                self.lines.append(line.rstrip())

    def wait_for(self, fragment, count=1):
        """Wait until ``count`` lines contain ``fragment``."""

        def has_appeared():
            is_running = self._reader.is_alive()
            found = sum(fragment in line for line in self.lines) >= count
            assert found or is_running, "\n".join(self.lines)
            return found

        wait_until(has_appeared)

    def finish(self, seconds=2 * WAIT_TIMEOUT):
        """Wait until the program has exited successfully, and return its output."""
        code = self.process.wait(seconds)
        self._reader.join(WAIT_TIMEOUT)
        assert code == 0, "\n".join(self.lines)
        return self.lines

    def kill(self):
        self.process.kill()
        wait_until(lambda: self.process.poll() is not None)
        self._reader.join(WAIT_TIMEOUT)


class ForkedPython(Python):
    """A program that starts in milliseconds, with the library already imported. Needs Linux."""

    def _start(self, arguments, cwd, env):
        reading, writing = os.pipe()
        env = {**env, "PYTHONUNBUFFERED": "1"}
        process = Fork([str(argument) for argument in arguments], [0, writing, writing], env, cwd)
        os.close(writing)
        return process, os.fdopen(reading)
