"""Reads a private flag of `multiprocessing`."""

import sys


def is_importing_main() -> bool:
    """Return whether this is a new child process that is importing its parent's main script."""
    process = sys.modules.get("multiprocessing.process")
    return process is not None and getattr(process.current_process(), "_inheriting", False)
