"""Decides whether a new port mapper must still expect nodes that its predecessor knew.

A port mapper that is killed loses all names. Until the running nodes have registered again, a list
would be incomplete, and Gleam's Barnacle disconnects the nodes that a list lacks.
"""

from collections.abc import Container
from itertools import pairwise
from typing import Final

import trio

from barnacle_trio._base.forks import cached_property
from barnacle_trio._base.platform.processes import command_lines

# Seconds in which running nodes register with a new port mapper. BEAM nodes try every 2 s. This
# must be less than the 5 s for which clients wait for an answer.
RECOVERY_SECONDS: Final = 3.0

_FLAGS_WITHOUT_REGISTRATION: Final = ("-remsh", "-dist_listen", "-erl_epmd_port", "-epmd_module")


class Recovery:
    """The period after a port mapper starts, in which its table of names may be incomplete.

    If the port mapper replaces one that died, any node may be missing. Otherwise it is usually the
    first on this host, and waits only for BEAM nodes that are known to be running.
    """

    def __init__(self, port: int, seconds: float, *, replaces_another: bool) -> None:
        self.deadline = trio.current_time() + seconds
        self._port = port
        self._replaces_another = replaces_another

    def remaining(self, registered: Container[str]) -> float:
        """Return how many seconds to wait for more names, or 0 if ``registered`` is complete."""
        seconds = self.deadline - trio.current_time()
        if seconds <= 0:
            return 0.0

        if self._replaces_another or any(name not in registered for name in self._beam_names):
            return seconds
        return 0.0

    @cached_property
    def _beam_names(self) -> set[str]:
        # Computed on demand, so that the start of a node does not pay for it.
        return running_beam_names(self._port)


def running_beam_names(mapper_port: int) -> set[str]:
    """Return the base names of the running BEAM nodes that use this port mapper.

    The result is empty on systems without Linux's /proc.
    """
    names = set()
    for arguments in command_lines("beam"):
        flags = dict(pairwise(arguments))
        name = flags.get("-name") or flags.get("-sname")
        same_port = flags.get("-epmd_port", "4369") == str(mapper_port)
        registers = flags.keys().isdisjoint(_FLAGS_WITHOUT_REGISTRATION)
        if name and same_port and registers:
            names.add(name.partition("@")[0])
    return names
