"""Reports the workers that serve a function without its shards, as an older version of it does."""

import logging
from contextlib import suppress

import trio

from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._beam.processes.groups import Scope
from barnacle_trio._calls.jobs.protocol import queue_group
from .protocol import keyed_group

logger = logging.getLogger("barnacle_trio.node")

SETTLE_DELAY = 1.0  # Seconds. A worker joins and leaves its groups one after the other.
LOG_INTERVAL = 60.0


async def report_unkeyed_workers(scope: Scope, job_name: str, label: str, shards_name: str) -> None:
    """Log a warning whenever such a worker is among those of a function, until the node closes."""
    log = RateLimitedLogger(logger, interval=LOG_INTERVAL)

    def find_unkeyed() -> set[str]:
        keyed = scope.counts(keyed_group(job_name, shards_name))
        return {pid.node.name for pid in scope.counts(queue_group(job_name)) if pid not in keyed}

    with suppress(trio.ClosedResourceError):
        async for _change in scope.changes(queue_group(job_name)):
            if not (suspects := find_unkeyed()):
                continue
            await trio.sleep(SETTLE_DELAY)
            if nodes := suspects & find_unkeyed():
                log.warning(
                    "%s serves %s() without the shards %r, so it may run calls for keys that "
                    "another node owns. Stop that worker, or give the function with shards= a new "
                    "name",
                    min(nodes),
                    label,
                    shards_name,
                )
