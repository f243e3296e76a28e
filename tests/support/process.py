"""Run programs in the background of a test, and wait for their output.

Benchmarks and worker processes import this module too, so it imports pytest and psutil lazily.
"""

import codecs
import io
import json
import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from inspect import isawaitable
from pathlib import Path

import trio

WINDOWS = sys.platform == "win32"
ROOT = Path(__file__).parents[2]

NO_DEPRECATIONS = bool(os.environ.get("BARNACLE_TRIO_NO_DEPRECATIONS"))
"""Whether a deprecation warning is an error even if a dependency causes it."""

DEPRECATIONS = ("DeprecationWarning", "PendingDeprecationWarning", "FutureWarning")
WARNING_OPTIONS = (
    "-Werror",
    *(f"-Wignore::{category}" for category in DEPRECATIONS if not NO_DEPRECATIONS),
    "-Werror:::__main__",
)
"""Like ``filterwarnings`` in pyproject.toml, except that ``-W`` cannot match a whole package."""

PYTHON = (sys.executable, *WARNING_OPTIONS, "-X", "dev")
WAIT_TIMEOUT = 30
"""The default timeout in seconds. It is generous because the machine may be busy."""

STOP_SIGNAL = signal.SIGINT if WINDOWS else signal.SIGTERM
"""The signal that asks a program to stop. On Windows, SIGTERM would kill it, so this is Ctrl-C."""

KILL_SIGNAL = signal.SIGTERM if WINDOWS else signal.SIGKILL
"""The signal that ends a process without giving it a chance to clean up."""

INTERRUPTED = 0xC000013A if WINDOWS else -signal.SIGINT
"""The exit code of a Python program that does not catch `KeyboardInterrupt`."""

# With ``-X dev``, asyncio logs each step that takes 0.1 s. On a busy machine, any step can.
_SLOW_CALLBACK = re.compile(r"^.*Executing <.*> took [\d.]+ seconds\n", re.MULTILINE)

_PRESS_CTRL_C = """
import ctypes, signal, sys
kernel32 = ctypes.windll.kernel32
assert kernel32.AttachConsole(int(sys.argv[1]))
assert kernel32.SetConsoleCtrlHandler(None, True)  # This helper ignores the event.
assert kernel32.GenerateConsoleCtrlEvent(signal.CTRL_C_EVENT, 0)
"""


async def until(condition, seconds=WAIT_TIMEOUT):
    """Poll `condition`, a sync or async function, until it returns a true value."""
    with trio.fail_after(seconds):
        while True:
            met = condition()
            if isawaitable(met):
                met = await met
            if met:
                return
            await trio.sleep(0.005)


def is_running(pid):
    """Return whether a process is running. A zombie does not count as running."""
    import psutil

    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def send_signal(process, number):
    """Signal a process that was started with `prepare_command`.

    On Windows, SIGINT is Ctrl-C in the process's console, which also reaches its children.
    """
    if not (WINDOWS and number == signal.SIGINT):
        process.send_signal(number)
    elif process.returncode is None:
        command = [sys._base_executable, "-IS", "-c", _PRESS_CTRL_C, str(process.pid)]
        helper = subprocess.run(
            command, capture_output=True, check=False, creationflags=subprocess.DETACHED_PROCESS
        )
        assert helper.returncode == 0 or process.returncode is not None, helper.stderr


async def until_gone(*pids):
    """Wait until all of these processes have exited."""
    await until(lambda: not any(map(is_running, pids)))


@dataclass(frozen=True)
class ProgramResult:
    """The exit code and output of a program that has exited."""

    code: int
    out: str
    err: str

    def json_lines(self):
        """Parse each line of the output as JSON."""
        return [json.loads(line) for line in self.out.splitlines()]


