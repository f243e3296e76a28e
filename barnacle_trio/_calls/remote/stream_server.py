"""Serves a remote generator. Each stream is a job, which holds a slot while the generator runs."""

from collections.abc import Callable
from functools import partial
from typing import Any

import trio

from barnacle_trio._beam.processes.signals import SYSTEM_LIMIT
from barnacle_trio._beam.protocol.control import GEN_CALL
from barnacle_trio._calls.jobs.slots import current_job
from barnacle_trio._calls.streams.protocol import (
    DONE,
    ERROR,
    NEXT,
    NOT_THE_CALLER,
    STARTED,
    UNKNOWN_REQUEST,
)
from barnacle_trio._calls.streams.server import Stream, StreamServer
from barnacle_trio._execution.executor import Executor
from barnacle_trio._execution.failure import Failure
from barnacle_trio._execution.failure_log import FailureLog
from barnacle_trio._execution.running import RunningCall, current_call
from barnacle_trio.etf import Pid, Reference
from .directory import NOPROC
from .host import Host
from .protocol import READER
from .results import encode_result


class QueuedStreamServer(StreamServer):
    """A stream server that runs each generator as a job, so that streams wait for a slot.

    `run_job` is the function of the job worker. ``label`` names the generator in errors.
    ``on_items`` is called with the job of a running generator whose items are sent.
    """

    def __init__(
        self,
        name: str,
        executor: Executor,
        nursery: trio.Nursery,
        host: Host,
        *,
        label: str,
        on_items: Callable[[RunningCall], None],
    ) -> None:
        super().__init__(name, executor, nursery, host.messaging, host.processes)
        self._failures = FailureLog(name, "stream", is_remote_function=True)
        self._host = host
        self._function_label = label
        self._record_items = on_items
        self._calls: dict[Reference, RunningCall | None] = {}  # The jobs of running generators.

    def count_idle_streams(self) -> int:
        """Count the streams that a drain waits for, except those whose generator is running.

        The job worker already counts each running generator as a job.
        """
        streams = self._streams.values()
        running = sum(stream.has_started and not stream.ended.is_set() for stream in streams)
        return super().count_idle_streams() - running

    async def call(self, request: Any, reader: Pid) -> Any:
        if not self.continues(request):  # Only a job may open a stream, since that needs a slot.
            return ERROR, UNKNOWN_REQUEST
        return await super().call(request, reader)

    @trio.lowlevel.enable_ki_protection
    async def run_job(self, request: Any, executor: Executor | None = None) -> Any:
        """Run the generator for one stream to its end, or that of another ``executor``.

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
            case _:
                return ERROR, UNKNOWN_REQUEST

        # Unlike a call, a generator keeps its slot while it waits for nested calls.
        current_job.set(None)
        self._calls[ref] = current_call.get()
        self._spawn(partial(self._produce, executor=executor), stream)
        try:
            await stream.ended.wait()
            await trio.lowlevel.checkpoint_if_cancelled()  # The generator may have been cut first.
        except trio.Cancelled:
            stream.stop()
            if stream.has_started:  # The slot is in use until the generator has cleaned up.
                with trio.CancelScope(shield=True):
                    await stream.ended.wait()
            raise
        finally:
            self._calls.pop(ref, None)
        return stream.failure or DONE

    def _open_stream(
        self, ref: Reference, argument: Any, reader: Pid, options: list[Any]
    ) -> Stream:
        stream = super()._open_stream(ref, argument, reader, options)
        stream.buffer.encode = partial(encode_result, self._function_label, stream.buffer.encode)
        return stream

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

    def _close_stream(self, ref: Reference) -> None:
        # The end of a reader can arrive before the cancellation of its job.
        call = self._calls.get(ref)
        if call is not None and ref in self._streams and not self._streams[ref].ended.is_set():
            self._host.executors.running.mark_cancelled(call)
        super()._close_stream(ref)
