"""Runs a port mapper as a process: ``python -m barnacle_trio.epmd`` serves until it is stopped.

With ``--take-over`` it replaces a port mapper that ran inside another program. That program waits
until this process holds the sockets, so slow modules are imported only after that.

That program may be running an older release, because an upgrade can replace this file at any time.
So these never change: the path of this file, ``--take-over``, the reply ``ready``, and the JSON on
standard input. New JSON keys may be added, but both sides must treat them as optional.
"""

import json
import os
import sys


def serve() -> None:
    """Serve on all addresses, like OTP's `epmd`, on the port ``ERL_EPMD_PORT`` or 4369."""
    import signal
    from functools import partial

    import trio

    from barnacle_trio._base.errors import ConfigurationError
    from barnacle_trio._base.net.sockets import public_addresses
    from barnacle_trio._base.platform.processes import raise_open_file_limit
    from barnacle_trio.epmd._server import serve_epmd

    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C may simply end the process
    raise_open_file_limit()
    try:
        trio.run(partial(serve_epmd, addresses=public_addresses()))
    except (ConfigurationError, OSError) as error:
        sys.exit(f"cannot run the port mapper: {error}")


def take_over() -> None:
    """Detach from the parent process, and serve on the sockets that it passed down."""
    if sys.platform == "win32":
        from socket import fromshare

        # Sockets are not inherited here, but shared with a process by its pid.
        os.write(1, b"%d\n" % os.getpid())
        state = json.load(sys.stdin)

        def receive(shared: str) -> int:
            return fromshare(bytes.fromhex(shared)).detach()

        state["listeners"] = [receive(shared) for shared in state["listeners"]]
        state["names"] = [(entry, receive(shared)) for entry, shared in state["names"]]
    else:
        state = json.load(sys.stdin)
        if os.fork():
            os._exit(0)  # the program that started us waits for this process

    os.write(1, b"ready")
    devnull = os.open(os.devnull, os.O_RDWR)
    for fd in (0, 1, 2):
        os.dup2(devnull, fd)
    os.close(devnull)

    sys.path[:] = state["path"]
    import trio

    from barnacle_trio.epmd._embedded import serve_detached

    trio.run(serve_detached, state)


if __name__ == "__main__":
    if sys.argv[1:] == ["--take-over"]:
        take_over()
    else:
        serve()
