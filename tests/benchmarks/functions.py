"""Measure what the table of functions costs with 1,000 functions on each of 100 workers.

All nodes share this process. One worker really serves the functions, and the others send a copy of
its report, so that the time to collect the table is almost entirely that of the collecting node.
"""

import gc
import json
import time

import trio

from barnacle_trio import remote
from barnacle_trio._node.node import runtime_of
from barnacle_trio.testing import MemoryNetwork
from tests.benchmarks.tables import print_table
from tests.support.cluster_lab import open_all

FUNCTIONS = 1000
WORKERS = 100


async def embed(text: str, *, normalize: bool = True) -> list[float]:
    return [0.0]


async def measure(label, worker, copies, viewer):
    """Return a row with the cost of one report, and that of one table."""
    gc.collect()  # A full collection of this large process would distort the next measurement.
    start = time.process_time()
    report = runtime_of(worker).function_statistics.report()
    report_seconds = time.process_time() - start
    for node in copies:
        runtime_of(node).function_survey._create_report = lambda: report

    await trio.sleep(4)  # The previous table expires.
    received = viewer.status().node.received_bytes
    start = time.process_time()
    table = await runtime_of(viewer).function_survey.table()
    table_seconds = time.process_time() - start
    received = viewer.status().node.received_bytes - received

    answered = min(row["worker_count"] for row in table["functions"]) - table["unreported_count"]
    sizes = (received // 1024, len(json.dumps(table)) // 1024)
    return label, 1000 * report_seconds, 1000 * table_seconds, *sizes, answered


async def main():
    network = MemoryNetwork()
    functions = [remote(embed, name=f"embed{n}", max_concurrent=2) for n in range(FUNCTIONS)]
    names = ["viewer@h", *(f"worker{n}@h" for n in range(WORKERS))]

    async with open_all(map(network.open_node, names)) as nodes, trio.open_nursery() as nursery:
        viewer, worker, *copies = nodes
        await nursery.start(worker.serve, *functions)
        for name in names[1:]:
            await viewer.connect(name)

        rows = [await measure("idle, first table", worker, copies, viewer)]
        rows.append(await measure("idle", worker, copies, viewer))
        for function in functions:
            await worker.run(function, "text")
        rows.append(await measure("all in use", worker, copies, viewer))
        nursery.cancel_scope.cancel()

    print_table(
        f"functions: {FUNCTIONS:,} functions on each of {WORKERS} workers",
        ("", "report, CPU ms", "table, CPU ms", "received KiB", "table KiB", "reports"),
        rows,
    )
