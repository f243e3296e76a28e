"""Runs searches, and prints the number of states of each, or its counterexample."""

import argparse
import gc
import sys
import time

from .search import search
from .searches import LARGE, QUICK


def main():
    parser = argparse.ArgumentParser("python -m tests.lab.model", description=__doc__)
    parser.add_argument("--large", action="store_true", help="run the large searches")
    parser.add_argument("only", nargs="?", default="", help="a part of the names of the searches")
    args = parser.parse_args()

    gc.disable()  # It would scan the states again and again.
    has_failed = False
    for name, (opening, budget) in (LARGE if args.large else QUICK).items():
        if args.only in name:
            started_at = time.process_time()
            result = search(opening, budget)
            seconds = time.process_time() - started_at
            print(f"{name:24} {result.states:9,} states {seconds:4.0f} s  {budget}", flush=True)
            if result.violation:
                has_failed = True
                print(f"\n# {result.violation}\n{result.scenario}\n", flush=True)
            gc.collect()
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
