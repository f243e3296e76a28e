"""Run a scenario and print its results: ``python -m tests.lab [SCENARIO] [name=value ...]``."""

import argparse
import inspect
import sys
from functools import partial

import trio

from tests.lab import failover, owners, scenarios  # noqa: F401 - importing a module registers its scenarios
from tests.lab.calls import calls
from tests.lab.healing import healing
from tests.lab.interrupts import interrupts
from tests.lab.overload import frozen_worker, overload
from tests.lab.pairs import pairs
from tests.lab.schedules import schedules
from tests.lab.shapes import shapes
from tests.lab.stored.processes import stored
from tests.support.programs import require_hosts

WITHOUT_ROOT = {
    "calls": calls,
    "overload": overload,
    "frozen_worker": frozen_worker,
    "healing": healing,
    "interrupts": interrupts,
    "pairs": pairs,
    "schedules": schedules,
    "shapes": shapes,
    "stored": stored,
}
SCENARIOS = {**scenarios.SCENARIOS, **WITHOUT_ROOT}


def parse_value(value):
    try:
        return float(value) if "." in value else int(value)
    except ValueError:
        return value


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.lab", description=__doc__)
    parser.add_argument("scenario", nargs="?", choices=sorted(SCENARIOS), metavar="SCENARIO")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--history", action="store_true", help="print the event history")
    parser.add_argument(
        "options", nargs="*", metavar="name=value", help="run without arguments for a list"
    )
    arguments = parser.parse_intermixed_args()

    if arguments.scenario is None:
        for name, function in SCENARIOS.items():
            _trial, *options = inspect.signature(function).parameters.values()
            print(f"{name:18} {inspect.getdoc(function)}")
            print(f"{'':18} seed=0, {', '.join(map(str, options))}")

        return 0

    if arguments.scenario not in WITHOUT_ROOT:
        require_hosts()
    options = {}

    for option in arguments.options:
        name, _, value = option.partition("=")
        options[name] = parse_value(value)

    trial = trio.run(partial(SCENARIOS[arguments.scenario], arguments.seed, **options))
    if arguments.history:
        print(trial.history)

    print(f"{trial.scenario}, seed {trial.seed}")
    width = max(map(len, trial.figures), default=0)
    for label, (value, goal) in trial.figures.items():
        verdict = "" if value <= goal else "MISSED"
        print(f"  {label:{width}} {value:8.2f}   goal {goal:6.2f}   {verdict}")

    return 1 if trial.missed_goals(1, 0) else 0


if __name__ == "__main__":
    sys.exit(main())
