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
    """Lets a `Submitter` assign streams to servers of older releases, which accept no jobs.

    To the submitter, each such server looks like a worker that only answers gen_server calls. The
    job runs nothing. Its result is the pid of the server at which the reader should open the
    stream.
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
        """Choose the least busy legacy server for a stream, and return ``{ok, Server}``.

        If none seems to have a free slot, return ``{error, busy}``, so that the job stays queued.
        """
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
