"""Lets workers of older releases, which take no streams as jobs, share in the queue of streams."""

from __future__ import annotations

import math
import random
from typing import Any

import trio

from barnacle_trio._jobs.protocol import BUSY, ERROR, OK, SCOPE, queue_group
from barnacle_trio._streams.protocol import stream_group
from barnacle_trio.etf import Pid
from .function import Definition
from .host import Host
from .protocol import STREAM_JOB_PREFIX

LOAD_MAX_AGE = 0.02  # Seconds for which the streams of a burst share one poll of the servers.


class LegacyStreamServers:
    """Presents the legacy servers of a function to a `Submitter` as workers without a queue.

    The result of a job that such a worker takes is the server at which to open the stream.
    """

    def __init__(self, host: Host, definition: Definition, node: str | None) -> None:
        self.group = stream_group(definition.wire_name)
        self._queue_group = queue_group(STREAM_JOB_PREFIX + definition.name)
        self._scope = host.groups.scope(SCOPE)
        self._locator = host.stream_locator
        self._node = node

        self._loads: dict[Pid, int] = {}
        self._loads_expire_at = -math.inf
        self._poll_lock = trio.Lock()

    async def call(self, _server: Pid, _request: Any) -> Any:
        """Reply to a job with ``{ok, Server}``, or with ``{error, busy}`` to leave it queued."""
        async with self._poll_lock:
            if trio.current_time() >= self._loads_expire_at:
                members = self._scope.counts(self.group)
                servers = [pid for pid in members if self._node in (None, pid.node.name)]
                self._loads = await self._locator.poll(servers)
                self._loads_expire_at = trio.current_time() + LOAD_MAX_AGE

        # A legacy server does not say how many slots it has, and never gives a stream back. It
        # probably has a free slot if it is idle, or has fewer streams than all the other servers.
        loads = self._loads
        queued_nodes = {pid.node for pid in self._scope.counts(self._queue_group)}
        legacy = [pid for pid in loads if pid.node not in queued_nodes]
        limit = min((loads[pid] for pid in loads if pid.node in queued_nodes), default=math.inf)

        server = min(legacy, key=lambda pid: (loads[pid], random.random()), default=None)
        if server is None or loads[server] >= max(limit, 1):
            return ERROR, BUSY
        loads[server] += 1
        return OK, server
