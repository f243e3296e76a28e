"""Implements `Node.serve`: a job worker for each function, and a server for its streams."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from barnacle_trio._base.background import open_background
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._beam.processes.gen_server import GenServer
from barnacle_trio._calls.jobs.protocol import encode_payload, payload_limits
from barnacle_trio._calls.jobs.worker import WorkerOptions, serve_worker
from barnacle_trio._calls.streams.server import MAX_CONCURRENT_CALLS
from barnacle_trio._execution.failure_log import FailureLog, cleanup_log
from barnacle_trio._execution.running import RunningCall
from barnacle_trio._execution.thread_pool import DedicatedThread
from barnacle_trio.etf import Pid
from .binding import Binder
from .call import CallJob
from .caller import Caller
from .function import CallOptions, Definition, RemoteFunction
from .handler import Served, prepare
from .host import Host
from .invocation import Around
from .protocol import ERPC_MODULE, STREAM_JOB_PREFIX
from .results import encode_result
from .stream_server import QueuedStreamServer
from .workers import announce_drain

if TYPE_CHECKING:
    import asyncio


class FunctionServer:
    """Serves the remote functions of one node."""

    def __init__(self, host: Host, caller: Caller) -> None:
        self._host = host
        self._caller = caller
        self._names: set[str] = set()
        host.processes.work.drain_callbacks[self._announce_if_draining] = None

    def _announce_if_draining(self) -> None:
        if self._names and self._host.processes.phase.handing_over.is_set():
            announce_drain(self._host)

    @trio.lowlevel.enable_ki_protection
    async def serve(
        self,
        functions: Sequence[RemoteFunction[..., Any]],
        *,
        loop: asyncio.AbstractEventLoop | None = None,
        around: Around | None = None,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve functions until cancelled or closed.

        Args:
          functions: what to serve.
          loop: the asyncio loop in which async functions run, instead of Trio.
          around: returns a context manager that encloses each call or stream of a plain function,
            in its thread or worker process. It must be picklable.
          task_status: started once all functions are served.
        """
        self._host.check_open()
        if not functions:
            raise ConfigurationError("serve() expects at least one function")

        limits = payload_limits(self._host.processes.signals.limits)
        node = self._host.name
        prepared = [prepare(function, node, limits, loop, around) for function in functions]
        names = [served.definition.name for served in prepared]
        for name in names:
            if name in self._names or names.count(name) > 1:
                raise ConfigurationError(
                    f"a node can serve only one function named {name!r}: serve it once, or "
                    "rename one of the two with @remote(name=...)"
                )

        self._names.update(names)
        try:
            self._announce_if_draining()
            async with open_background("serve") as nursery:
                ended = [trio.Event() for _ in prepared]
                for served, event in zip(prepared, ended, strict=True):
                    await nursery.start(self._serve_one, served, event)
                task_status.started()
                for event in ended:
                    await event.wait()
        finally:
            self._names.difference_update(names)

    @trio.lowlevel.enable_ki_protection
    async def _serve_one(  # noqa: ASYNC128 - task_status is forwarded
        self, served: Served, ended: trio.Event, *, task_status: trio.TaskStatus[Pid]
    ) -> None:
        name = served.definition.wire_name
        cleanup_log.set(FailureLog(name, "cancelled call", is_remote_function=True))
        if served.definition.signature.is_stream:
            with self._host.executors.thread_for(name, served.max_concurrent) as thread:
                await self._serve_streams(served, thread, task_status)
        else:
            await self._serve_calls(served, task_status)
        ended.set()

    async def _serve_calls(  # noqa: ASYNC128 - task_status is forwarded
        self, served: Served, task_status: trio.TaskStatus[Pid]
    ) -> None:
        host = self._host
        definition = served.definition
        on_this_node = CallOptions(node=host.name)

        async def call_by_erpc(*terms: Any) -> Any:
            # As a job, the call shares the function's slots with all other calls.
            request = definition.signature.erpc_request(terms)
            job = await CallJob(self._caller, definition, on_this_node, request).wait()
            return job.result

        with host.exposed.expose({(ERPC_MODULE, definition.name): call_by_erpc}):
            options = WorkerOptions(
                definition.wire_name,
                served.handler,
                served.max_concurrent,
                served.batch,
                gate=served.gate,
                loop=served.loop,
                encode=partial(encode_result, definition.label, encode_payload),
                declaration=Binder(definition.declaration),
            )
            await self._serve_jobs(definition, options, task_status=task_status)

    async def _serve_streams(  # noqa: ASYNC128 - task_status is forwarded
        self, served: Served, thread: DedicatedThread | None, task_status: trio.TaskStatus[Pid]
    ) -> None:
        host = self._host
        definition = served.definition
        name = definition.wire_name
        executor = host.executors.create(served.handler, thread=thread, loop=served.loop)

        def on_items(call: RunningCall) -> None:
            self._caller.statistics.served[definition.name].stream_delivered(call)

        async with open_background("serve") as nursery:
            server = QueuedStreamServer(
                name, executor, nursery, host, label=definition.label, on_items=on_items
            )
            options = WorkerOptions(
                STREAM_JOB_PREFIX + definition.name,
                server.run_job,
                served.max_concurrent,
                batch=1,
                takes_plain_calls=False,
                gate=served.gate,
                declaration=Binder(definition.declaration),
            )
            process = GenServer(
                host.messaging,
                name,
                server,
                max_concurrent=MAX_CONCURRENT_CALLS,
                reply_errors=True,
                executors=host.executors,
            )
            with closing(server), host.processes.work.counted(server.count_idle_streams):
                await nursery.start(_serve_then_cancel, process, nursery.cancel_scope)
                await self._serve_jobs(definition, options, task_status=task_status)

    async def _serve_jobs(  # noqa: ASYNC128 - task_status is forwarded
        self, definition: Definition, options: WorkerOptions, *, task_status: trio.TaskStatus[Pid]
    ) -> None:
        host = self._host
        statistics = self._caller.statistics
        with statistics.serving(definition, options.usable_slots, options.batch) as observer:
            await serve_worker(
                options._replace(observer=observer),
                processes=host.processes,
                groups=host.groups,
                executors=host.executors,
                nursery=host.nursery,
                task_status=task_status,
            )


async def _serve_then_cancel(  # noqa: ASYNC128 - task_status is forwarded
    process: GenServer, scope: trio.CancelScope, *, task_status: trio.TaskStatus[Pid]
) -> None:
    await process.serve(task_status)
    scope.cancel("the stream server has stopped")
