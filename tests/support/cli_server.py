"""A fork server that starts Python programs in milliseconds, with the library already imported.

It forks once per connection to its socket, until its standard input is closed. Its clients are
`cli_lab` and `CLIENT`, which stands in for `barnacle` in `tests/cli/test_completion.py`.
"""

import gc
import importlib
import json
import os
import runpy
import select
import socket
import sys
import time
import warnings
from contextlib import suppress
from pathlib import Path

PRELOADED_MODULES = ("_demo",)  # submodules of `barnacle_trio.cli`, which is imported too

CLIENT = """
import json, os, socket, sys
with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
    server.connect({path!r})
    spec = {{"program": ["-m", "barnacle_trio", *sys.argv[1:]], "cwd": os.getcwd()}}
    spec["env"] = {{**os.environ}}
    socket.send_fds(server, [json.dumps(spec).encode()], [0, 1, 2])
    server.recv(20)
    sys.exit(int(server.recv(20)))
"""
"""The source of a `barnacle` executable that runs through this server."""


def serve(path):
    """Accept clients. Return the program's spec in each fork, and None in the server at the end."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listening:
        listening.bind(path)
        listening.listen(100)
        print("ready", flush=True)
        while listening in select.select([0, listening], [], [])[0]:
            client, _ = listening.accept()
            if not os.fork():
                return fork_program(client)
            client.close()
            with suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass
    return None


def fork_program(client):
    """Fork again, so that the parent can report the program's pid and exit code."""
    spec, descriptors, _, _ = socket.recv_fds(client, 2**18, 3)
    child = os.fork()
    if child:
        for descriptor in (0, 1, 2, *descriptors):
            os.close(descriptor)
        client.send(str(child).encode())
        _, status = os.waitpid(child, 0)
        client.send(str(os.waitstatus_to_exitcode(status)).encode())
        os._exit(0)
    client.close()
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
        os.close(descriptor)
    return json.loads(spec)


def run(program, env, cwd):
    os.environ.clear()
    os.environ.update(env)
    time.tzset()  # The C library has already read the server's own TZ.
    os.chdir(cwd)
    # Python chose the buffering at startup, based on the server's own output.
    sys.stdout.reconfigure(line_buffering=os.isatty(1) or bool(env.get("PYTHONUNBUFFERED")))
    if program[0] == "-m":
        sys.argv = program[1:]
        runpy.run_module(program[1], run_name="__main__", alter_sys=True)
    elif program[0] == "-c":
        sys.argv = ["-c", *program[2:]]
        exec(program[1], {"__name__": "__main__"})  # noqa: S102 - the test's own program
    else:
        sys.argv = program
        sys.path[0] = str(Path(program[0]).parent)
        runpy.run_path(program[0], run_name="__main__")


if __name__ == "__main__":
    warnings.filterwarnings("error", module=r"(barnacle_trio|examples|tests)\b")
    for name in PRELOADED_MODULES:
        importlib.import_module(f"barnacle_trio.cli.{name}")
    gc.freeze()
    if (spec := serve(sys.argv[1])) is not None:
        run(**spec)
