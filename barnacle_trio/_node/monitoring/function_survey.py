"""Collects the table of functions from this node and its peers."""

import json
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import trio

from barnacle_trio._base.errors import BarnacleError
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.protocol.probes import SERVICE_NAME
from barnacle_trio._calls.table.merge import merge
from barnacle_trio._calls.table.report import Declared, Report, decode_report, encode_report
from barnacle_trio._status.conditions import MISSING
from barnacle_trio.etf import Atom
from .status import StatusCollector

logger = logging.getLogger("barnacle_trio.node")

MAX_SURVEYED_PEERS = 250
MAX_CONCURRENT_REQUESTS = 16
REQUEST_TIMEOUT = 1.5  # seconds for one peer
SURVEY_TIMEOUT = 3.0  # seconds for all peers
# The rows of activity, and of queues, that all peers together may send.
MAX_SURVEY_ROWS = 10_000
MAX_REPORT_BYTES = 2 * 1024 * 1024
# A table is reused for this many seconds, or for as long as it took to collect if that is longer.
MIN_TABLE_LIFETIME = 0.5


class FunctionSurvey:
    """Asks peers for their reports, and answers their requests for this node's report.

    It does nothing until someone wants the table. ``max_bytes`` limits the replies in both
    directions.
    """

    def __init__(
        self,
        name: NodeName,
        *,
        create_report: Callable[[], Report],
        view: StatusCollector,
        call: Callable[[tuple[Atom, str], Any], Awaitable[Any]],
        max_bytes: int,
    ) -> None:
        self._name = name
        self._create_report = create_report
        self._view = view
        self._call = call
        self._max_bytes = max_bytes

        # Whether all peers, if any were left, were asked for the last table, and none responded.
        self.is_unanswered = False
        self._lock = trio.Lock()
        self._table: dict[str, Any] = {}
        self._encoded_table: bytes | None = None
        self._expires = -math.inf
        # The functions of the peers, by digest. Workers that run the same program share an entry.
        self._known: dict[str, Sequence[Declared]] = {}

    def _own_report(self) -> Report:
        return self._create_report()._replace(lost=self._view.workers.lost())

    def encoded_report(self, known: list[Any], max_rows: int, max_bytes: int) -> bytes | None:
        """Return this node's report for a peer, or None if it cannot be made to fit."""
        report = self._own_report()
        with_declared = report.digest.encode() not in known
        max_rows = max(0, min(max_rows, MAX_SURVEY_ROWS))
        while True:
            data = encode_report(report.shortened(max_rows), with_declared=with_declared)
            if len(data) <= min(max_bytes, self._max_bytes):
                return data
            if not max_rows:
                return None
            max_rows //= 2

    async def table(self) -> dict[str, Any]:
        """Return the table as JSON data. It is shared, so it must not be changed."""
        async with self._lock:
            start = trio.current_time()
            if start >= self._expires:
                self._table = await self._collect()
                self._encoded_table = None
                end = trio.current_time()
                self._expires = end + max(MIN_TABLE_LIFETIME, end - start)
            return self._table

    async def encoded_table(self) -> bytes:
        """Return the table as JSON, with as many of its rows as fit into a message."""
        self._view.workers.follow()  # The peer may be a live page, which will ask again.
        table = await self.table()
        while self._encoded_table is None:
            data = json.dumps(table).encode()
            rows = table["functions"]
            if len(data) <= self._max_bytes or not rows:
                self._encoded_table = data
            else:
                kept = rows[: len(rows) // 2]
                left_out = table["left_out"] + len(rows) - len(kept)
                table = {**table, "functions": kept, "left_out": left_out}
        return self._encoded_table

    async def _collect(self) -> dict[str, Any]:
        # Hidden peers come last. Most are clients, whose queues their workers report too.
        peers = [conn for conn in self._view.connections() if not conn.capabilities.is_foreign]
        peers.sort(key=lambda conn: conn.hidden)
        asked = [conn.peer.name for conn in peers if not conn.capabilities.is_beam]
        self.is_unanswered = len(asked) == len(peers) > 0 or not any(self._view.connections())
        reports, silent = await self._request_reports(asked)
        self._known = {report.digest: report.declared for report in reports.values()}

        others = [conn.peer.name for conn in peers if conn.peer.name not in reports]
        unreported = await self._find_functions(others)
        reports[self._name] = self._own_report()
        tracks = self._view.overview.tracks.values()
        missing = [track.name for track in tracks if track.condition in MISSING]
        out_of_service = self._view.workers.nodes_out_of_service()
        return merge(reports, unreported, missing, silent, out_of_service)

    async def _request_reports(self, peers: list[NodeName]) -> tuple[dict[str, Report], set[str]]:
        """Return the reports, and the peers that did not respond within `REQUEST_TIMEOUT`."""
        peers = peers[:MAX_SURVEYED_PEERS]
        pending = iter(peers)
        reports: dict[str, Report] = {}
        silent: set[str] = set()

        async def request_pending() -> None:
            await trio.lowlevel.checkpoint()
            for peer in pending:
                with trio.move_on_after(REQUEST_TIMEOUT) as scope:
                    report = await self._request_report(peer, MAX_SURVEY_ROWS // len(peers))
                    if report or any(conn.peer.name == peer for conn in self._view.connections()):
                        self.is_unanswered = False  # A refusal is a response, unlike a crash.
                    if report is not None:
                        reports[peer] = report
                        self._known[report.digest] = report.declared
                if scope.cancelled_caught:
                    silent.add(peer)

        with trio.move_on_after(SURVEY_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for _ in peers[:MAX_CONCURRENT_REQUESTS]:
                    nursery.start_soon(request_pending)
        return reports, silent

    async def _request_report(self, peer: NodeName, max_rows: int) -> Report | None:
        max_bytes = min(self._max_bytes, MAX_REPORT_BYTES)
        request = (Atom("function_report"), (list(self._known), max_rows, max_bytes))
        try:
            match await self._call((SERVICE_NAME, peer), request):
                case (Atom("ok"), bytes(data)) if len(data) <= max_bytes:
                    return decode_report(data, self._known, max_rows)
        except (BarnacleError, trio.ClosedResourceError, ValueError) as error:
            logger.debug("[%s] sent no report on its functions: %s", peer, error)
        return None

    async def _find_functions(self, nodes: list[NodeName]) -> dict[str, set[str]]:
        """Return the names of the functions that nodes serve, from their ``pg`` groups."""
        await trio.lowlevel.checkpoint()
        if not nodes or (scope := self._view.workers.follow()) is None:
            return {}

        await scope.wait_for_discovery()
        functions: dict[str, set[str]] = {}
        for node in nodes[:MAX_SURVEYED_PEERS]:
            await trio.lowlevel.checkpoint()
            functions[node] = self._view.workers.functions_on([node])
        return functions