class Program:
    """A running program.

    Attributes:
      out: Everything that the program has written to stdout.
      err: Everything that it has written to stderr.
      lines: The complete lines of ``out``.
      unread_lines: The lines that `line` and `take` have not returned yet.
    """

    def __init__(self, process, stdin=None):
        self.process = process
        self.stdin = stdin or process.stdin
        self.out = ""
        self.err = ""
        self.lines = []
        self.unread_lines = []
        self._partial_line = ""
        self._readers = 0
        self._output_event = trio.Event()

    def read(self, stream, *, errors=False):
        """Read a stream to its end in a background task."""
        self._readers += 1
        trio.lowlevel.spawn_system_task(self._read, stream, errors)

    async def _read(self, stream, errors):
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        if WINDOWS:
            decoder = io.IncrementalNewlineDecoder(decoder, translate=True)
        # A terminal raises an error instead of reporting EOF.
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for data in stream:
                text = decoder.decode(data)
                if errors:
                    self.err += text
                    if " seconds\n" in text:
                        self.err = _SLOW_CALLBACK.sub("", self.err)
                else:
                    lines = (self._partial_line + text).split("\n")
                    self._partial_line = lines.pop()
                    self.out += text
                    self.lines += lines
                    self.unread_lines += lines
                self._on_output()

        self._readers -= 1
        self._on_output()

    def _on_output(self):
        self._output_event.set()
        self._output_event = trio.Event()

    async def wait(self, condition, seconds=WAIT_TIMEOUT):
        """Wait until the output makes `condition()` true, and return that value."""
        with trio.move_on_after(seconds):
            while not (met := condition()):
                if not self._readers:
                    break
                await self._output_event.wait()

        assert met, f"the expected output did not appear; got {self.lines} {self.err}"
        return met

    async def line(self, fragment="", seconds=WAIT_TIMEOUT):
        """Wait for an unread line that contains `fragment`, mark it as read and return it."""
        return await self.take(lambda line: fragment in line, seconds)

    async def take(self, predicate, seconds=WAIT_TIMEOUT):
        """Like `line`, for the first unread line for which `predicate` is true."""
        [line] = await self.wait(
            lambda: next(([line] for line in self.unread_lines if predicate(line)), None), seconds
        )
        self.unread_lines.remove(line)
        return line

    async def write(self, text):
        await self.stdin.send_all(text.encode())

    async def end(self, number=STOP_SIGNAL, seconds=WAIT_TIMEOUT):
        """Send the signal `number`, unless it is None, and wait for the program to exit."""
        if number is not None:
            send_signal(self.process, number)
        with trio.fail_after(seconds):
            while self._readers:
                await self._output_event.wait()
            return ProgramResult(await self.process.wait(), self.out, self.err)

    def freeze(self):
        """Suspend the program. Its connections stay open."""
        import psutil

        process = self._inspect()
        process.suspend()
        # One thread receives the signal and stops the others, which keep running until it has.
        for thread in process.threads() if sys.platform == "linux" else ():
            with suppress(psutil.NoSuchProcess):
                status = psutil.Process(thread.id).status
                while status() in (psutil.STATUS_RUNNING, psutil.STATUS_SLEEPING):
                    os.sched_yield()

    def thaw(self):
        """Resume the program after `freeze`."""
        self._inspect().resume()

    def _inspect(self):
        import psutil

        return psutil.Process(self.process.pid)

    async def kill(self):
        self.process.kill()
        await self.process.wait()


def prepare_command(command, env):
    """Return the arguments and the `subprocess.Popen` options with which tests start a program."""
    command = [str(argument) for argument in command]
    if not WINDOWS:
        return command, {"env": env}

    if command[0] == sys.executable:
        # The python.exe of a virtual environment only starts the interpreter, which has another
        # pid. This bypasses that launcher in the same way as `multiprocessing`.
        command[0] = sys._base_executable
        env = {**env, "__PYVENV_LAUNCHER__": sys.executable}

    # Ctrl-C reaches every process of a console, so the program gets its own.
    return command, {"env": env, "creationflags": subprocess.CREATE_NO_WINDOW}


def write_python_executable(path, source):
    """Write a POSIX executable that runs Python source with only the standard library."""
    script = path.with_suffix(".py")
    script.write_text(source, encoding="utf-8")
    # A `#!` line cannot name an interpreter whose path is long or contains a space.
    command = shlex.join([sys.executable, "-IS", str(script)])
    path.write_bytes(os.fsencode(f'#!/bin/sh\nexec {command} "$@"\n'))
    path.chmod(0o755)


def open_terminal():
    """Return the parent's and the child's end of a new pseudo-terminal."""
    from tests.support.platforms import require_posix

    require_posix("pseudo-terminals")
    return os.openpty()


@asynccontextmanager
async def run_program(
    *command, kind=Program, cwd=ROOT, env=None, terminal=False, stdout=None, **extra_env
):
    """Run a program, and kill it if it is still running when the block ends.

    ``kind`` is the `Program` class to use. ``env`` replaces the inherited environment, and other
    keyword arguments add variables. With ``terminal``, the program runs on a pseudo-terminal.
    If ``stdout`` is given, the program writes to that descriptor and its output is not captured.
    """
    env = {**(os.environ if env is None else env), **extra_env}
    command, options = prepare_command(command, env)
    parent_end, child_end = open_terminal() if terminal else (None, subprocess.PIPE)
    try:
        process = await trio.lowlevel.open_process(
            command,
            **options,
            cwd=cwd,
            stdin=child_end,
            stdout=stdout or child_end,
            stderr=child_end,
        )
    finally:
        if terminal:
            os.close(child_end)

    if terminal:
        pipes = (trio.lowlevel.FdStream(parent_end),)
        program = kind(process, *pipes)
        program.read(*pipes)
    else:
        pipes = [pipe for pipe in (process.stdin, process.stdout, process.stderr) if pipe]
        program = kind(process)
        if stdout is None:
            program.read(process.stdout)
        program.read(process.stderr, errors=True)

    try:
        yield program
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
            for pipe in pipes:
                await trio.aclose_forcefully(pipe)
