"""Plays a scenario: a text with one command on each line, and comments after ``#``.

The first line describes the `Cluster`, as in ``cluster nodes=abc contenders=ab listed=abc``. The
others are the commands of `World`, and these:

=================  ================================================================================
``settle``         does everything that takes no time, in a fixed order
``sleep SECONDS``  lets time pass, and settles at each deadline
``expect NODES``   checks which nodes are running code under the lock; ``-`` is none
=================  ================================================================================
"""

from .world import Cluster, World

MAX_COMMANDS = 1000  # in one instant


def play(text):
    """Return the world at the end of a scenario."""
    lines = [words for line in text.splitlines() if (words := line.partition("#")[0].split())]
    world = World(Cluster(**dict(word.split("=") for word in lines[0][1:])))
    for number, line in enumerate(lines[1:], 2):
        match line:
            case ["settle"]:
                settle(world)
            case ["sleep", seconds]:
                sleep(world, float(seconds))
            case ["expect", expected]:
                owners = "".join(world.owners) or "-"
                assert owners == expected, f"command {number}: expected {expected}, got {owners}"
            case _:
                world.do(*line)
    return world


def settle(world):
    for node in None, *world.awake:
        if ("retry", node) in world.optional():
            world.do("retry", node)
        for _ in range(MAX_COMMANDS):
            if not (commands := world.urgent()):
                break
            world.do(*commands[0])
        else:
            raise AssertionError(f"the nodes never come to rest, but repeat {commands}")


def sleep(world, seconds):
    settle(world)
    while seconds > 0:
        step = min(seconds, world.delay())
        world.do("wait", step)
        settle(world)
        seconds -= step
