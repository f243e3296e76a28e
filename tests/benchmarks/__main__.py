"""Run benchmarks by name and print their tables. See README.md in this folder."""

import argparse
import importlib
import logging
import os

import trio

from tests.support.ports import free_port

DEFAULT_BENCHMARKS = ("dial", "mesh", "heal", "messages", "mixed")
LONG_BENCHMARKS = ("absence", "crowd", "pods", "starved")
"""These run only when they are named."""
ENTRY_POINTS = {
    "absence": ("heal", "absence"),
    "pods": ("crowd", "pods"),
    "starved": ("mesh", "starved"),
}
"""(module, function) for benchmarks that are not ``main`` in a module of the same name."""


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks", description=__doc__)
    available = (*DEFAULT_BENCHMARKS, *LONG_BENCHMARKS)
    parser.add_argument("name", nargs="*", help=f"any of {', '.join(available)}")
    chosen = parser.parse_args().name or DEFAULT_BENCHMARKS
    if unknown := set(chosen) - set(available):
        parser.error(f"unknown benchmark: {', '.join(sorted(unknown))}")

    # The benchmarks cause failures on purpose, so their logs are noise.
    logging.getLogger("barnacle_trio").setLevel(logging.CRITICAL)
    # Stay separate from this machine's own port mapper and nodes.
    os.environ["ERL_EPMD_PORT"] = str(free_port())

    for name in chosen:
        module, function = ENTRY_POINTS.get(name, (name, "main"))
        trio.run(getattr(importlib.import_module(f"tests.benchmarks.{module}"), function))


if __name__ == "__main__":
    main()
