"""Run the `barnacle` command and other Python programs in tests.

For speed, each program on Linux is a fork of a process that has imported the library; see
`cli_server`. Other systems start a new interpreter.
"""

import atexit
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import asynccontextmanager
from functools import cache

import trio

from barnacle_trio import ProcessDown, RemoteError
from tests.support.beam import COOKIE
from tests.support.platforms import LINUX, WINDOWS, socket_folder_parent
from tests.support.process import PYTHON, ROOT, Program, run_program

CLOCK = r"\d\d:\d\d:\d\d\.\d\d\d  "


def environ(home="/nonexistent", **more):
    """Return the environment for a command, without Erlang's flags. None unsets a variable."""
    unset = dict.fromkeys(("ERL_FLAGS", "ERL_AFLAGS", "ERL_ZFLAGS", "FORCE_COLOR", "COLUMNS"))
    env = {**os.environ, **unset, "BARNACLE_COOKIE": COOKIE, "HOME": str(home), **more}
    if WINDOWS:
        env |= {"USERPROFILE": str(home), "HOMEDRIVE": None, "HOMEPATH": None, "APPDATA": str(home)}
    return {name: value for name, value in env.items() if value is not None}


def command(*arguments):
    return [sys.executable, "-m", "barnacle_trio", *arguments]


@cache
def server():
    """Start the fork server and return its socket path. It exits with this process."""
    folder = tempfile.mkdtemp(dir=socket_folder_parent())
    process = subprocess.Popen(
        [*PYTHON, "-m", "tests.support.cli_server", f"{folder}/socket"],
        cwd=ROOT,
        # The allocator checks of `-X dev` are slow, and each program sets its own buffering.
        env={**os.environ, "PYTHONMALLOC": "default", "PYTHONUNBUFFERED": ""},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    )
    assert process.stdout.readline() == b"ready\n"

    @atexit.register
    def stop_server():
        process.communicate()
        shutil.rmtree(folder)

    return f"{folder}/socket"


class Fork:
    """A forked process, with the part of the `trio.Process` interface that `Program` uses."""

    def __init__(self, program, descriptors, env, cwd):
        self._server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._server.connect(server())
        spec = json.dumps({"program": program, "env": env, "cwd": str(cwd)})
        socket.send_fds(self._server, [spec.encode()], descriptors)
        self.pid = int(self._server.recv(20))
        self._server.setblocking(False)
        self.returncode = None

    def poll(self):
        if self.returncode is None:
            try:
                self.returncode = int(self._server.recv(20))
            except BlockingIOError:
                return None
            self._server.close()
        return self.returncode

    async def wait(self):
        while self.poll() is None:
            await trio.lowlevel.wait_readable(self._server)
        return self.returncode

    def send_signal(self, number):
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self):
        self.send_signal(signal.SIGKILL)


class Running(Program):
    async def event(self, kind, **fields):
        """Wait for a JSON event with this type and these fields, and consume it."""

        def matches(line):
            event = json.loads(line)
            return event["type"] == kind and fields.items() <= event.items()

        return json.loads(await self.take(matches))


def run_python(*program, **options):
    """Run a script, ``-m MODULE`` or ``-c CODE``, with its arguments, like `run_program`."""
    if LINUX:
        return _run_fork(*program, **options)

    # The allocator checks of `-X dev` are slow.
    return run_program(*PYTHON, *program, **options, PYTHONMALLOC="default")


@asynccontextmanager
async def _run_fork(*program, env=None, cwd=ROOT, terminal=False, stdout=None, kind=Program):
    if not server.cache_info().currsize:
        await trio.to_thread.run_sync(server)  # takes a second, which would stall running nodes
    pairs = [os.openpty()] if terminal else [os.pipe()[::-1], os.pipe(), os.pipe()]
    parent_ends = [trio.lowlevel.FdStream(fd) for fd, _ in pairs]
    child_ends = [fd for _, fd in pairs]
    descriptors = (
        child_ends * 3 if terminal else [child_ends[0], stdout or child_ends[1], child_ends[2]]
    )
    process = Fork(
        [str(argument) for argument in program], descriptors, env or dict(os.environ), cwd
    )
    for descriptor in child_ends:
        os.close(descriptor)
    process.stdin = parent_ends[0]
    process.stdout = parent_ends[0 if terminal else 1]
    running = kind(process)
    running.read(process.stdout)
    if not terminal:
        running.read(parent_ends[2], errors=True)
    try:
        yield running
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
            for stream in parent_ends:
                await trio.aclose_forcefully(stream)


def running(*arguments, env=None, terminal=False, **options):
    """Run a command during the block, and kill it on exit if it is still running."""
    screen = {"TERM": "xterm-256color", "COLUMNS": "100", "LINES": "40"} if terminal else {}
    command = ("-m", "barnacle_trio", *arguments)
    env = env or environ(**screen)
    return run_python(*command, kind=Running, env=env, terminal=terminal, **options)


@asynccontextmanager
async def serving(*arguments, **options):
    """Run `barnacle serve` like `running`, and wait until it serves. Its ``name`` is its node's."""
    async with running("serve", *arguments, **options) as worker:
        worker.name = (await worker.line(" serves ")).split()[1]
        yield worker


@asynccontextmanager
async def call_in_flight(caller, worker, function, gate):
    """Start a call that waits for ``gate``. Its result or error ends up in the yielded list."""
    outcome = []

    async def call():
        try:
            outcome.append(await caller.run(function.options(node=worker.name), str(gate)))
        except (ProcessDown, RemoteError) as error:
            outcome.append(error)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(call)
        worker.busy_pid = int((await worker.line("waiting in")).split()[-1])
        yield outcome


async def barnacle(*arguments, env=None):
    async with running(*arguments, env=env) as program:
        await program.stdin.aclose()
        return await program.end(None)


async def output(*arguments, code=0):
    """Run a command and return its output. Assert the exit code and an empty stderr."""
    result = await barnacle(*arguments)
    assert (result.code, result.err) == (code, ""), result
    return result.out


def assert_fails(result, code, *fragments):
    """Assert that a command failed with one error line that contains all ``fragments``."""
    assert result.code == code, result
    assert re.fullmatch("barnacle: .*\n", result.err), result
    assert all(fragment in result.err for fragment in fragments), result


def tls_flags(tls):
    return ["--tls-cert", tls.cert, "--tls-key", tls.key, "--tls-ca", tls.ca]
