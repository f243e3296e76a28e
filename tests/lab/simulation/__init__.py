"""A cluster of real nodes in one Trio run, with the faults of real networks and processes.

It needs a mock clock, such as ``autojump_clock``::

    async def program(process):
        async with process.node.lock("invoices"):
            with witness.owning(process.name, "invoices"):
                await trio.sleep_forever()

    async with open_simulation(program, "abc") as cluster:
        witness = cluster.witness
        await trio.sleep(5)
        cluster.network.split("a", "bc")
        await cluster["b"].freeze(20)
        assert not witness.overlaps()

`cluster.py` starts the processes, and injects their faults. `pauses.py` stops their tasks.
`network.py` has the connections and their faults, and `discovery.py` the kinds of discovery.
`database.py` has a store for stored keys, with faults of its own.
"""

from tests.lab.simulation.cluster import Process, Simulation, open_simulation
from tests.lab.simulation.discovery import DISCOVERIES, REGISTRY

__all__ = ["DISCOVERIES", "REGISTRY", "Process", "Simulation", "open_simulation"]
