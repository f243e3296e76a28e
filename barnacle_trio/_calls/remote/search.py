"""Finds all workers of a function for one `Node.run_all`, and the nodes that may be workers.

A node that is not connected is *in doubt* in three cases:

- It was lost while it served the function, and is not known to be gone.
- Discovery lists it, this node has never met it, and neither a dial nor a worker has cleared it.
- A worker is connected to it, and says that it is a worker.

These nodes are dialled. So are the listed nodes that have exited, which may have restarted.
"""

import math
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from typing import Final

import trio

from barnacle_trio._base.errors import (
    CookieRejected,
    DiscoveryError,
    NotANodeError,
    PeerUnreachable,
    message_of,
)
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.dial import proves_exit
from barnacle_trio._calls.jobs.protocol import SCOPE
from barnacle_trio._status.conditions import PeerIntent
from barnacle_trio.etf import Atom
from .census import Report, with_cordoned, workers_in
from .host import Host

# All durations are in seconds.

RETRY_INTERVAL: Final = 0.25  # Between two dials of a node, or two questions to a worker.
# How long a call waits for a listed node that has exited, whose address may be gone. The shorter
# time applies once a dial has found the host unreachable, as it may remain for months.
RESTART_TIMEOUT: Final = 1.0
UNLIKELY_RESTART_TIMEOUT: Final = 0.1
MAX_DIALS: Final = 64

type _Step = Callable[[NodeName], Awaitable[None]]


class Search:
    """Call `update` repeatedly, and after ``wake`` was called. The tasks run in ``nursery``.

    Attributes:
      workers: the connected workers that are not draining. They may be cordoned.
      silent: the connected nodes that have not said yet what they serve.
      lost: the nodes that this node has lost, and that may be workers.
      doubts: all nodes that are in doubt. It has this node's name until discovery has worked.
    """

    def __init__(
        self, host: Host, group: Atom, nursery: trio.Nursery, wake: Callable[[], None]
    ) -> None:
        self._host = host
        self._group = group
        self._nursery = nursery
        self._wake = wake
        self._reports: dict[NodeName, Report] = {}
        self._reported: set[NodeName] = set()
        self._listed: dict[NodeName, PeerIntent] = {}
        self._dial_errors: dict[NodeName, Exception] = {}
        self._dial_slots = trio.Semaphore(MAX_DIALS)
        self._first_dials: dict[NodeName, float] = {}  # When each stops delaying the call.
        self._next_start: dict[tuple[_Step, NodeName], float] = {}  # Infinite while it runs.

        self.workers: set[NodeName] = set()
        self.silent: set[NodeName] = set()
        self.lost: set[NodeName] = set()
        self.doubts: set[NodeName] = set()

    def update(self) -> None:
        """Renew the attributes, and start the dials and the questions that are due."""
        host = self._host
        self.workers = workers_in(host, *with_cordoned(self._group))
        self.silent = host.census.silent_peers()
        self.lost = host.census.lost_workers(self._group)
        self._listed = self._find_listed()

        reports = [report for name, report in self._reports.items() if name in host.peers]
        self._reported = {name for report in reports for name in report.workers}
        cleared = {name for report in reports for name in report.others}
        unknown = {name for name in self._listed if self._is_unknown(name)} - cleared
        self.doubts = set(filter(self._is_absent, self.lost | self._reported | unknown))

        for name in self.doubts | self._listed.keys():
            if name not in self._listed or not self._listed[name].quarantined:
                self._start(self._dial, name, again=name in self.doubts or not self.workers)
        for name in self.workers - {host.name}:
            self._start(self._ask, name, again=bool(self.doubts))

        if host.cluster.driver.listings.combined.is_unanswered and not host.peers.non_clients.value:
            self.doubts.add(host.name)

    def is_busy(self, workers: Collection[NodeName]) -> bool:
        """Return whether a first dial, or the first report of one of ``workers``, is pending."""
        now = trio.current_time()
        is_dialling = any(now < deadline for deadline in self._first_dials.values())
        asked = (name for name in workers if (self._ask, name) in self._next_start)
        return is_dialling or any(name not in self._reports for name in asked)

    def explain(self, name: NodeName) -> Exception:
        """Return the error for a node that is in doubt, or silent."""
        if name == self._host.name:
            return DiscoveryError("discovery has not worked yet: see `barnacle status`")

        if name in self.silent:
            problem = "has not said what it serves: it may be busy or frozen"
        elif name in self._reported:
            problem = (
                "is a worker that other nodes reach, but this one does not: check the network "
                "between the two"
            )
        elif name in self.lost:
            problem = (
                "was lost, and may still be running. If it is gone for good, remove it from "
                "discovery. If that does not help, as with gossip, restart this program"
            )
        else:
            problem = (
                "is listed by discovery, and may be a worker, but cannot be reached. If it is gone "
                "for good, remove it from discovery"
            )
        cause = self._dial_error(name)
        last_dial = "" if cause is None else f" (the last dial: {message_of(cause)})"
        error = PeerUnreachable(f"{name} {problem}{last_dial}")
        error.__cause__ = cause
        return error

    def _find_listed(self) -> dict[NodeName, PeerIntent]:
        overview = self._host.overview
        return {
            name: intent
            for name in filter(self._is_absent, overview.tracks)
            for source in overview.sources
            if (intent := source.intent(name)) is not None and intent.listed
        }

    def _is_absent(self, name: NodeName) -> bool:
        return name != self._host.name and name not in self._host.peers

    def _is_unknown(self, name: NodeName) -> bool:
        """Return whether nothing is known about a listed node."""
        error = self._dial_error(name)
        is_stranger = isinstance(error, CookieRejected | NotANodeError)
        is_stopped = error is not None and proves_exit(error)
        return not (is_stranger or is_stopped or self._host.census.has_met(name))

    def _dial_error(self, name: NodeName) -> Exception | None:
        intent = self._listed.get(name)
        return self._dial_errors.get(name) or (intent.error if intent is not None else None)

    def _start(self, step: _Step, name: NodeName, *, again: bool) -> None:
        now = trio.current_time()
        due_at = self._next_start.get((step, name))
        if due_at is None and step == self._dial:
            error = self._dial_error(name)
            is_likely = error is None or proves_exit(error)
            timeout = RESTART_TIMEOUT if is_likely else UNLIKELY_RESTART_TIMEOUT
            self._first_dials[name] = now + timeout
        if due_at is None or (again and now >= due_at):
            self._next_start[step, name] = math.inf
            self._nursery.start_soon(self._run, step, name)

    async def _run(self, step: _Step, name: NodeName) -> None:
        with suppress(trio.ClosedResourceError):  # The caller notices that too.
            await step(name)
        self._next_start[step, name] = trio.current_time() + RETRY_INTERVAL
        self._wake()

    async def _dial(self, name: NodeName) -> None:
        try:
            async with self._dial_slots:
                await self._host.connect_peer(name)
            await self._host.groups.scope(SCOPE).wait_for_discovery()
        except Exception as error:  # ``allow=`` can raise anything
            self._dial_errors[name] = error
        self._first_dials.pop(name, None)

    async def _ask(self, name: NodeName) -> None:
        self._reports[name] = await self._host.census.ask(name, self._group, self.doubts)
