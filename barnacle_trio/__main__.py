"""The entry point of the `barnacle` command and of ``python -m barnacle_trio``."""

import gc
import os
import signal
import sys
from importlib.util import find_spec
from pathlib import Path

_SIGNAL_EXIT_BASE = 128  # Shells report death by signal N as exit status 128 + N.


def main() -> None:
    """Run the command line interface, and exit with its status code."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            # Reopen the closed stream, or a socket could reuse its fd and receive our output.
            setattr(sys, name, Path(os.devnull).open(mode))  # noqa: SIM115 - it stays open

    if os.getpid() == 1:
        # A container's init process ignores signals for which it has no handler.
        signal.signal(signal.SIGTERM, lambda number, _frame: os._exit(_SIGNAL_EXIT_BASE + number))

    try:
        if any(find_spec(package) is None for package in ("cyclopts", "rich")):
            sys.exit("barnacle: the command line needs an extra: pip install 'barnacle-trio[cli]'")
        # What these imports create lives until the end, so collecting it would only cost time.
        gc.disable()
        from barnacle_trio.cli import run_command_line

        gc.freeze()
        gc.enable()
    except KeyboardInterrupt:
        sys.exit(_SIGNAL_EXIT_BASE + signal.SIGINT)

    sys.exit(run_command_line(sys.argv[1:]))


if __name__ == "__main__":
    main()
