"""Serves a remote generator. Each stream is a job, which holds a slot while the generator runs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import trio

from barnacle_trio._execution.executor import Executor
from barnacle_trio._execution.failure import Failure
from barnacle_trio._execution.failure_log import FailureLog
from barnacle_trio._execution.running import RunningCall, current_call
from barnacle_trio._jobs.slots import current_job
from barnacle_trio._streams.protocol import (
    DONE,
    DRAINING,
    ERROR,
    NEXT,
    NOT_THE_CALLER,
    STARTED,
    UNKNOWN_REQUEST,
)
from barnacle_trio._streams.server import Stream, StreamServer
from barnacle_trio.distribution._processes.signals import SYSTEM_LIMIT
from barnacle_trio.distribution._protocol.control import GEN_CALL
from barnacle_trio.etf import Pid, Reference
from .directory import NOPROC
from .host import Host
from .protocol import READER


class QueuedStreamServer(StreamServer):
    """A stream server that runs each generator as a job, so that streams wait for a slot.

    `run_job` is the function of the job worker. Readers of older releases send ``open`` instead of
    submitting a job. The server then calls ``submit``, which must submit a job on this node for
    them. ``on_items`` is called with the job of a running generator whose items are sent.
    """

    def __init__(
        self,
        name: str,
        executor: Executor,
        nursery: trio.Nursery,
        host: Host,
        *,
        slots: int,
        submit: Callable[[Any], Awaitable[object]],
        on_items: Callable[[RunningCall], None],
    ) -> None:
        super().__init__(name, executor, nursery, host.messaging, host.processes)
        self._failures = FailureLog(name, "stream", is_remote_function=True)
        self._host = host
        self._free_slots = slots
        self._submit = submit
        self._record_items = on_items
        # The streams of legacy readers that wait for a slot, each with the scope of its job.
        self._waiting: dict[Reference, trio.CancelScope] = {}
        self._calls: dict[Reference, RunningCall | None] = {}  # The jobs of running generators.

    def count_idle_streams(self) -> int:
        """Count the streams that a drain waits for, except those whose generator is running.

        The job worker already counts each running generator as a job.
        """
        streams = self._streams.values()
        running = sum(stream.has_started and not stream.ended.is_set() for stream in streams)
        return super().count_idle_streams() - running

    @trio.lowlevel.enable_ki_protection
    async def run_job(self, request: Any) -> Any:
        """Run the generator for one stream to its end.

        Return ``done``, the `Failure` if the generator raised, or ``{error, Reason}`` if the stream
        was refused.
        """
        match request.get(READER) if type(request) is dict else None:
            case (Pid() as reader, Reference() as ref, *options) if ref not in self._streams:
                refusal = self._check_job(reader)
                if refusal is not None:
                    return ERROR, refusal
                stream = self._open_stream(ref, request, reader, options)
                await self._announce(stream)
            case Reference() as ref if ref in self._waiting:
                del self._waiting[ref]
                stream = self._streams[ref]
            case _:
                return ERROR, UNKNOWN_REQUEST

        # Unlike a call, a generator keeps its slot while it waits for nested calls.
        current_job.set(None)
        self._free_slots -= 1
        self._calls[ref] = current_call.get()
        self._spawn(self._produce, stream)
        try:
            await stream.ended.wait()
        except trio.Cancelled:
            stream.stop()
            if stream.has_started:  # The slot is in use until the generator has cleaned up.
                with trio.CancelScope(shield=True):
                    await stream.ended.wait()
            raise
        finally:
            self._free_slots += 1
            self._calls.pop(ref, None)
        return stream.failure or DONE

    def _on_items(self, ref: Reference) -> None:
        if (call := self._calls.get(ref)) is not None:
            self._record_items(call)

    def _log_failure(self, failure: Failure) -> None:
        self._failures.report(failure)  # Only exceptions listed in ``raises`` are expected.

    def _check_job(self, reader: Pid) -> Any:
        """Return the reason why a stream for ``reader`` must be refused, or None to accept it."""
        if self._process.ended:  # It is between two restarts.
            return NOPROC
        # Without this check, a peer could make this node dial any node by naming a pid there.
        if reader.node.name != self._host.name and reader.node.name not in self._host.peers:
            return NOT_THE_CALLER
        return SYSTEM_LIMIT if self._is_full() else None

    async def _announce(self, stream: Stream) -> None:
        """Send this server's pid to the reader, and request the first items on its behalf."""
        pid = self._process.pid
        try:
            await self._messaging.reply(pid, stream.reader, stream.ref, (STARTED, pid))
        except BaseException:
            self._close_stream(stream.ref)
            raise
        self._messaging.send_nowait(
            pid, (GEN_CALL, (stream.reader, stream.ref), (NEXT, stream.ref))
        )

    # -- legacy readers ---------------------------------------------------------------------------

    def _start(self, stream: Stream) -> None:
        self._waiting[stream.ref] = trio.CancelScope()
        self._spawn(self._wait_for_slot, stream)
        if self._work.drain_started.is_set():
            self._on_drain()

    async def _wait_for_slot(self, stream: Stream) -> None:
        if stream.ref in self._waiting:
            with self._waiting[stream.ref], suppress(trio.ClosedResourceError):
                await self._submit({READER: stream.ref})
            self._withdraw(stream.ref)  # In case the job has failed without running.

    def _on_drain(self) -> None:
        """Refuse waiting streams from other nodes that get no free slot, so they go elsewhere."""
        for ref in list(self._waiting)[self._free_slots :]:
            stream = self._streams[ref]
            if stream.reader.node.name != self._host.name:
                stream.ending = (ERROR, DRAINING)
                self._withdraw(ref)

    def _close_stream(self, ref: Reference) -> None:
        # A legacy reader stops its stream without cancelling the job.
        call = self._calls.get(ref)
        if call is not None and ref in self._streams and not self._streams[ref].ended.is_set():
            self._host.executors.running.mark_cancelled(call)
        self._withdraw(ref)
        super()._close_stream(ref)

    def _withdraw(self, ref: Reference) -> None:
        """End a stream without starting its generator, if it still waits for a slot."""
        if ref in self._waiting:
            self._waiting.pop(ref).cancel("the stream no longer needs a slot")
            self._streams[ref].buffer.finish()
